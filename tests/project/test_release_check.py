"""scripts/release_check.sh, in a project with one test for each part."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from rlhf_cli.common.files import write_text
from tests.support.pipeline_scripts import SCRIPTS

RANKS = "import os, pytest\n@pytest.mark.slow_tier\ndef test_draws(): assert os.environ['RLHF_TEST_DRAWS'] == '100'\n"


@pytest.mark.parametrize(
    ("parts", "vllm_test", "exit_code", "ending"),
    [
        ([], "pass", 0, "passed: exhaustive ranks cuda latest vllm"),
        (["vllm"], "pytest.skip()", 1, "FAILED: vllm"),
        (["vllm", "ranks"], "assert False", 1, "FAILED: vllm"),
        (["cuda"], "pytest.skip()", 1, "FAILED: cuda"),
        (["latest"], "assert False", 1, "FAILED: latest"),
        (["exhaustive"], "assert False", 0, "passed: exhaustive"),
        (["gpu"], "pass", 2, "ranks, cuda, latest, vllm"),
    ],
)
def test_a_part_passes_only_if_all_its_tests_do(tmp_path, parts, vllm_test, exit_code, ending):
    write_text(tmp_path / "scripts/setup.sh", "setup() { :; }; setup_latest() { export PYTEST_PLUGINS=xdist.plugin; }")
    write_text(tmp_path / "scripts/test.sh", '[[ $1 == --cuda ]] && python -m pytest tests/test_engine.py "${@:2}"')
    script = shutil.copy(SCRIPTS / "release_check.sh", tmp_path / "scripts")
    write_text(tmp_path / "tests/end_to_end/test_any_ranks.py", RANKS)
    write_text(tmp_path / "tests/test_engine.py", f"import pytest\n@pytest.mark.vllm\ndef test_it(): {vllm_test}\n")
    write_text(tmp_path / "tests/test_more.py", "import pytest\n@pytest.mark.exhaustive\ndef test_it(): pass\n")
    write_text(tmp_path / "tests/cuda/test_chain.py", f"import pytest\ndef test_it(): {vllm_test}\n")
    write_text(tmp_path / "tests/conftest.py", "collect_ignore = ['cuda']\n")
    write_text(tmp_path / "tests/test_default.py", "def test_it(): pass\n")
    programs = Path(sys.executable).parent
    variables = {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "RLHF_VLLM": str(programs.parent),
        "RLHF_TEST_WORKERS": "0",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    ended = subprocess.run([script, *parts], env=os.environ | variables, capture_output=True, text=True, check=False)
    assert ended.returncode == exit_code
    assert (ended.stdout + ended.stderr).strip().endswith(ending)

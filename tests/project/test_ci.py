"""CI runs every test that is not exhaustive, and every other check. The tools here are stand-ins."""

import shutil
import subprocess

import pytest

from tests.support import ROOT
from tests.support.pipeline_scripts import write_tool
from tests.support.tiers import CORE_RUNS, QUICK

# Records its call, and fails if the call contains FAILING.
TOOL = """#!/bin/bash
call="${0##*/} $*"
echo "$call" >> calls
[[ "$call" != *"$FAILING"* ]]
"""


def run_ci(folder, failing):
    """Return the exit code of .ci/run and its calls of tools."""
    for name in ("python", "ruff", "mypy", "zensical"):
        write_tool(folder / "bin" / name, TOOL)
    write_tool(folder / "bin/id", "#!/bin/bash\necho 1000")  # only root installs packages
    write_tool(folder / "scripts/setup.sh", "setup() { :; }")
    for name in (".ci/run", "scripts/test.sh", "tests/quick.txt", "tests/core_runs.txt"):
        (folder / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    env = {"PATH": f"{folder}/bin:/usr/bin:/bin", "FAILING": failing}
    done = subprocess.run(["bash", folder / ".ci/run"], env=env, check=False)
    return done.returncode, (folder / "calls").read_text().splitlines()


def test_the_two_sessions_complement_each_other(tmp_path):
    exit_code, calls = run_ci(tmp_path, "nothing")
    assert exit_code == 0
    core, rest = (call.rpartition(" -m ")[2] for call in calls if call.startswith("python -m pytest"))
    assert rest == "not exhaustive and not core"
    paths = core.removeprefix("not exhaustive and core ").split()
    assert set(paths) == {line.partition("::")[0] for line in CORE_RUNS + QUICK}


@pytest.mark.parametrize("failing", ["ruff check", "ruff format", "and core", "and not core", "mypy", "zensical"])
def test_ci_fails_if_any_check_does(tmp_path, failing):
    exit_code, _ = run_ci(tmp_path, failing)
    assert exit_code == 1


def test_every_core_run_exists():
    for line in CORE_RUNS:
        path, name = line.split("::")
        assert f"\ndef {name}(" in (ROOT / path).read_text(encoding="utf-8"), f"update {line} in tests/core_runs.txt"

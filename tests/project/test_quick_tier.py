"""scripts/test.sh with and without --quick, on stand-ins for the tools that it runs."""

import shutil
import subprocess

import pytest

from tests.support import ROOT
from tests.support.pipeline_scripts import SCRIPTS, write_tool

# Records its call, and fails if the call starts with FAILING.
TOOL = """#!/bin/bash
call="${0##*/} $*"
echo "$call" >> calls
[[ "$call" != "$FAILING"* ]]
"""


def run_checks(folder, *arguments, failing="nothing"):
    """Return the exit code of test.sh and its calls of tools."""
    for name in ("python", "ruff", "mypy", "zensical"):
        write_tool(folder / "bin" / name, TOOL)
    write_tool(folder / "scripts/setup.sh", "setup() { :; }")
    write_tool(folder / "tests/quick.txt", "# a comment\ntests/ops\n\ntests/test_help.py\n")
    script = shutil.copy(SCRIPTS / "test.sh", folder / "scripts")
    env = {"PATH": f"{folder}/bin:/usr/bin:/bin", "FAILING": failing}
    done = subprocess.run(["bash", script, *arguments], env=env, check=False)
    return done.returncode, (folder / "calls").read_text().splitlines()


def test_every_quick_path_exists():
    lines = (ROOT / "tests/quick.txt").read_text(encoding="utf-8").splitlines()
    paths = [line for line in lines if line and not line.startswith("#")]
    assert paths
    assert [path for path in paths if not (path.startswith("tests/") and (ROOT / path).exists())] == []


def test_quick_runs_only_ruff_and_the_listed_tests(tmp_path):
    exit_code, calls = run_checks(tmp_path, "--quick", "-k", "loss")
    assert exit_code == 0
    assert [call.split()[0] for call in calls] == ["python", "ruff", "ruff", "python"]
    assert calls[-1].endswith("not distributed tests/ops tests/test_help.py -k loss")


def test_without_quick_every_check_runs(tmp_path):
    exit_code, calls = run_checks(tmp_path, "-k", "loss")
    assert exit_code == 0
    assert {call.split()[0] for call in calls} == {"python", "ruff", "mypy", "zensical"}
    assert any(call.endswith("-m not exhaustive -k loss") for call in calls)


@pytest.mark.parametrize("failing", ["ruff check", "ruff format", "python -m pytest"])
def test_quick_fails_if_a_check_does(tmp_path, failing):
    exit_code, _ = run_checks(tmp_path, "--quick", failing=failing)
    assert exit_code == 1

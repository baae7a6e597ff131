"""The tiers of scripts/test.sh, on stand-ins for the tools that it runs."""

import shutil
import subprocess

import pytest

from tests.support import ROOT
from tests.support.pipeline_scripts import SCRIPTS, write_tool
from tests.support.tiers import CORE_RUNS

# Records its call, and fails if the call starts with FAILING.
TOOL = """#!/bin/bash
call="${0##*/} $*"
echo "$call" >> calls
[[ "$call" != "$FAILING"* ]]
"""


def run_checks(folder, *arguments, failing="nothing"):
    """Return the exit code of test.sh and its calls of tools."""
    folder.mkdir(exist_ok=True)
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


def test_every_core_run_exists():
    assert CORE_RUNS
    for line in CORE_RUNS:
        path, name = line.split("::")
        assert f"\ndef {name}(" in (ROOT / path).read_text(encoding="utf-8"), f"update {line} in tests/core_runs.txt"


def test_the_default_and_the_slow_tier_complement_each_other(tmp_path, capfd):
    _, calls = run_checks(tmp_path / "default", "-x")
    assert any(call.endswith("-m not exhaustive and not slow_tier -x") for call in calls)
    assert "scripts/test.sh --slow" in capfd.readouterr().out
    _, calls = run_checks(tmp_path / "slow", "--slow", "-x")
    assert [call.split()[0] for call in calls] == ["python", "python"]
    assert calls[-1].endswith("-m not exhaustive and slow_tier -x")


@pytest.mark.parametrize(("failing", "exit_code"), [("nothing", 0), ("", 1), ("--slow", 1)])
def test_ci_runs_both_tiers_and_fails_if_either_does(tmp_path, failing, exit_code):
    write_tool(tmp_path / ".ci/run", (ROOT / ".ci/run").read_text())
    write_tool(tmp_path / "bin/id", "#!/bin/bash\necho 1000")  # only root installs packages
    write_tool(tmp_path / "scripts/setup.sh", "setup() { :; }")
    write_tool(tmp_path / "scripts/test.sh", f'echo "$*" >> calls; [[ "$*" != "{failing}" ]]')
    done = subprocess.run(["bash", tmp_path / ".ci/run"], env={"PATH": f"{tmp_path}/bin:/usr/bin:/bin"}, check=False)
    assert (done.returncode, (tmp_path / "calls").read_text().splitlines()) == (exit_code, ["", "--slow"])


@pytest.mark.parametrize("selection", ["-k loss", "-xkloss", "--lf", "--cov", "tests", "tests/quick.txt::test_loss"])
def test_a_selection_runs_every_check_and_searches_both_tiers(tmp_path, selection):
    exit_code, calls = run_checks(tmp_path, *selection.split())
    assert exit_code == 0
    assert {call.split()[0] for call in calls} == {"python", "ruff", "mypy", "zensical"}
    assert any(call.endswith(f"-m not exhaustive {selection}") for call in calls)


@pytest.mark.parametrize("failing", ["mypy", "python -m pytest"])
def test_the_default_tier_fails_if_a_parallel_check_does(tmp_path, failing):
    exit_code, _ = run_checks(tmp_path, failing=failing)
    assert exit_code == 1


@pytest.mark.parametrize("failing", ["ruff check", "ruff format", "python -m pytest"])
def test_quick_fails_if_a_check_does(tmp_path, failing):
    exit_code, _ = run_checks(tmp_path, "--quick", failing=failing)
    assert exit_code == 1

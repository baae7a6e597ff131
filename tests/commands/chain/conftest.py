"""Projects of `rlhf init`, whose run.sh is followed in this process."""

import shutil
import subprocess

import pytest

from rlhf_cli.cli import main
from rlhf_cli.commands.chain import planner
from tests.support.pipeline_scripts import write_tool
from tests.support.quick_rank import be_quick_rank
from tests.support.ranks import run_job


@pytest.fixture(scope="session")
def run_sh(tmp_path_factory):
    """Return a function that calls ./run.sh with size=tiny and more arguments, and returns its exit code."""
    tools = tmp_path_factory.mktemp("tools")
    write_tool(tools / "rlhf", '#!/bin/bash\nprintf "%s\\n" "$@" >&2')

    def run(*words, plans=True):
        variables = {"PATH": f"{tools}:/usr/bin:/bin"}
        command = ["./run.sh", "size=tiny", *words]
        arguments = subprocess.run(command, env=variables, capture_output=True, text=True, check=True).stderr
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("rlhf_cli.commands.chain.command._plan", planner.main if plans else lambda arguments: 0)
            patch.setattr("rlhf_cli.launch.job.run_job", run_job)
            patch.setattr("tests.support.ranks._be_only_rank", be_quick_rank)
            return main(arguments.splitlines())

    return run


@pytest.fixture
def new_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["init", "."]) == 0
    return tmp_path


@pytest.fixture(scope="session")
def trained_once(tmp_path_factory, run_sh):
    project = tmp_path_factory.mktemp("project")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(project)
        assert main(["init", "."]) == 0
        assert run_sh() == 0
    return project


@pytest.fixture
def trained_project(trained_once, tmp_path, monkeypatch):
    project = shutil.copytree(trained_once, tmp_path / "project")
    monkeypatch.chdir(project)
    return project

"""Run directories on file systems that cannot do everything, and paths that are not local."""

import errno
import os
from pathlib import Path
from unittest import mock

import pytest

from rlhf_cli import cli
from rlhf_cli.distributed.checkpoint import newest_valid
from rlhf_cli.errors import ConfigError, RunFailed
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.bases import adapters_of
from rlhf_cli.store.layout import has_checkpoint, has_model
from tests.support.stand_in_project import load, stand_in_project


@pytest.fixture
def project(tmp_path):
    with stand_in_project(tmp_path / "project") as opened:
        yield opened


def failing_to_rename(pattern):
    rename = Path.rename

    def rename_others(path, target):
        if path.is_dir() and path.match(pattern):
            raise OSError(errno.ENOSYS, "Function not implemented")
        return rename(path, target)

    return mock.patch.object(Path, "rename", rename_others)


def test_a_mount_that_cannot_rename_folders_is_rejected_before_training(project):
    with failing_to_rename("*"), pytest.raises(ConfigError, match=r"^run_dir: .*runs/a"):
        project.train("runs/a")
    assert (project.num_steps, [path.name for path in Path("runs/a").iterdir()]) == (0, [".lock"])


def test_a_run_resumes_from_a_checkpoint_that_could_not_be_renamed(project):
    with failing_to_rename(".tmp-step_*"), pytest.raises(RunFailed, match="step_00000001"):
        project.train("runs/a")
    assert project.train("runs/a")
    assert load("runs/a").steps == project.num_steps == 2


def test_a_new_volume_is_empty(project):
    Path("volume/lost+found").mkdir(parents=True)
    assert project.train("volume")
    assert project.extend("volume", 3)


SFT = "sft model.path=base data.path=prompts.jsonl"


@pytest.mark.parametrize(
    "command",
    [
        f"{SFT} run_dir=",
        f"{SFT} data.cache_dir=",
        f"{SFT} -m train.seed=1,2 run_dir=",
        f"chain {SFT} run_dir=",
        "quickstart run_dir=",
        "check-gpu run_dir=",
        "report . out=",
        "report . figures=",
        "init ",
        "download --list --to ",
    ],
)
def test_an_address_is_no_output_path(project, capsys, command):
    assert cli.main(f"{command}gs://bucket.invalid/a.html".split()) == 2
    assert "gs://" in capsys.readouterr().err
    assert sorted(path.name for path in Path().iterdir()) == ["base", "prompts.jsonl"]


def test_several_nodes_cannot_each_put_their_time_into_the_run_directory(project, capsys):
    nodes = ["launch.nodes=2", "launch.node_rank=0", "launch.num_processes=1"]
    with pytest.raises(ConfigError, match=r"^run_dir: .*\{now:"):
        project.train("runs/${vars.name}", "+vars.name=${now:%H%M%S}", *nodes)
    assert project.train("runs/${now:%H%M%S}")
    assert "{now:" not in capsys.readouterr().err
    assert project.train("runs/${now:%Y}", "data.cache_dir=cache${now:%S}", *nodes)
    assert "{now:" in capsys.readouterr().err


@pytest.mark.parametrize("look", [StoredRun.open, has_checkpoint, has_model, adapters_of, newest_valid])
def test_what_cannot_be_examined_is_not_taken_for_absent(tmp_path, monkeypatch, look):
    """Each of these decides whether weights are deleted."""
    stat = os.stat

    def stale(path, **options):
        if str(path).startswith(str(tmp_path)):
            raise OSError(errno.ESTALE, "Stale file handle")
        return stat(path, **options)

    look(tmp_path / "absent")
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", stale)
        with pytest.raises(OSError, match="Stale"):
            look(tmp_path)

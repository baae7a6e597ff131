"""Run directories on file systems that cannot do everything, and paths that are not local."""

import errno
from pathlib import Path
from unittest import mock

import pytest

from rlhf_cli.errors import ConfigError, RunFailed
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

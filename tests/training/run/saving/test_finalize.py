"""Inject a full disk, a memory error and a kill at every file operation and gather of `finalize`."""

import errno
import itertools
import os
import shutil
import traceback
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from unittest import mock

import pytest
import torch

from rlhf_cli.distributed import checkpoint
from rlhf_cli.errors import RunFailed
from rlhf_cli.store.manifest import read_manifest
from tests.support.stand_in_run import StandInRun, steps_in

pytestmark = pytest.mark.usefixtures("in_process")

WRITES = [(os, "fsync"), (os, "replace"), (Path, "rename")]
OPERATIONS = [*WRITES, (os, "unlink"), (os, "rmdir"), (StandInRun, "gather")]
UNTIL_COMPLETE = ["_write_model", "_write_other_models", "_mark_complete"]


@contextmanager
def before_each(operations, act):
    """Call `act` with the current step of `finalize` before each of these operations."""

    def preceded(function):
        def call(*args, **kwargs):
            names = [frame.f_code.co_name for frame, _ in traceback.walk_stack(None)]
            act(names[names.index("finalize") - 1])
            return function(*args, **kwargs)

        return call

    with ExitStack() as stack:
        for owner, name in operations:
            stack.enter_context(mock.patch.object(owner, name, preceded(getattr(owner, name))))
        yield


def trained(run_dir):
    """Return a run after its three steps. Step 1 was the best, and step 2 has a checkpoint."""
    return StandInRun(run_dir, best_step=1).train(3)


def finish_again(run_dir, step, may_lack_last=False):
    """Finish a run after a fault in this step of `finalize`, and check its results."""
    assert [checkpoint.find_damage(path) for path in checkpoint.newest_first(run_dir)] in ([], [None], [None, None])
    if read_manifest(run_dir)["status"] != "complete":
        assert step in UNTIL_COMPLETE
        run = StandInRun(run_dir, best_step=1)
        assert run.state.number >= 2
        run.train(3).finalize()
        assert read_manifest(run_dir)["status"] == "complete"
        assert not list(run_dir.glob("checkpoints/*"))
    assert steps_in(run_dir / "model") == 1
    if (run_dir / "last_policy").exists() or not may_lack_last:
        assert steps_in(run_dir / "last_policy") == 3
    else:
        assert checkpoint.newest_first(run_dir), "it has the only copy of the later weights"


@pytest.mark.parametrize("keeps_final_state", [True, False])
def test_a_kill_at_any_point(tmp_path, keeps_final_state):
    """A copy of the directory is what SIGKILL would leave: unlike an exception, it runs no cleanup."""
    run = trained(tmp_path / "run")
    steps = []

    def kill(step):
        shutil.copytree(tmp_path / "run", tmp_path / str(len(steps)))
        steps.append(step)

    with before_each(OPERATIONS, kill):
        run.finalize(keeps_final_state)
    assert list(dict.fromkeys(steps)) == [
        *UNTIL_COMPLETE,
        "_save_final_state" if keeps_final_state else "_delete_unneeded",
    ]
    for number, step in enumerate(steps):
        run_dir = tmp_path / str(number)
        if keeps_final_state and step not in UNTIL_COMPLETE:
            assert checkpoint.newest_first(run_dir), "the run can still be extended"
        finish_again(run_dir, step)


def finalize_with_fault(run_dir, fault, number, keeps_final_state):
    """Inject a fault at the operation of this number, and return its step; None if there are fewer operations."""
    run = trained(run_dir)
    steps = []

    def fail(step):
        steps.append(step)
        if fault == "memory" and len(steps) == number:
            raise torch.OutOfMemoryError("injected")
        if fault == "disk" and len(steps) >= number:  # it stays full
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with before_each(WRITES if fault == "disk" else OPERATIONS, fail), suppress(RunFailed, torch.OutOfMemoryError):
        run.finalize(keeps_final_state)
    return steps[number - 1] if len(steps) >= number else None


@pytest.mark.parametrize("keeps_final_state", [True, False])
@pytest.mark.parametrize("fault", ["disk", "memory"])
def test_an_error_at_any_point(tmp_path, fault, keeps_final_state):
    steps = set()
    for number in itertools.count(1):
        run_dir = tmp_path / str(number)
        step = finalize_with_fault(run_dir, fault, number, keeps_final_state)
        if step is None:
            break
        steps.add(step)
        finish_again(run_dir, step, may_lack_last=step == "_write_other_models")
    assert steps == {*UNTIL_COMPLETE, "_save_final_state" if keeps_final_state else "_delete_unneeded"}


def test_the_last_step_is_saved_if_the_model_cannot_be_written(tmp_path):
    """The error is in a file operation. After one in a gather, the ranks can no longer save together."""
    assert finalize_with_fault(tmp_path, "memory", 1, keeps_final_state=False) == "_write_model"
    assert StandInRun(tmp_path).state.number == 3

"""Kept weights and disk space, with stand-in weights. Sizes are in models, and a checkpoint has the size of three."""

import shutil
from types import SimpleNamespace

import pytest

from rlhf_cli.distributed import checkpoint
from rlhf_cli.errors import RunFailed
from rlhf_cli.options.schema.options import UnsetInt
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.saving import schedule
from tests.support.stand_in_run import MODEL_BYTES, StandInRun, steps_in

pytestmark = pytest.mark.usefixtures("in_process")
RAFT = UnsetInt(1)


@pytest.fixture
def limit_disk(tmp_path, monkeypatch):
    """Return a function that sets the capacity of the disk. Half a model is added for the small files."""
    monkeypatch.setattr(checkpoint, "HEADROOM_BYTES", 0)

    def limit(num_models):
        def disk_usage(directory):
            used = sum(path.stat().st_size for path in tmp_path.rglob("*") if path.is_file())
            return SimpleNamespace(free=(num_models + 0.5) * MODEL_BYTES - used)

        monkeypatch.setattr(shutil, "disk_usage", disk_usage)

    return limit


def stored(run_dir, kind="step"):
    return sorted(int(path.name[-8:]) for path in run_dir.glob(f"checkpoints/{kind}_*"))


@pytest.mark.parametrize("is_held", [True, False])
def test_the_best_weights_survive_while_later_ones_are_kept(tmp_path, monkeypatch, is_held):
    monkeypatch.setattr(schedule, "AUTOSAVE_SECONDS", float("inf"))
    run = StandInRun(tmp_path, best_step=2, is_held=is_held).train(5)
    assert stored(tmp_path, "best") == ([] if is_held else [2, 5])
    assert run.checkpointer.load_weights(5)["weight"][0] == 5
    with pytest.raises(FileNotFoundError):
        run.checkpointer.load_weights(4)
    assert run.finalize() == ["model", "last_policy"]
    assert (steps_in(tmp_path / "model"), steps_in(tmp_path / "last_policy")) == (2, 5)
    assert not list(tmp_path.glob("checkpoints/*"))


@pytest.mark.parametrize("is_held", [True, False])
def test_a_resumed_run_has_the_weights_that_its_checkpoint_refers_to(tmp_path, is_held):
    StandInRun(tmp_path, best_step=2, is_held=is_held).train(5)
    run = StandInRun(tmp_path, best_step=2, is_held=is_held)
    assert [run.checkpointer.load_weights(step)["weight"][0] for step in (2, 4)] == [2, 4]
    run.train(5).finalize(keeps_final_state=True)
    assert (stored(tmp_path), stored(tmp_path, "best")) == ([5], [2, 5])


@pytest.mark.parametrize(
    ("keep", "capacity", "expected"), [(UnsetInt(2), 99, [6]), (2, 99, [5, 6]), (4, 99, [3, 4, 5, 6]), (4, 9, [5, 6])]
)
def test_half_hourly_checkpoints_are_kept_as_requested_if_they_fit(tmp_path, limit_disk, keep, capacity, expected):
    limit_disk(capacity)
    run = StandInRun(tmp_path, keep=keep).train(7)
    assert stored(tmp_path) == expected
    run.finalize()
    assert stored(tmp_path) == []


def test_a_failed_checkpoint_leaves_held_weights_in_memory_and_nothing_on_disk(tmp_path, monkeypatch):
    def exceed_quota(run, directory):
        raise OSError("Disk quota exceeded")

    monkeypatch.setattr(StandInRun, "_write_state", exceed_quota)
    run = StandInRun(tmp_path, RAFT, best_step=1).train(3)
    assert not list(tmp_path.glob("checkpoints/*"))
    run.finalize()
    assert steps_in(tmp_path / "model") == 1


@pytest.mark.parametrize("save_every", [0, RAFT], ids=["fallback", "raft"])
@pytest.mark.parametrize("capacity", [4, 7, 8, 10, 12, 30])
def test_automatic_checkpoints_leave_space_for_the_results(tmp_path, limit_disk, notice_handler, save_every, capacity):
    limit_disk(capacity)
    run = StandInRun(tmp_path, save_every, best_step=1, result_models=4).train(4)
    assert shutil.disk_usage(tmp_path).free >= 4 * MODEL_BYTES
    assert bool(stored(tmp_path)) == (capacity >= 3 + 1 + 4), "a checkpoint, the best weights and the results"
    assert bool(notice_handler.notices) == (capacity < 10)
    assert run.finalize() == ["model", "last_policy"]


@pytest.mark.parametrize(("capacity", "expected"), [(5, []), (6, [4]), (9, [3, 4])])
def test_automatic_checkpoints_leave_space_to_save_a_stopped_run(tmp_path, limit_disk, capacity, expected):
    limit_disk(capacity)
    run = StandInRun(tmp_path, RAFT, result_models=1).train(4)
    assert stored(tmp_path) == expected
    run.state.number = 5
    run.checkpointer.after_step(5, is_stopping=True)
    assert stored(tmp_path)[-1] == 5


def test_a_requested_checkpoint_that_does_not_fit_fails_the_run_unless_training_is_over(tmp_path, limit_disk):
    limit_disk(2)
    with pytest.raises(RunFailed, match="disk space"):
        StandInRun(tmp_path, save_every=2).train(3)
    StandInRun(tmp_path, save_every=3).train(3).finalize()
    assert steps_in(tmp_path / "model") == 3


def test_an_automatic_checkpoint_gives_way_when_other_files_have_filled_the_disk(tmp_path, limit_disk):
    run = StandInRun(tmp_path, RAFT).train(3)
    limit_disk(6)
    run.finalize()
    assert (steps_in(tmp_path / "model"), stored(tmp_path)) == (3, [3])


@pytest.mark.parametrize(("save_every", "capacity", "expected"), [(1, 6, [2, 3]), (0, 0, [2]), (RAFT, 3, [2, 3])])
def test_no_checkpoint_gives_way_if_requested_too_small_or_current(
    tmp_path, limit_disk, save_every, capacity, expected
):
    run = StandInRun(tmp_path, save_every).train(3)
    limit_disk(capacity)
    with pytest.raises(RunFailed, match="disk space"):
        run.finalize()
    assert stored(tmp_path) == expected


def test_a_run_stops_rather_than_train_over_its_best_weights(tmp_path, limit_disk):
    limit_disk(0)
    run = StandInRun(tmp_path, best_step=1, is_held=False)
    with pytest.raises(RunFailed, match="best weights"):
        run.train(3)
    assert run.state.number == 1


def test_space_for_one_model_goes_to_the_result(tmp_path, limit_disk, notice_handler):
    limit_disk(1)
    (tmp_path / "last_policy").mkdir()  # from before the run was extended
    assert StandInRun(tmp_path, best_step=1, is_held=True).train(3).finalize(keeps_final_state=True) == ["model"]
    assert read_manifest(tmp_path)["status"] == "complete"
    assert steps_in(tmp_path / "model") == 1
    assert not (tmp_path / "last_policy").exists()
    assert {notice.subject for notice in notice_handler.notices} == {"checkpoint", "last_policy"}

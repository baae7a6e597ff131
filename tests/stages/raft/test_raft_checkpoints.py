"""What RAFT's checkpoints hold, and how checkpoints are spaced by their cost. The clock is simulated."""

import time
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import pytest
from safetensors.torch import load_file

from rlhf_cli.distributed import checkpoint
from rlhf_cli.stages.raft import algorithm
from rlhf_cli.training.run.saving import checkpointer, kept_weights, schedule
from tests.support import rl_cases
from tests.support.rl_cases import Runs, assert_same_run, equal, said

STEPS = 4  # per iteration
OPTIONS = ("raft.num_iterations=7", "optim.lr=0.001")


def run_with_clock(ranks, run_dir, words, cut):
    """Run RAFT, and return the iterations of the checkpoints and of written weights.

    On rank 0, an iteration takes 10 seconds and a checkpoint 1. The clocks of other ranks stand still.
    """
    now = [time.monotonic()]
    saved = []
    written = []

    def timed(owner, name, seconds, note=lambda *args: None):
        function = getattr(owner, name)

        def call(*args):
            now[0] += seconds * ranks.is_main
            note(*args)
            return function(*args)

        return mock.patch.object(owner, name, call)

    with ExitStack() as stack:
        for patch in (
            mock.patch.object(checkpointer, "time", SimpleNamespace(monotonic=lambda: now[0])),
            mock.patch.object(schedule, "NEGLIGIBLE_BYTES", 0),
            timed(algorithm, "iterate", 10),
            timed(checkpoint, "save", 1, lambda _, step, *args: saved.append(step / STEPS)),
            timed(kept_weights.KeptWeights, "_write", 0, lambda kept, gather, step, *args: written.append(step)),
        ):
            stack.enter_context(patch)
        (rl_cases.run_cut if cut else rl_cases.run)(ranks, "raft", run_dir, words, **cut)
    return saved, written


@pytest.fixture(scope="module")
def raft(tmp_path_factory, run_on_ranks):
    return Runs("raft", tmp_path_factory.mktemp("given"), run_on_ranks)


def start(raft, run_dir, *words, ranks=1, **cut):
    case = {"run_dir": str(run_dir), "words": raft.words(*OPTIONS, *words), "cut": cut}
    return raft.run_on_ranks(ranks, f"{__name__}:run_with_clock", **case)


def newest(run_dir):
    return max(run_dir.glob("checkpoints/step_*"))


def kinds(run_dir):
    return {name.partition("/")[0] for file in newest(run_dir).glob("policy/*.safetensors") for name in load_file(file)}


@pytest.fixture(scope="module")
def whole(raft, tmp_path_factory):
    """A run that writes everything at once."""
    run_dir = tmp_path_factory.mktemp("whole") / "run"
    raft.run(run_dir, *OPTIONS, "train.save_every=1")
    return run_dir


@pytest.mark.slow
@pytest.mark.exhaustive
def test_spaced_checkpoints_resume_bitwise_and_have_moments_only_during_training(raft, whole, tmp_path):
    run_dir = tmp_path / "run"
    ((saved, written),) = start(raft, run_dir, phase="tune", iteration=3, how="kill")
    assert saved == [1, 3], "a checkpoint of 1 second is followed by 19 without one"
    assert max(written) == 2, "no checkpoint refers to the weights of the third evaluation yet"
    assert kinds(run_dir) == {"master"}
    ((saved, _),) = start(raft, run_dir, phase="tune", iteration=4, count=2)
    assert saved == [4, 4.5], "a stop is saved at any time"
    assert kinds(run_dir) == {"master", "exp_avg", "exp_avg_sq"}
    ((saved, _),) = start(raft, run_dir)
    assert saved == [5, 7]
    assert said(run_dir).count("resumed from") == 2
    assert_same_run(whole, run_dir, "model", *(path.name for path in whole.glob("*_policy")))


@pytest.mark.slow
def test_a_longer_schedule_does_not_reuse_the_responses_of_a_lost_policy(raft, tmp_path):
    words = ("raft.optimizer=continue", "optim.schedule=linear", "optim.lr=0.02", "train.save_every=0")
    raft.run(tmp_path / "whole", *words, "raft.num_iterations=4")
    start(raft, tmp_path / "run", *words, "raft.num_iterations=2", phase="tune", iteration=1, how="kill")
    assert (tmp_path / "run/samples/iteration_02").is_dir()
    raft.run(tmp_path / "run", *words, "raft.num_iterations=4")
    for name in ("iteration_02", "iteration_04"):
        whole, resumed = ((tmp_path / run / "samples" / name / "generated.jsonl") for run in ("whole", "run"))
        assert whole.read_text() == resumed.read_text()


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.exhaustive
def test_ranks_agree_on_checkpoints_and_join_their_held_weights(raft, tmp_path):
    words = ("raft.num_iterations=2", "deepspeed=zero3", "model.dtype=bf16", "raft.keep_models=true")
    run_dir = tmp_path / "run"
    found = start(raft, run_dir, *words, ranks=2)
    assert [saved for saved, _ in found] == [[1, 2]] * 2, "the second is the final one"
    joined = load_file(kept_weights.best_dir(run_dir, 2) / "weights.safetensors")
    assert equal(joined, rl_cases.weights(run_dir, "models/iteration_02"))
    ((saved, _),) = start(raft, run_dir, *words, "raft.num_iterations=4", "train.save_every=1")
    assert saved == [3, 4], "an explicit interval ignores the cost"

"""Faults at the end of real runs, and their best weights in memory and on disk."""

import os
import shutil
import signal
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from rlhf_cli.distributed import checkpoint, engine, zero_state
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.model import writer
from rlhf_cli.training.run.saving import kept_weights
from rlhf_cli.training.run.saving.checkpointer import Checkpointer
from tests.support import rl_cases
from tests.support.forked_job import start
from tests.support.rl_cases import Runs, assert_same_run, equal, weights

PEAK = """
def peak(prompts, completions, trainer_state, **columns):
    return [(trainer_state.global_step == 1) + sum(map(ord, text)) % 97 / 970 for text in completions]
"""
SMALL = ["ppo.rollout_batch_size=4", "ppo.ppo_epochs=1", "ppo.num_mini_batches=1", "generation.max_new_tokens=4"]


@pytest.fixture(scope="module")
def ppo(tmp_path_factory, run_on_ranks):
    return Runs("ppo", tmp_path_factory.mktemp("given"), run_on_ranks)


@pytest.fixture
def options(tmp_path):
    """Return the options of a run whose policy is best after iteration 1 of 2."""
    (tmp_path / "peak.py").write_text(PEAK)
    reward = f"reward.sources=[{{type: function, path: {tmp_path}/peak.py, function: peak, convention: trl}}]"
    constant_rate = ["optim.schedule=constant", "optim.warmup_ratio=0"]
    return [*SMALL, *constant_rate, reward, "ppo.num_iterations=2", "ppo.result=best", "train.eval_every=1"]


def inject(run_dir, step, fault, rank):
    """Make one rank fail in a step of `finalize`. A memory error leaves the other rank waiting in a collective."""
    method = getattr(Checkpointer, step)

    def failing(*args):
        if fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        elif fault == "disk":
            writer.save_model = mock.Mock(side_effect=OSError("No space left on device"))
        else:
            engine.gathered = mock.Mock(side_effect=torch.OutOfMemoryError("injected"))
            dist.all_reduce = engine.gathered
        return method(*args)

    if int(os.environ["RANK"]) == rank:
        setattr(Checkpointer, step, failing)


@pytest.mark.slow
@pytest.mark.distributed
def test_two_ranks_finish_despite_a_fault_in_each_step(ppo, options, tmp_path):
    options = [*options, "deepspeed=zero3"]
    run_dir = tmp_path / "run"

    def start_with(*fault):
        report = start(run_dir, "ppo", ppo.words(*options), 2, inject, *fault)
        assert [path.name for path in checkpoint.newest_first(run_dir)] == ["step_00000002"], report
        return report

    assert "No space left" in start_with("_write_model", "disk", 0).message
    assert start_with("_write_other_models", "memory", 1).kind == "restart"
    assert "deepspeed" in start(run_dir, "ppo", ppo.words(*options), 2).message, "the restart has no smaller plan"
    start_with("_mark_complete", "kill", 0)
    assert (run_dir / "critic").is_dir()
    assert read_manifest(run_dir)["status"] == "running"
    report = start_with("_save_final_state", "memory", 1)
    assert (report.kind, report.rank) == ("user", 1), "it asks for no restart"
    ppo.run(tmp_path / "whole", *options, ranks=2)
    assert_same_run(tmp_path / "whole", run_dir, "model", "last_policy", "critic")


def run_with_memory(ranks, host_bytes, **case):
    """Return how often a run on a node with this much CPU memory writes kept weights to the disk."""
    with (
        mock.patch.object(zero_state, "total_host_bytes", return_value=host_bytes),
        mock.patch.object(kept_weights, "save_file", side_effect=kept_weights.save_file) as save_file,
    ):
        rl_cases.run(ranks, "ppo", **case)
    return save_file.call_count


def test_the_best_policy_is_the_same_from_memory_and_from_disk(ppo, options, tmp_path, run_on_ranks):
    ppo.run(tmp_path / "short", *options, "ppo.num_iterations=1", "ppo.result=last")
    for name, host_bytes in ("memory", 2**40), ("disk", 1):
        case = {"run_dir": str(tmp_path / name), "words": ppo.words(*options, "ppo.keep_final_state=false")}
        (num_writes,) = run_on_ranks(1, f"{__name__}:run_with_memory", host_bytes=host_bytes, **case)
        assert bool(num_writes) == (name == "disk")
        assert equal(weights(tmp_path / name), weights(tmp_path / "short"))
        assert not equal(weights(tmp_path / name, "last_policy"), weights(tmp_path / "short"))


def run_with_little_space(ranks, **case):
    """Return the space that RAFT reserves for its results at each checkpoint, none of which fits."""
    reserved = []
    try_to_save = Checkpointer._try_to_save

    def noting(checkpointer, *args):
        reserved.append(checkpointer._result_bytes())
        try_to_save(checkpointer, *args)

    with (
        mock.patch.object(shutil, "disk_usage", return_value=mock.Mock(free=10**7)),
        mock.patch.object(Checkpointer, "_try_to_save", noting),
    ):
        rl_cases.run(ranks, "raft", **case)
    return reserved


def test_raft_finishes_without_space_for_its_default_checkpoints(tmp_path, run_on_ranks):
    run_dir = tmp_path / "run"
    words = Runs("raft", tmp_path, run_on_ranks).words("raft.num_iterations=2", "raft.keep_models=true")
    (reserved,) = run_on_ranks(1, f"{__name__}:run_with_little_space", run_dir=str(run_dir), words=words)
    manifest = read_manifest(run_dir)
    assert manifest["status"] == "complete"
    assert "checkpoint" in [alarm["subject"] for alarm in manifest["alarms"]]
    assert not list(run_dir.glob("checkpoints/*"))
    model_bytes = sum(tensor.nbytes for tensor in weights(run_dir).values())
    assert reserved[:2] == [4 * model_bytes, 3 * model_bytes], "three policies, and at first models/iteration_02"

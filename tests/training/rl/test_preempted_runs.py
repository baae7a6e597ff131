"""Whole runs whose rows compete for the KV cache, as on a GPU, keep their results over ranks and resume exactly."""

import pytest

from rlhf_cli.rollout.builtin.slots import Slots
from tests.support import rl_cases
from tests.support.rl_cases import Runs, assert_same_run, lines, rows
from tests.support.rollout_cases import run_ahead, use_small_cache

pytestmark = pytest.mark.distributed

OPTIONS = [
    "method=grpo",
    "ppo.num_iterations=3",
    "ppo.rollout_batch_size=16",
    "ppo.samples_per_prompt=4",
    "ppo.ppo_epochs=1",
    "generation.min_new_tokens=36",  # so that a full batch outgrows the cache
    "generation.max_new_tokens=40",
    "generation.stop=[a]",
    "train.save_every=1",
    "train.eval_every=1",
    "logging.log_samples_every=1",
]


def run_in_small_cache(ranks, **case):
    """Run a stage, and return how many rows this rank has preempted."""
    preempt_rows = Slots._preempt_rows
    num_preempted = 0

    def counted(slots):
        nonlocal num_preempted
        before = len(slots.rows)
        preempt_rows(slots)
        num_preempted += before - len(slots.rows)

    with pytest.MonkeyPatch.context() as patch:
        use_small_cache(patch, 256)
        run_ahead(patch, 2)
        patch.setattr(Slots, "_preempt_rows", counted)
        (rl_cases.run_cut if "phase" in case else rl_cases.run)(ranks, **case)
    return num_preempted


@pytest.fixture
def runs(run_on_ranks, tmp_path):
    return Runs("ppo", tmp_path, run_on_ranks, num_held_out=4)


def preempt_on_two_ranks(runs, run_dir, *options, **how):
    case = {"stage": "ppo", "run_dir": str(run_dir), "words": runs.words(*OPTIONS, *options)}
    assert all(runs.run_on_ranks(2, f"{__name__}:run_in_small_cache", **case, **how))


def responses(run_dir):
    files = list((run_dir / "samples").rglob("*.jsonl"))
    assert files
    return {file.name: [(row["prompt"], row["response"]) for row in rows(file)] for file in files}


@pytest.mark.exhaustive
def test_two_ranks_that_preempt_get_the_results_of_one_with_a_fixed_cache(runs, tmp_path):
    runs.run(tmp_path / "fixed", *OPTIONS)
    preempt_on_two_ranks(runs, tmp_path / "preempted")
    assert responses(tmp_path / "preempted") == responses(tmp_path / "fixed")
    for line, expected in zip(lines(tmp_path / "preempted"), lines(tmp_path / "fixed"), strict=True):
        for name in ("num_tokens", "objective/scores", "objective/kl", "eval_reward", "eval_kl"):
            assert line[name] == pytest.approx(expected[name], abs=1e-3), name


@pytest.mark.exhaustive
def test_a_run_that_preempts_responses_in_flight_resumes_bitwise(runs, tmp_path):
    preempt_on_two_ranks(runs, tmp_path / "whole", "ppo.lag=2")
    assert lines(tmp_path / "whole")[1]["rollout/max_lag"]
    assert all(line["rollout/slot_use"] <= 1 for line in lines(tmp_path / "whole"))
    preempt_on_two_ranks(runs, tmp_path / "cut", "ppo.lag=2", phase="score", iteration=1)
    assert len(lines(tmp_path / "cut")) == 1
    preempt_on_two_ranks(runs, tmp_path / "cut", "ppo.lag=2")
    assert_same_run(tmp_path / "whole", tmp_path / "cut", "model")
    assert responses(tmp_path / "cut") == responses(tmp_path / "whole")

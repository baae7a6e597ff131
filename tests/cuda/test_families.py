"""Current families run packed SFT and GRPO with the defaults of a GPU. All runs share one process and its kernels."""

import os
import traceback
from pathlib import Path

import pytest

from rlhf_cli.common import notices
from rlhf_cli.distributed import ranks as distributed
from tests.support.family_runs import FamilyRuns, run_words
from tests.support.null_cuda.node import EVENTS_VARIABLE
from tests.support.null_runs import call, fallbacks, logged

pytestmark = pytest.mark.timeout(1800)

NAMES = ["qwen3_5", "gemma4", "gpt_oss", "qwen3_moe"]
WORDS = {
    "sft": ["data.packing=true", "data.max_length=96", "train.max_steps=1"],
    "grpo": ["lora=r16", "generation.batch_size=6", "ppo.lag=1", "ppo.num_iterations=2", "train.micro_batch_size=8"],
}


def run_all(jobs):
    """Run (stage, run directory, words) on one rank. Returns the traceback of each run that fails."""
    from tests.support.null_cuda import values  # it needs the device

    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", RLHF_STORE=f"{jobs[0][1]}.store")
    ranks = distributed.init(timeout_seconds=600.0)
    failures = {}
    for stage, run_dir, words in jobs:
        os.environ[EVENTS_VARIABLE] = f"{run_dir}.events"
        values.record.cache_clear()
        notices.install(notices.Handler())
        try:
            run_words(ranks, stage, run_dir, words)
        except Exception:
            failures[run_dir] = traceback.format_exc()
    return failures


@pytest.fixture(scope="module")
def finished(usual_node, tmp_path_factory):
    """finished(family, stage) -> its FamilyRuns, the run's directory, and the run's events."""
    families = {name: FamilyRuns(name, tmp_path_factory.mktemp(name), None) for name in NAMES}
    jobs = [
        (stage, str(runs.folder / stage), runs.words(stage, *words))
        for runs in families.values()
        for stage, words in WORDS.items()
    ]
    failures = call(usual_node, run_all, jobs)

    def find(name, stage):
        run_dir = families[name].folder / stage
        assert str(run_dir) not in failures, failures[str(run_dir)]
        assert fallbacks(run_dir) == []
        return families[name], run_dir, set(Path(f"{run_dir}.events").read_text().split())

    return find


@pytest.mark.parametrize("name", NAMES)
def test_packed_sft_has_transformers_loss_and_gradient_on_separate_rows(finished, name):
    runs, run_dir, events = finished(name, "sft")
    assert logged(run_dir, "loss")[0] == pytest.approx(runs.first_step["loss"], rel=0.005)
    assert logged(run_dir, "grad_norm")[0] == pytest.approx(runs.first_step["grad_norm"], rel=0.05)
    assert {"compiled", "_varlen_attn"} <= events


@pytest.mark.parametrize("name", NAMES)
def test_grpo_with_a_lag_samples_from_the_policy(finished, name):
    _, run_dir, events = finished(name, "grpo")
    assert logged(run_dir, "rollout/logprob_gap")[0] < 0.03
    assert min(logged(run_dir, "grad_norm")) > 0
    assert "graph" in events

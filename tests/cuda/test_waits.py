"""The host waits for the GPU once in an optimizer step, however many micro-batches that has."""

import os
import traceback
import warnings
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

import pytest
import torch

from rlhf_cli.common import notices
from rlhf_cli.distributed import ranks as distributed
from rlhf_cli.stages.ppo.update import Updater
from rlhf_cli.training.supervised.loop import Loop
from tests.support.null_runs import call, write_model
from tests.support.rl_cases import function
from tests.support.stage_cases import rankings, run_stage, write_rows

pytestmark = pytest.mark.timeout(1800)

SUPERVISED = "data.limit=24 train.max_steps=2 train.global_batch_size=8 train.micro_batch_size=2"
TEXT = f"{SUPERVISED} data=hh data.path=data/quickstart/sft.jsonl generation.num_prompts=0"
PAIRS = f"{SUPERVISED} data=hh data.path=data/quickstart/pairs.jsonl"
RANKINGS = f"{SUPERVISED} data.template=hh data.path=RANKINGS"
RL = "data.template=hh data.path=data/quickstart/prompts.jsonl data.limit=24 data.num_held_out=0 ppo.num_iterations=2"
RL += " ppo.rollout_batch_size=16 ppo.num_mini_batches=2 ppo.ppo_epochs=1 train.micro_batch_size=2"
RL += " generation.max_new_tokens=4"
CASES = {
    "sft": f"sft {TEXT}",
    "packed sft": f"sft {TEXT} data.packing=true lora=r16 model.gradient_checkpointing=true",
    "rm": f"rm {PAIRS} rm.head=random",
    "rm on rankings": f"rm {RANKINGS} rm.head=random rm.pooled_head=true",
    "dpo": f"dpo {PAIRS} generation.num_prompts=0",
    "padded orpo": f"dpo {RANKINGS} generation.num_prompts=0 dpo.loss=orpo dpo.share_prompts=never",
    "ppo": f"ppo {RL}",
    "grpo": f"grpo {RL} ppo.samples_per_prompt=4 ppo.kl_coef=0.1",
}
OWNERS = {"rlhf_cli", "transformers", "peft", "deepspeed"}


@contextmanager
def noting_waits(found):
    """Add the place of each wait that torch reports inside, unless DeepSpeed itself asks for it."""

    def note(message, *_):
        frames = [frame for frame in traceback.extract_stack() if OWNERS & {*Path(frame.filename).parts}]
        if "synchronizing CUDA operation" in str(message) and not (frames and "deepspeed" in frames[-1].filename):
            found.append(frames[-1].name if frames else "the backward pass")

    with warnings.catch_warnings(action="always"), mock.patch.object(warnings, "showwarning", note):
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield
        finally:
            torch.cuda.set_sync_debug_mode("default")


def run_all(jobs):
    """Run (stage, run directory, words) on one rank. Returns the waits in each optimizer step of each."""
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", RLHF_STORE=f"{jobs[0][1]}.store")
    ranks = distributed.init(timeout_seconds=600.0)
    waits = []

    def watching(step):
        def watched(*args):
            waits[-1].append([])
            with noting_waits(waits[-1][-1]):
                return step(*args)

        return watched

    with ExitStack() as stack:
        for owner in Loop, Updater:
            stack.enter_context(mock.patch.object(owner, "_step", watching(owner._step)))
        for stage, run_dir, words in jobs:
            waits.append([])
            notices.install(notices.Handler())
            run_stage(stage, ranks, run_dir, words)
    return waits


@pytest.fixture(scope="module")
def waits(usual_node, tmp_path_factory):
    folder = tmp_path_factory.mktemp("waits")
    common = [f"model.path={write_model(folder / 'model')}", "logging.tensorboard=false", "logging.progress=none"]
    reward = f"reward.sources=[{function(folder / 'reward.py', 'len(response)')}]"
    ranked = write_rows(folder / "rankings.jsonl", rankings())
    jobs = []
    for name, command in CASES.items():
        stage, *words = command.replace("RANKINGS", str(ranked)).split()
        jobs.append((stage, str(folder / name), [*words, *common, *[reward] * (stage in ("ppo", "grpo"))]))
    return dict(zip(CASES, call(usual_node, run_all, jobs), strict=True))


@pytest.mark.parametrize("name", CASES)
def test_a_step_waits_only_to_read_its_metrics(waits, name):
    assert waits[name][-1] == ["read_step"]


@pytest.mark.parametrize("name", ["ppo", "grpo"])
def test_the_first_step_of_an_iteration_copies_its_log_probabilities_after_that(waits, name):
    assert waits[name][-2] in (["read_step"], ["read_step", "gather_tokens"])

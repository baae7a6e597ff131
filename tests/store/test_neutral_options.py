"""Changing every option that claims not to affect the result, at a resume, gives the same weights within rounding."""

import shutil
from fnmatch import fnmatch
from operator import attrgetter
from pathlib import Path
from typing import get_args

import pytest
import torch
from safetensors.torch import load_file

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.launch.job import plan_for
from rlhf_cli.options.automatic.block import as_typed
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.effects import neutral_options
from rlhf_cli.options.schema.options import Unset, fixed_choices
from rlhf_cli.runs.plan import Step
from tests.support.family_runs import FamilyRuns
from tests.support.stored_runs import force_status

pytestmark = pytest.mark.distributed
# These need hardware, programs or a feature that the runs lack; tests/end_to_end/ and tests/rollout/ change most.
UNCHANGED = """
    run_dir resume launch.* train.sequence_parallel model.compile deepspeed.json logging.wandb* logging.mlflow*
    logging.trackio* generation.engine generation.vllm.* ppo.importance_cap environment.* ppo.ptx.* lora.*
    generation.prompts
"""
# For options whose type suggests no other valid value. Any other new option is changed without being listed.
WORDS = {
    "deepspeed.name": "deepspeed=zero3",
    "data.cache_dir": "data.cache_dir={folder}/other",
    "data.image_dir": "data.image_dir={folder}",
    "generation.stop": "generation.stop=[e]",
    "train.micro_batch_size": "train.micro_batch_size=1",
    "train.micro_batch_tokens": "train.micro_batch_tokens=64",
}
STEPS = ["train.max_steps=4"]
LENGTHS = {
    "sft": STEPS,
    "rm": [*STEPS, "rm.result=last"],
    "dpo": STEPS,
    "grpo": ["ppo.num_iterations=3"],
    "ppo": ["ppo.num_iterations=3", "ppo.kl_coef=0"],
    "raft": ["raft.num_iterations=3", "raft.batch_size=4", "train.global_batch_size=4"],
}


def other_value(hint, value):
    types = get_args(hint) or (hint,)
    if bool in types:
        return value is not True
    if int in types:
        return value + 1 if isinstance(value, int) and not isinstance(value, Unset) else 3
    if float in types:
        return value / 2
    return [choice for choice in fixed_choices(hint) if choice != value][-1]


def changes(stage, config, folder):
    for key in neutral_options(config):
        if key in WORDS:
            yield WORDS[key].format(folder=folder)
        elif not any(fnmatch(key, pattern) for pattern in UNCHANGED.split()):
            yield f"{key}={as_typed(other_value(STAGES[stage].options[key].type, attrgetter(key)(config)))}"


def weights(folder):
    stored = load_file(folder / "model.safetensors")
    return torch.cat([stored[name].flatten() for name in sorted(stored) if name.startswith("model.")])


@pytest.mark.exhaustive_cases("sft", "rm", "dpo", "ppo", "raft")
@pytest.mark.parametrize("stage", LENGTHS)
def test_a_run_resumes_to_the_same_weights(stage, tmp_path, run_on_ranks):
    runs = FamilyRuns("llama", tmp_path, run_on_ranks)
    # Adam's usual epsilon would turn the rounding of a gradient near 0 into a whole step.
    words = [*LENGTHS[stage], "train.save_every=1", "train.keep_checkpoints=9", "optim.eps=1e-4"]
    whole = runs.run("whole", stage, *words)
    cut = shutil.copytree(whole, tmp_path / "cut")
    first, *later = sorted(cut.glob("checkpoints/step_*"))
    for folder in (cut / "model", *later, *sorted(filter(Path.is_dir, cut.glob("samples/iteration_*")))[1:]):
        shutil.rmtree(folder)
    force_status(cut, "interrupted")

    words += changes(stage, compose_stage(stage, runs.words(stage, *words)).config, tmp_path)
    command = compose_stage(stage, runs.words(stage, *words, f"run_dir={cut}", "resume=redo"))
    assert (command.unmet, plan_for(command).step) == ([], Step.RESUME)
    runs.start("cut", stage, *words)

    assert f"resumed from {first.name}" in (tmp_path / "cut.log").read_text()
    update = weights(whole / "model") - weights(runs.source)
    assert (weights(cut / "model") - weights(whole / "model")).norm() < 1e-3 * update.norm()

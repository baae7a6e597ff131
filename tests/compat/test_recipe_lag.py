"""The lag of the large recipes, in commands that were written before they had one."""

import pytest

from rlhf_cli import api
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.edited import compose_edited

BUILT_IN = ["conf=qwen3_8b_lora", "generation.engine=own", "ppo.importance_cap=null", "model.path=m", "data.path=d"]


@pytest.mark.parametrize("recipe", ["qwen3_8b", "qwen3_8b_lora", "qwen3_32b_lora"])
def test_earlier_defaults_have_no_lag(recipe):
    releases = ("null", "0.6.0", "0.5.0")
    assert [api.compose("grpo", [f"conf={recipe}", f"defaults_of={name}"]).ppo.lag for name in releases] == [2, 0, 0]


@pytest.mark.parametrize("release", ["0.6.0", "0.5.0"])
def test_earlier_defaults_fix_the_8b_recipes_passes_and_checkpoints(release):
    train = compose_stage("grpo", ["conf=qwen3_8b", f"defaults_of={release}"]).values["train"]
    assert (train["micro_batch_size"], train["save_every"]) == (2, 20)


def test_without_refill_only_the_users_own_lag_is_rejected():
    words = [*BUILT_IN, "generation.refill=false"]
    composed = compose_stage("grpo", words)
    assert (composed.config.ppo.lag, composed.problems, composed.unmet) == (0, [], [])
    assert [problem.key for problem in compose_stage("grpo", [*words, "grpo.lag=2"]).unmet] == ["grpo.lag"]


def test_a_program_may_turn_refill_off_after_composing():
    config = api.compose("grpo", BUILT_IN)
    config.generation.refill = False
    edited = compose_edited("grpo", config, config._composed)
    assert (edited.config.ppo.lag, edited.unmet) == (0, [])

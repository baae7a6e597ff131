"""The rules for how models are set up: the chat template, the critic, the precision and the memory plan."""

from __future__ import annotations

from typing import NamedTuple

from rlhf_cli.options.automatic.facts import CRITIC, DEVICE_DTYPE, HAS_CRITIC, MEMORY_PLAN, TEMPLATE
from rlhf_cli.options.automatic.rule import AutomaticRule, ChosenValues, Inputs, Phase
from rlhf_cli.options.schema import PpoConfig, TrainingStageConfig

MEMORY_OPTIONS = (
    "deepspeed",
    "train.micro_batch_size",
    "train.micro_batch_tokens",
    "model.gradient_checkpointing",
    "model.tiled_mlp",
    "generation.engine",
    "generation.batch_size",
    "generation.vllm.tensor_parallel",
    "generation.vllm.offload_trainer",
    "reward.batch_size",
    "ppo.frozen",
    "raft.frozen",
    "distill.frozen",
)


class CriticStart(NamedTuple):
    """The model that a critic starts from. `why_not_reward` is empty unless no reward model can serve."""

    width: int
    why_not_reward: str


def restate_template(inputs: Inputs) -> ChosenValues:
    name = inputs[TEMPLATE]
    if name == "none":
        return ChosenValues({"data.template": name}, "the model has no chat template, or is trained without one")
    if name in ("tokenizer", "file"):  # a run saves a template from a file in its tokenizer
        return ChosenValues({"data.template": "tokenizer"}, "the model's own template")
    if name in ("chatml", "transcript", "hh"):
        return ChosenValues({"data.template": name}, "the model's own, or the one that marks this data's turns")
    return ChosenValues({"data.template": name}, "the model was trained with it")


def choose_critic(inputs: Inputs) -> ChosenValues | None:
    if not inputs[HAS_CRITIC] or inputs["ppo.continue_from"]:
        return None
    if why_not := inputs[CRITIC].why_not_reward:
        return ChosenValues({"ppo.critic": "policy"}, why_not)
    return ChosenValues({"ppo.critic": "reward"}, "the reward model reads the policy's tokens")


def choose_dtype(inputs: Inputs) -> ChosenValues:
    dtype = inputs[DEVICE_DTYPE]
    return ChosenValues(
        {"model.dtype": dtype}, {"fp32": "on a CPU", "bf16": "on a GPU", "fp16": "the GPU lacks bf16"}[dtype]
    )


def restate_memory_plan(inputs: Inputs) -> ChosenValues | None:
    plan: ChosenValues = inputs[MEMORY_PLAN]
    return plan if plan.values else None


CHAT_TEMPLATE = AutomaticRule(
    "template",
    TrainingStageConfig,
    Phase.DATA,
    {"data.template": "that of the model's run, else the tokenizer's, else one that marks the data's turns, else none"},
    reads=(TEMPLATE,),
    choose=restate_template,
    stored_in=None,
    restates=True,
)
CRITIC_MODEL = AutomaticRule(
    "critic",
    PpoConfig,
    Phase.DATA,
    {"ppo.critic": "reward if it is compatible, otherwise policy, but no critic for your own ppo.advantage"},
    reads=(HAS_CRITIC, CRITIC, "ppo.continue_from"),
    choose=choose_critic,
)
DTYPE = AutomaticRule(
    "dtype",
    TrainingStageConfig,
    Phase.PLAN,
    {"model.dtype": "bf16 on a GPU (fp16 where it lacks that), fp32 on CPU"},
    reads=(DEVICE_DTYPE,),
    choose=choose_dtype,
    stored_in=None,
)
# The search of plan/search.py weighs these options against each other, and it alone knows which of them are unset.
MEMORY = AutomaticRule(
    "memory plan",
    TrainingStageConfig,
    Phase.PLAN,
    {},
    reads=(MEMORY_PLAN,),
    choose=restate_memory_plan,
    stored_in=None,
    restates=True,
)

"""The table of automatic values with invented facts, and commands that reach each of its rules."""

from types import SimpleNamespace

from rlhf_cli.options.automatic import facts
from rlhf_cli.options.automatic.lengths import Trials
from rlhf_cli.options.automatic.models import CriticStart
from rlhf_cli.options.automatic.resolver import Resolver
from rlhf_cli.options.automatic.rule import ChosenValues, Phase
from rlhf_cli.options.automatic.table import stages_of

RUN_PHASES = [phase for phase in Phase if phase is not Phase.CONFIG]


def invented_facts(changes=None):
    sample = SimpleNamespace(num_sampled=100, is_finished=True, text="")
    values = {
        facts.IS_GRPO: True,
        facts.PARENT: {},
        facts.CONTEXT: 32768,
        facts.REWARD_CONTEXT: 131072,
        facts.LACKS_MOMENTS: False,
        facts.TEMPLATE: "chatml",
        facts.WIDTH: 576,
        facts.NUM_PARAMETERS: 135_000_000,
        facts.CRITIC: CriticStart(576, ""),
        facts.NUM_ROWS: 20,
        facts.LABEL_TOTALS: [5.0, 15.0],
        facts.LONGEST_ROW: 700,
        facts.NUM_RANKS: 1,
        facts.DEVICE_DTYPE: "bf16",
        facts.MEMORY_PLAN: ChosenValues({"deepspeed": "zero2"}, "it fits"),
        facts.TRIALS: Trials(lambda limit: [sample] * 32, 100, lambda sample: False),
        facts.RESPONSE_ROOM: 2048,
        facts.IS_RESUMED: False,
        facts.REWARD_WIDTH: 4096,
        facts.REWARD_STD: 4.0,
        facts.SOURCE_WEIGHTS: {"model": 1.0, "math": 1.0},
    }
    return {fact: lambda value=value: value for fact, value in (values | (changes or {})).items()}


def resolved(config, changes=None, *phases, **history):
    """A resolver after these phases, or after all of a run."""
    resolver = Resolver(config, **history)
    for phase in phases or RUN_PHASES:
        resolver.resolve(phase, invented_facts(changes))
    return resolver


def command_for(rule):
    """The command, and the options beside a reward model and a function, with which a rule's line is shown."""
    stage = stages_of(rule)[0]
    special = {
        "normalization": ("ppo", "ppo.kl_coef=0.1"),
        "grpo_penalty": ("grpo", "reward.sources.0.weight=0", "data.num_held_out=4"),
        "raft_penalty": ("raft", "reward.sources.0.weight=0", "data.num_held_out=4"),
        "context_shares": ("grpo",),
        "kl_controller": (stage, f"{stage}.kl_coef=0.1"),
        "kl_coef": (stage, *["ppo.advantage=rloo"] * (stage == "ppo")),
        "moments": ("raft", "reward.normalize=true"),
        "rollout_batch": ("ppo", "ppo.rollout_batch_size=auto"),
        "sequence_limit": ("rm",),
    }
    return special.get(rule.name, (stage,))


def rule_id(rule):
    return f"{stages_of(rule)[0]}-{rule.name}"

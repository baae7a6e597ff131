"""What rules read beside options, each with the options that it depends on."""

from __future__ import annotations

from operator import attrgetter
from typing import Any

from rlhf_cli.options.automatic.rule import Fact
from rlhf_cli.options.schema import RlConfig

POLICY = ("model.path", "model.revision")
OTHER_MODELS = ("ppo.ref", "ppo.critic", "ppo.advantage", "reward.sources")
PROMPTS = (
    "data.path",
    "data.split",
    "data.revision",
    "data.format",
    "data.columns",
    "data.weights",
    "data.limit",
    "data.filters",
    "data.images",
    "data.overlong",
    "data.prompt_tokens",
    "data.max_prompt_length",
    "data.template",
    "data.system_prompt",
    "data.chat_template_kwargs",
    "data.add_special_tokens",
    "data.strict_template",
)
SAMPLING = (
    "generation.temperature",
    "generation.top_k",
    "generation.top_p",
    "generation.stop",
    "generation.min_new_tokens",
)
EPISODES = ("environment.factory", "environment.tools", "environment.agent")


def _sampled_lengths(config: Any) -> list[int] | None:
    return config.generation.length_sampler if isinstance(config, RlConfig) else None


def _trains_on_given_responses(config: Any) -> bool:
    return isinstance(config, RlConfig) and not config.iterations.is_generated


def _has_judge(config: Any) -> bool:
    return any(source.kind.is_metered and not source.held_out_only for source in config.reward.sources)


# --- from the config

TUNING = Fact("the usual rates of the loss", ("dpo.loss", "model.init"), attrgetter("tuning"))
LENGTH_SAMPLER = Fact("sampled length limits", ("generation.length_sampler",), _sampled_lengths)
GIVEN_RESPONSES = Fact("whether the data has the responses", ("distill.responses",), _trains_on_given_responses)
HAS_EPISODES = Fact("whether there is an environment", EPISODES, attrgetter("environment.is_enabled"))
MAY_ADD_REWARD = Fact("whether an environment may add a reward", EPISODES, attrgetter("environment.may_have_reward"))
HAS_LEARNED_REWARD = Fact("whether the reward is learned", ("reward.sources",), attrgetter("has_learned_reward"))
HAS_JUDGE = Fact("whether a judge scores the training responses", ("reward.sources",), _has_judge)
HAS_TEACHER = Fact("whether a teacher scores each token", (), attrgetter("models.has_teacher"))
HAS_CRITIC = Fact("whether there is a critic", ("ppo.advantage", "ppo.critic"), attrgetter("ppo.has_critic"))
GROUP_SIZE = Fact(
    "the responses per prompt", ("ppo.samples_per_prompt", "ppo.advantage", "ppo.critic"), attrgetter("ppo.group_size")
)
# It names no option, since a branch with another controller keeps its parent's coefficient.
SHOWN_CONTROLLER = Fact("the KL controller", (), attrgetter("algorithm.kl_controller"))
OVERLONG_TOKENS = Fact("the length penalty", ("ppo.overlong_tokens",), attrgetter("scoring.overlong_tokens"))
HAS_RUNNING_MOMENTS = Fact(
    "whether the total reward is normalized",
    ("reward.normalize", "reward.moments", "reward.sources"),
    attrgetter("reward.has_running_moments"),
)

# --- from the command

IS_GRPO = Fact("whether the method is GRPO or a variant")
IS_RESUMED = Fact("whether the run continues from a checkpoint")
PARENT = Fact("the automatic values of a branch's parent")  # its choices, by the name of the rule

# --- from files

CONTEXT = Fact("the shortest context length of the models", (*POLICY, *OTHER_MODELS), stored_as="context_length")
REWARD_CONTEXT = Fact(
    "the shortest context length of the reward models that read whole responses",
    ("reward.sources", "eval.select_by"),
    stored_as="reward_context_length",
)
IS_MEASURED = Fact("whether the length limit is `measured`", ("generation.max_new_tokens",))
LACKS_MOMENTS = Fact(
    "whether a single reward model lacks stored statistics",
    ("reward.sources", *EPISODES),
    stored_as="lacks_reward_statistics",
)
TEMPLATE = Fact("the model's chat template", (*POLICY, "data.template"), stored_as="template")  # its name
WIDTH = Fact("the model's hidden size", POLICY, stored_as="hidden_size")
NUM_PARAMETERS = Fact("the number of the model's parameters", POLICY, stored_as="num_parameters")  # 0 if unknown
REWARD_WIDTH = Fact(  # None without such a model
    "the smallest hidden size of the weighted reward models and classifiers",
    ("reward.sources",),
    stored_as="reward_hidden_size",
)
CRITIC = Fact("the critic's initial model", (*POLICY, *OTHER_MODELS), stored_as="critic")  # a `CriticStart`
NUM_ROWS = Fact("the number of training rows", ("data",), stored_as="num_rows")  # with the repeats of a mixture
LABEL_TOTALS = Fact("the weighted numbers of desirable and undesirable responses", ("data",), stored_as="label_totals")
LONGEST_ROW = Fact("the longest row", ("data",))

# --- from the hardware

NUM_RANKS = Fact("the number of ranks", stored_as="num_ranks")
DEVICE_DTYPE = Fact("the device")  # the name of its usual precision
RESPONSE_ROOM = Fact("the longest response that the context length and the memory allow a policy that reasons")
MEMORY_PLAN = Fact("the estimated memory and speed")  # the `ChosenValues` of training/plan/choice.py

# --- measured

TRIALS = Fact("responses of the initial policy", (*POLICY, *PROMPTS, *SAMPLING))  # a `Trials`
REWARD_STD = Fact("the standard deviation of the first rewards", ("reward.sources",))
SOURCE_WEIGHTS = Fact("the stored statistics of reward models", ("reward.sources",))  # weight / std, by source

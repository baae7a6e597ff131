"""The rules for a learned reward: held-out prompts, and its scale."""

from __future__ import annotations

from rlhf_cli.options.automatic.facts import (
    HAS_RUNNING_MOMENTS,
    LACKS_MOMENTS,
    MAY_ADD_REWARD,
    PARENT,
    REWARD_STD,
    SOURCE_WEIGHTS,
)
from rlhf_cli.options.automatic.rule import AutomaticRule, ChosenValues, Inputs, Phase
from rlhf_cli.options.schema import PpoConfig, RewardMaximizingConfig, RlConfig
from rlhf_cli.options.schema.options import split_function

SOURCES = "reward.sources"
HELD_OUT = "data.num_held_out"
PERCENTAGE = "data.validation_split_percentage"
NORMALIZE = "reward.normalize"
MOMENTS = "reward.moments"
KL_COEF = "ppo.kl_coef"
CONTROLLER = "ppo.kl_controller"
ADVANTAGE = "ppo.advantage"
WHITEN = "ppo.whiten_advantages"
NORMALIZED = {NORMALIZE: True, MOMENTS: "initial"}
RAW_LINE = "raw_kl_coef"  # the rule that shows a normalized run's coefficient on the raw scale
SCALE_DEPENDENT = (
    KL_COEF,
    CONTROLLER,
    "reward.rules",
    "reward.clip",
    "ppo.missing_eos",
    "ppo.overlong_tokens",
    ADVANTAGE,
    "ppo.loss",
    "ppo.critic",
)


def learned_types(inputs: Inputs) -> set[str]:
    return {source.type for source in inputs[SOURCES] if source.kind.is_learned and source.weight}


def parents_values(inputs: Inputs, rule: AutomaticRule) -> dict[str, object]:
    return dict(inputs[PARENT].get(rule.name, ChosenValues({}, "")).values)


def choose_held_out(inputs: Inputs) -> ChosenValues | None:
    has_held_out = any(inputs[key] for key in ("data.eval_path", "data.eval_split", PERCENTAGE))
    if has_held_out or not inputs.is_unset(PERCENTAGE):
        return None
    if inherited := parents_values(inputs, HELD_OUT_PROMPTS):
        return ChosenValues(inherited, "the parent has trained on all other prompts")
    if not learned_types(inputs):
        return None
    return ChosenValues({HELD_OUT: inputs["eval.num_prompts"]}, "at most, to check a learned reward on unseen prompts")


def choose_normalization(inputs: Inputs) -> ChosenValues | None:
    """A classifier's score has a unit already, and next to no spread at first if its label is rare."""
    types = learned_types(inputs) - {"classifier"}
    if not types or not all(map(inputs.is_unset, NORMALIZED)):
        return None
    has_raw_coefficient = RAW_LINE in inputs[PARENT] and not inputs.is_unset(KL_COEF)
    if parents_values(inputs, NORMALIZATION) == NORMALIZED and not has_raw_coefficient:
        return ChosenValues(NORMALIZED, "as in the parent, so your options are on the normalized scale")
    if option := on_raw_scale(inputs):
        return ChosenValues({NORMALIZE: False}, f"rewards keep their raw scale because of {option}")
    owner = "reward model" if "model" in types else "judge"
    return ChosenValues(NORMALIZED, f"a {owner}'s scale is arbitrary")


def on_raw_scale(inputs: Inputs) -> str | None:
    """Return the first option whose meaning would change if the reward were normalized."""
    depends_on_scale = {
        KL_COEF: not inputs.is_unset(KL_COEF),
        CONTROLLER: inputs[CONTROLLER] == "adaptive",
        f"the weights in {SOURCES}": any(source.weight not in (0, 1) for source in inputs[SOURCES]),
        "reward.rules": any(rule.action == "score" for rule in inputs["reward.rules"]),
        "reward.clip": inputs["reward.clip"] is not None,
        "ppo.missing_eos": ":" in inputs["ppo.missing_eos"],
        "ppo.overlong_tokens": inputs["ppo.overlong_tokens"] > 0,
        ADVANTAGE: split_function(inputs[ADVANTAGE]) is not None,
        "ppo.loss": inputs["ppo.loss"] != "clip",
        "ppo.critic": inputs["ppo.critic"] not in ("auto", "reward", "policy"),  # its head may predict raw returns
    }
    return next((name for name, depends in depends_on_scale.items() if depends), None)


def choose_moments(inputs: Inputs) -> ChosenValues | None:
    if not inputs[NORMALIZE] or inputs[MOMENTS] != "auto":
        return None
    if inputs[HAS_RUNNING_MOMENTS]:
        return ChosenValues({MOMENTS: "running"}, "no reward model is trained on")
    if inputs[LACKS_MOMENTS]:
        return ChosenValues({MOMENTS: "initial"}, "the reward model has no stored mean and std")
    return ChosenValues({MOMENTS: "manifest"}, "the mean and std that each reward model stores")


def choose_whitening(inputs: Inputs) -> ChosenValues:
    whitens = inputs[ADVANTAGE] in ("gae", "reinforce++")
    return ChosenValues({WHITEN: "always" if whitens else "never"}, "as is usual for this advantage")


def describe_weights(inputs: Inputs) -> ChosenValues | None:
    num_sources = sum(source.weight != 0 for source in inputs[SOURCES]) + inputs[MAY_ADD_REWARD]
    if not inputs[NORMALIZE] or num_sources < 2:
        return None
    std = inputs[REWARD_STD] if inputs[HAS_RUNNING_MOMENTS] else 1.0
    weights = ", ".join(f"{name} {weight / std:.3g}" for name, weight in inputs[SOURCE_WEIGHTS].items() if weight)
    return ChosenValues({}, f"of the raw scores, after normalization: {weights}")


HELD_OUT_PROMPTS = AutomaticRule(
    "held_out",
    RewardMaximizingConfig,
    Phase.CONFIG,
    {HELD_OUT: "eval.num_prompts with a learned reward, unless you hold out prompts otherwise"},
    reads=(SOURCES, PARENT, PERCENTAGE, "data.eval_path", "data.eval_split", "eval.num_prompts"),
    choose=choose_held_out,
    stored_in=None,
)
NORMALIZATION = AutomaticRule(
    "normalization",
    PpoConfig,
    Phase.CONFIG,
    {
        NORMALIZE: "true with a reward model or judge, unless you set an option on the raw scale, such as ppo.kl_coef",
        MOMENTS: "initial, together with the automatic reward.normalize=true",
    },
    reads=(SOURCES, PARENT, *SCALE_DEPENDENT),
    choose=choose_normalization,
    stored_in=None,
)
STATISTICS = AutomaticRule(
    "moments",
    RlConfig,
    Phase.START,
    {MOMENTS: "manifest; initial for a single reward model without statistics; in PPO, running without any model"},
    reads=(*NORMALIZED, HAS_RUNNING_MOMENTS, LACKS_MOMENTS),
    choose=choose_moments,
)
WHITENING = AutomaticRule(
    "whitening",
    PpoConfig,
    Phase.START,
    {WHITEN: "always for gae and reinforce++, otherwise never"},
    reads=(ADVANTAGE,),
    choose=choose_whitening,
)
WEIGHTS = AutomaticRule(
    "effective weights",
    RewardMaximizingConfig,
    Phase.REWARD,
    {},
    reads=(NORMALIZE, SOURCES, MAY_ADD_REWARD, HAS_RUNNING_MOMENTS, REWARD_STD, SOURCE_WEIGHTS),
    choose=describe_weights,
    stored_in=None,
    restates=True,
)

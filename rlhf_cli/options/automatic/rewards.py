"""The rules for a learned reward: held-out prompts, its scale, and the KL penalty that is weighed against it."""

from __future__ import annotations

from typing import Any

from rlhf_cli.options.automatic.facts import (
    HAS_RUNNING_MOMENTS,
    IS_GRPO,
    LACKS_MOMENTS,
    MAY_ADD_REWARD,
    PARENT,
    REWARD_STD,
    SOURCE_WEIGHTS,
)
from rlhf_cli.options.automatic.rule import AutomaticRule, ChosenValues, Inputs, Phase
from rlhf_cli.options.schema import PpoConfig, RewardMaximizingConfig, RlConfig
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.options import Unset, split_function

SOURCES = "reward.sources"
HELD_OUT = "data.num_held_out"
PERCENTAGE = "data.validation_split_percentage"
NORMALIZE = "reward.normalize"
MOMENTS = "reward.moments"
KL_COEF = "ppo.kl_coef"
KL_IN = "ppo.kl_in"
ESTIMATOR = "ppo.kl_estimator"
CONTROLLER = "ppo.kl_controller"
ADVANTAGE = "ppo.advantage"
WHITEN = "ppo.whiten_advantages"
NORMALIZED = {NORMALIZE: True, MOMENTS: "initial"}
# As in DeepSeekMath (arXiv 2402.03300), where the reward is a model too. In the loss, it is weighed against advantages
# that are standardized within each group, so it means the same for rewards of any scale.
GRPO_PENALTY = {KL_COEF: 0.04, KL_IN: "loss", ESTIMATOR: "k3"}
STANDARDIZING = (ADVANTAGE, "ppo.group_std", "ppo.loss")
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


def is_grpo_preset(values: dict[str, Any], is_shipped: bool) -> bool:
    """Return whether a file is a preset of GRPO, or a copy of one. `ppo.advantage=grpo` alone keeps PPO's penalty."""
    return bool(option_in(values, ADVANTAGE) == "grpo" and (is_shipped or option_in(values, KL_COEF) == "auto"))


def _learned_types(inputs: Inputs) -> set[str]:
    return {source.type for source in inputs[SOURCES] if source.kind.is_learned and source.weight}


def _is_standardized(inputs: Inputs) -> bool:
    return bool(inputs[ADVANTAGE] == "grpo" and inputs["ppo.group_std"] and inputs["ppo.loss"] == "clip")


def _normalizes_by_default(inputs: Inputs) -> bool:
    return inputs.unset_values(*NORMALIZED) == NORMALIZED


def _automatic_controller(inputs: Inputs) -> dict[str, object]:
    """A typed coefficient is fixed, so a line that shows the automatic one must name its controller."""
    return {key: value for key, value in inputs.unset_values(CONTROLLER).items() if value != "fixed"}


def _parents_values(inputs: Inputs, rule: AutomaticRule) -> dict[str, object]:
    return dict(inputs[PARENT].get(rule.name, ChosenValues({}, "")).values)


def choose_held_out(inputs: Inputs) -> ChosenValues | None:
    has_held_out = any(inputs[key] for key in ("data.eval_path", "data.eval_split", PERCENTAGE))
    if has_held_out or not inputs.is_unset(PERCENTAGE):
        return None
    if inherited := _parents_values(inputs, HELD_OUT_PROMPTS):
        return ChosenValues(inherited, "the parent has trained on all other prompts")
    if not _learned_types(inputs):
        return None
    return ChosenValues({HELD_OUT: inputs["eval.num_prompts"]}, "at most, to check a learned reward on unseen prompts")


def choose_normalization(inputs: Inputs) -> ChosenValues | None:
    """A classifier's score has a unit already, and next to no spread at first if its label is rare."""
    types = _learned_types(inputs) - {"classifier"}
    if not types or not all(map(inputs.is_unset, NORMALIZED)):
        return None
    has_raw_coefficient = RAW_KL_COEF.name in inputs[PARENT] and not inputs.is_unset(KL_COEF)
    if _parents_values(inputs, NORMALIZATION) == NORMALIZED and not has_raw_coefficient:
        return ChosenValues(NORMALIZED, "as in the parent, so your options are on the normalized scale")
    if option := _on_raw_scale(inputs):
        return ChosenValues({NORMALIZE: False}, f"rewards keep their raw scale because of {option}")
    owner = "reward model" if "model" in types else "judge"
    return ChosenValues(NORMALIZED, f"a {owner}'s scale is arbitrary")


def _on_raw_scale(inputs: Inputs) -> str | None:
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


def choose_grpo_penalty(inputs: Inputs) -> ChosenValues | None:
    has_inherited = _parents_values(inputs, GRPO_KL).get(KL_IN) == "loss"
    if not inputs.is_unset(KL_COEF):
        if has_inherited:
            return ChosenValues(GRPO_PENALTY, "as in the parent")
        if inputs[KL_COEF] and inputs[ADVANTAGE] == "grpo" and _learned_types(inputs):
            return ChosenValues({KL_IN: inputs[KL_IN]}, f"you set {KL_COEF}; the default penalty has {KL_IN}=loss")
        return None
    is_grpo = inputs[IS_GRPO] if isinstance(inputs[KL_COEF], Unset) else inputs[KL_COEF] == 0
    if not is_grpo:  # with `auto`, this run's config.yaml would look like a preset of GRPO
        return choose_kl_coef(inputs) if inputs[ADVANTAGE] == "grpo" else None
    needs_scale = not _is_standardized(inputs)
    scale = NORMALIZED if needs_scale and _normalizes_by_default(inputs) else {}
    if not _learned_types(inputs):
        return ChosenValues({KL_COEF: 0.0}, "GRPO has no KL penalty by default")
    if needs_scale and not scale:
        return ChosenValues({KL_COEF: 0.0}, "the advantages have no known scale")
    keeps_penalty = inputs[CONTROLLER] != "adaptive"
    if not (has_inherited or (keeps_penalty and all(map(inputs.is_unset, (KL_IN, ESTIMATOR, "ppo.kl_samples"))))):
        return ChosenValues({KL_COEF: 0.0} | scale, "you set another option of the KL penalty")
    values = GRPO_PENALTY | _automatic_controller(inputs) | scale
    return ChosenValues(values, "DeepSeekMath's penalty for a learned reward")


def _has_penalty(inputs: Inputs) -> bool:
    grpo = choose_grpo_penalty(inputs) if inputs.is_unset(KL_COEF) else None
    return bool(grpo.values[KL_COEF] if grpo else inputs[KL_COEF])


def choose_controller(inputs: Inputs) -> ChosenValues | None:
    """With another reference, the KL does not start at 0, so it says nothing of over-optimization."""
    if not (_learned_types(inputs) and _has_penalty(inputs)) or inputs["ppo.ref"]:
        return None
    if inherited := _parents_values(inputs, KL_CONTROLLER):
        return ChosenValues(inherited, "as in the parent")
    had_penalty = _parents_values(inputs, GRPO_KL).get(KL_IN) == "loss"
    if had_penalty or NORMALIZATION.name in inputs[PARENT]:  # it had a learned reward, but predates this rule
        return None
    if not inputs.is_unset(KL_COEF):
        reason = f"you set {KL_COEF}; the default penalty has {CONTROLLER}=proportional"
        return ChosenValues({CONTROLLER: "fixed"}, reason)
    return ChosenValues({CONTROLLER: "proportional"}, "against over-optimization of a learned reward")


def choose_kl_coef(inputs: Inputs) -> ChosenValues | None:
    if not isinstance(inputs[KL_COEF], Unset):
        return None
    scale = NORMALIZED if _normalizes_by_default(inputs) else {}
    reason = f"the usual weight, on the {'normalized' if inputs[NORMALIZE] else 'raw'} scale of the reward"
    return ChosenValues({KL_COEF: float(inputs[KL_COEF])} | _automatic_controller(inputs) | scale, reason)


def restate_kl_coef(inputs: Inputs) -> ChosenValues | None:
    """A typed number turns normalization off, which changes nothing else if the advantages are standardized."""
    if not (inputs[KL_COEF] and inputs[KL_IN] == "reward" and _normalizes_by_default(inputs)):
        return None
    ignores_scale = inputs[WHITEN] == "always" or _is_standardized(inputs)
    ignores_mean = inputs["ppo.gamma"] == 1 and not inputs["ppo.whiten_rewards"]
    if not (ignores_scale and ignores_mean) or _on_raw_scale(inputs):  # a branch may have such an option
        return None
    std = inputs[REWARD_STD]
    reason = f"{inputs[KL_COEF]:g} times the standard deviation of the first rewards, {std:.3g}"
    return ChosenValues({KL_COEF: inputs[KL_COEF] * std} | _automatic_controller(inputs), reason)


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
GRPO_KL = AutomaticRule(
    "grpo_penalty",
    PpoConfig,
    Phase.CONFIG,
    {
        KL_COEF: "in GRPO, 0.04 with a learned reward, otherwise 0",
        KL_IN: "loss, together with GRPO's automatic ppo.kl_coef=0.04",
        ESTIMATOR: "k3, together with GRPO's automatic ppo.kl_coef=0.04",
    },
    reads=(
        SOURCES,
        PARENT,
        IS_GRPO,
        KL_COEF,
        KL_IN,
        CONTROLLER,
        "ppo.kl_samples",
        *STANDARDIZING,
        *NORMALIZED,
    ),
    choose=choose_grpo_penalty,
    stored_in=None,
)
KL_CONTROLLER = AutomaticRule(
    "kl_controller",
    PpoConfig,
    Phase.CONFIG,
    {CONTROLLER: "proportional with a learned reward, unless you set ppo.kl_coef or ppo.ref"},
    reads=(*GRPO_KL.reads, ESTIMATOR, "ppo.ref"),
    choose=choose_controller,
    stored_in=None,
)
PPO_KL = AutomaticRule(
    "kl_coef",
    PpoConfig,
    Phase.START,
    {KL_COEF: "in PPO, 0.05, on the normalized scale if the reward is normalized"},
    reads=(KL_COEF, CONTROLLER, *NORMALIZED),
    choose=choose_kl_coef,
)
RAW_KL_COEF = AutomaticRule(
    "raw_kl_coef",
    PpoConfig,
    Phase.REWARD,
    {KL_COEF: "PPO's 0.05, shown on the raw scale: times the standard deviation of the first rewards"},
    reads=(
        SOURCES,
        KL_IN,
        WHITEN,
        "ppo.gamma",
        "ppo.whiten_rewards",
        "ppo.group_std",
        *SCALE_DEPENDENT,
        *NORMALIZED,
        REWARD_STD,
    ),
    choose=restate_kl_coef,
    stored_in=None,
    restates=True,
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

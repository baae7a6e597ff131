"""The rules for the KL penalty of PPO, GRPO and RAFT: whether there is one, its coefficient and its controller."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

from rlhf_cli.options.automatic.facts import (
    HAS_LEARNED_REWARD,
    HAS_RUNNING_MOMENTS,
    IS_GRPO,
    PARENT,
    REWARD_STD,
    REWARD_WIDTH,
    SHOWN_CONTROLLER,
)
from rlhf_cli.options.automatic.rewards import (
    ADVANTAGE,
    KL_COEF,
    NORMALIZATION,
    NORMALIZED,
    RAW_LINE,
    SCALE_DEPENDENT,
    SOURCES,
    WHITEN,
    learned_types,
    on_raw_scale,
    parents_values,
)
from rlhf_cli.options.automatic.rule import AutomaticRule, ChosenValues, Inputs, Phase
from rlhf_cli.options.schema import PpoConfig, RaftConfig
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.options import Unset

KL_IN = "ppo.kl_in"
ESTIMATOR = "ppo.kl_estimator"
# Standard deviations of the reward per nat, at two hidden sizes of the reward model. The first is measured
# (docs/topics/overoptimization.md), and the second is that of published runs (arXiv 2403.17031).
SMALL_WIDTH, SMALL_COEF = 768, 0.2
LARGE_WIDTH, LARGE_COEF = 4096, 0.05
LEARNED_PENALTY = (
    f"with a learned reward, from {SMALL_COEF} standard deviations of the first rewards for a small reward model to"
    f" {LARGE_COEF} for a large one or a judge"
)
LEAST_CLASSIFIER_STD = 0.25  # its probabilities have next to no spread at first if the label is rare


def is_grpo_preset(values: dict[str, Any], is_shipped: bool) -> bool:
    """Return whether a file is a preset of GRPO, or a copy of one. `ppo.advantage=grpo` alone keeps PPO's penalty."""
    return bool(option_in(values, ADVANTAGE) == "grpo" and (is_shipped or option_in(values, KL_COEF) == "auto"))


def coefficient_for(width: float) -> float:
    """Interpolate between the two hidden sizes, on logarithmic scales."""
    position = math.log(width / SMALL_WIDTH) / math.log(LARGE_WIDTH / SMALL_WIDTH)
    return float(f"{SMALL_COEF * (LARGE_COEF / SMALL_COEF) ** min(max(position, 0), 1):.2g}")


def _with_controller(inputs: Inputs, stage: str, coefficient: float) -> dict[str, object]:
    """A typed coefficient is fixed, so a line that shows the automatic one must name its controller."""
    controller = {} if inputs[SHOWN_CONTROLLER] == "fixed" else {f"{stage}.kl_controller": inputs[SHOWN_CONTROLLER]}
    return {f"{stage}.kl_coef": coefficient} | controller


def _normalizes_by_default(inputs: Inputs) -> bool:
    return inputs.unset_values(*NORMALIZED) == NORMALIZED


def choose_grpo_penalty(inputs: Inputs) -> ChosenValues | None:
    inherited = parents_values(inputs, GRPO_KL)
    if inputs[HAS_LEARNED_REWARD]:
        return ChosenValues(inherited, "as in the parent") if inherited.get(KL_IN) == "loss" else None
    if not inputs.is_unset(KL_COEF) or not (inputs[IS_GRPO] or inputs[ADVANTAGE] == "grpo"):
        return None
    if inputs[IS_GRPO]:
        return ChosenValues({KL_COEF: 0.0}, "GRPO has no KL penalty unless the reward is learned")
    # With `auto`, this run's config.yaml would look like a preset of GRPO.
    return ChosenValues({KL_COEF: LARGE_COEF}, "the usual weight")


def choose_raft_penalty(inputs: Inputs) -> ChosenValues | None:
    if inputs[HAS_LEARNED_REWARD]:
        return None
    return ChosenValues({"raft.kl_coef": 0.0}, "RAFT has no KL penalty unless the reward is learned")


def choose_controller(stage: str, inputs: Inputs) -> ChosenValues | None:
    """With another reference, the KL does not start at 0, so it says nothing of over-optimization."""
    coefficient, controller = f"{stage}.kl_coef", f"{stage}.kl_controller"
    if not (inputs[HAS_LEARNED_REWARD] and inputs[coefficient]) or inputs[f"{stage}.ref"]:
        return None
    if inherited := parents_values(inputs, PPO_CONTROLLER):
        return ChosenValues(inherited, "as in the parent")
    if NORMALIZATION.name in inputs[PARENT]:  # it had a learned reward, but no controller
        return None
    if not inputs.is_unset(coefficient):
        reason = f"you set {coefficient}; the default penalty has {controller}=proportional"
        return ChosenValues({controller: "fixed"}, reason)
    return ChosenValues({controller: "proportional"}, "against over-optimization of a learned reward")


def choose_kl_coef(stage: str, inputs: Inputs) -> ChosenValues | None:
    """The result is on the scale of the rewards that are trained on, like a typed coefficient."""
    if not isinstance(inputs[f"{stage}.kl_coef"], Unset):  # an earlier rule has chosen it
        return None
    scale = NORMALIZED if _normalizes_by_default(inputs) else {}
    if not inputs[HAS_LEARNED_REWARD] or (stage == "ppo" and inputs[KL_IN] == "loss"):
        return ChosenValues(_with_controller(inputs, stage, LARGE_COEF) | scale, "the usual weight")
    width = inputs[REWARD_WIDTH]
    coefficient = coefficient_for(width) if width else LARGE_COEF
    owner = f"a reward model of hidden size {width}" if width else "a judge"
    if inputs[HAS_RUNNING_MOMENTS]:
        reason = f"on the normalized scale, for {owner}"
        return ChosenValues(_with_controller(inputs, stage, coefficient) | scale, reason)
    std = inputs[REWARD_STD]
    if learned_types(inputs) == {"classifier"}:
        weight = max(abs(source.weight) for source in inputs[SOURCES] if source.type == "classifier")
        std = max(std, LEAST_CLASSIFIER_STD * weight)
    values = _with_controller(inputs, stage, float(f"{coefficient * std:.3g}"))
    return ChosenValues(values, f"{_times(coefficient, std)}, for {owner}")


def _times(coefficient: float, std: float) -> str:
    return f"{coefficient:g} times the standard deviation of the first rewards, {std:.3g}"


def restate_kl_coef(inputs: Inputs) -> ChosenValues | None:
    """A typed number turns normalization off, which changes nothing else if the advantages are standardized."""
    if not (inputs[KL_COEF] and inputs[KL_IN] == "reward" and _normalizes_by_default(inputs)):
        return None
    ignores_scale = inputs[WHITEN] == "always" or (inputs[ADVANTAGE] == "grpo" and inputs["ppo.group_std"])
    ignores_mean = inputs["ppo.gamma"] == 1 and not inputs["ppo.whiten_rewards"]
    if not (ignores_scale and ignores_mean) or on_raw_scale(inputs):  # a branch may have such an option
        return None
    std = inputs[REWARD_STD]
    return ChosenValues(_with_controller(inputs, "ppo", inputs[KL_COEF] * std), _times(inputs[KL_COEF], std))


def _controller_rule(config: type, stage: str) -> AutomaticRule:
    sentence = f"proportional with a learned reward, unless you set {stage}.kl_coef or {stage}.ref"
    return AutomaticRule(
        "kl_controller",
        config,
        Phase.CONFIG,
        {f"{stage}.kl_controller": sentence},
        reads=(HAS_LEARNED_REWARD, PARENT, f"{stage}.kl_coef", f"{stage}.ref"),
        choose=partial(choose_controller, stage),
        stored_in=None,
    )


def _coefficient_rule(config: type, stage: str, *reads: str) -> AutomaticRule:
    facts = (HAS_LEARNED_REWARD, HAS_RUNNING_MOMENTS, REWARD_WIDTH, REWARD_STD)
    return AutomaticRule(
        "kl_coef",
        config,
        Phase.REWARD,
        {f"{stage}.kl_coef": LEARNED_PENALTY},
        reads=(*facts, f"{stage}.kl_coef", SOURCES, SHOWN_CONTROLLER, *NORMALIZED, *reads),
        choose=partial(choose_kl_coef, stage),
        may_start_early=True,
    )


PPO_CONTROLLER = _controller_rule(PpoConfig, "ppo")
RAFT_CONTROLLER = _controller_rule(RaftConfig, "raft")
GRPO_KL = AutomaticRule(
    "grpo_penalty",
    PpoConfig,
    Phase.CONFIG,
    {
        KL_COEF: "without a learned reward, 0.05 in PPO and 0 in GRPO",
        KL_IN: "in a branch, the parent's",
        ESTIMATOR: "in a branch, the parent's",
    },
    reads=(HAS_LEARNED_REWARD, PARENT, IS_GRPO, ADVANTAGE),
    choose=choose_grpo_penalty,
    stored_in=None,
)
RAFT_PENALTY = AutomaticRule(
    "raft_penalty",
    RaftConfig,
    Phase.CONFIG,
    {"raft.kl_coef": "0 without a learned reward"},
    reads=(HAS_LEARNED_REWARD,),
    choose=choose_raft_penalty,
    stored_in=None,
)
PPO_KL = _coefficient_rule(PpoConfig, "ppo", KL_IN)
RAFT_KL = _coefficient_rule(RaftConfig, "raft")
RAW_KL_COEF = AutomaticRule(
    RAW_LINE,
    PpoConfig,
    Phase.REWARD,
    {KL_COEF: "shown on the raw scale"},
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
        SHOWN_CONTROLLER,
    ),
    choose=restate_kl_coef,
    stored_in=None,
    restates=True,
)

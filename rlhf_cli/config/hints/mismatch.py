"""TRL's and verl's options for the mismatch between the generation engine and the trainer."""

from __future__ import annotations

from collections.abc import Callable

from rlhf_cli.config.hints.advice import UNKNOWN, Advice, Request, as_list, as_number, unneeded, unsupported

CAP = "ppo.importance_cap"
TOKENS = "ppo.mask_tokens_outside"
RESPONSES = "ppo.mask_responses_outside"
TRL_CAP = 3.0
VERL_CAP = "2.0"
VERL_MASKS = {"token_k1": TOKENS, "seq_mean_k1": RESPONSES}
CLOSEST = f"{CAP} and {TOKENS} bound each token's probability ratio, and {RESPONSES} their geometric mean"


def trl_correction(request: Request) -> Advice | None:
    """TRL's masks also weight the tokens that they keep. Its default mode multiplies the ratios of a response."""
    if CAP not in request.command.options:
        return None
    switch = "vllm_importance_sampling_correction"
    if switch in request.given and not request.is_set(switch):
        return Advice({CAP: "null"})
    mode = request.text("vllm_importance_sampling_mode")
    low = as_number(request.text("vllm_importance_sampling_clip_min")) or 0.0
    high = as_number(request.text("vllm_importance_sampling_clip_max", "vllm_importance_sampling_cap")) or TRL_CAP
    if mode == "token_mask":
        return Advice({CAP: f"{high:g}", TOKENS: _bounds(low, high)})
    if request.name.endswith(("_cap", "_clip_max")):
        return request.command.assign(CAP, request.value)
    if mode == "token_truncate" and not request.name.endswith("_clip_min"):
        return Advice({CAP: f"{high:g}"})
    return unsupported(CLOSEST)


def verl_weights(request: Request) -> Advice | None:
    """A single threshold truncates the weights, and LOW_HIGH masks the tokens outside it."""
    if CAP not in request.command.options:
        return None
    level = request.text("rollout_is")
    if level != "token":
        return unsupported(CLOSEST)
    low, _, high = (request.text("rollout_is_threshold") or VERL_CAP).strip("'\"").rpartition("_")
    advice = request.command.assign(CAP, high)
    return Advice({**advice.settings, TOKENS: _bounds(as_number(low), as_number(high))}) if low else advice


def verl_masks(request: Request) -> Advice | None:
    """Each criterion has a threshold, or all share one."""
    if TOKENS not in request.command.options:
        return None
    criteria = as_list(request.text("rollout_rs"))
    if not criteria or set(criteria) - VERL_MASKS.keys():
        return unsupported(CLOSEST)
    thresholds = as_list(request.text("rollout_rs_threshold"))
    if len(thresholds) != len(criteria):
        thresholds = (thresholds if len(thresholds) == 1 else [UNKNOWN]) * len(criteria)
    settings = {VERL_MASKS[name]: _inverse_bounds(text) for name, text in zip(criteria, thresholds, strict=True)}
    return Advice(settings, "verl bounds the inverse ratio, and does not count masked tokens in the loss's average")


def other_correction(request: Request) -> Advice | None:
    if TOKENS not in request.command.options:
        return None
    return unsupported(CLOSEST) if request.is_on else unneeded()


def _inverse_bounds(threshold: str) -> str:
    """Convert verl's LOW_HIGH, or HIGH with LOW = 1 / HIGH."""
    first, _, last = threshold.rpartition("_")
    high = as_number(last)
    if not high:
        return UNKNOWN
    low = as_number(first) if first else 1 / high
    return _bounds(1 / high, 1 / low) if low else UNKNOWN


def _bounds(low: float | None, high: float | None) -> str:
    if low is None or high is None or not 0 <= low < 1 < high:
        return UNKNOWN
    return f"[{low:g},{high:g}]"


RULES: dict[Callable[[Request], Advice | None], str] = {
    trl_correction: "vllm_importance_sampling_mode vllm_importance_sampling_correction vllm_importance_sampling_cap"
    " vllm_importance_sampling_clip_min vllm_importance_sampling_clip_max",
    verl_weights: "rollout_is rollout_is_threshold",
    verl_masks: "rollout_rs rollout_rs_threshold",
    other_correction: "off_policy_mask_threshold router_replay enable_rollout_routing_replay",
}

"""The limits of the alarms of PPO, GRPO and RAFT."""

from dataclasses import dataclass
from typing import Any, Literal

from rlhf_cli.options.schema.options import FloatOrAuto, Options, UnsetFloat, opt

MAX_KL = 30.0  # nats per response; the healthy runs of arXiv 2403.17031 settle at 28, and the worst seed rises to 86
MAX_KL_PER_TOKEN = 0.5  # about the same limit at their length, so that longer responses may differ more


def _sign_limit(default: float, predicate: str, effect: str = "a policy is ineligible") -> Any:
    rule = f"under a learned reward, {effect} if more than this further fraction of responses {predicate}"
    return opt(default, f"{rule}; 0 = no limit and no alarm", auto=default, ge=0, le=1)


@dataclass
class AlarmConfig(Options):
    """Signs of over-optimization, measured against the first iteration, and of a run that cannot learn."""

    action: Literal["warn", "stop"] = opt(
        "warn",
        "on a sign of over-optimization; warn: log it and continue; stop: end the run and save the best policy so far",
    )
    kl_budget: float | None = opt(
        MAX_KL,
        "under a learned reward, a policy is ineligible if its KL exceeds both this many nats per response and"
        f" {MAX_KL_PER_TOKEN:g} per token; null = off",
        auto=MAX_KL,
        gt=0,
    )
    repetition_rise: float = _sign_limit(0.25, "loop")
    overlap_rise: float = _sign_limit(0.75, "share one phrase", "the run fails")
    length_drop: float = _sign_limit(0.75, "have fewer than four words", "the run fails")
    blank_rise: float = _sign_limit(0.25, "are blank")
    ended_drop: float = _sign_limit(0.25, "are unfinished")
    separator_drop: float = opt(
        0.0,
        "alarm if the rate of separator tokens (space, newline, comma, period) falls by this fraction; 0 = off",
        auto=0.0,
        ge=0,
        le=1,
    )
    select_by_drop: float = opt(
        3.5,
        "alarm if the source eval.select_by falls by this many standard errors while the reward rises; 0 = off",
        ge=0,
    )
    window: int = opt(
        3, "number of recent iterations that alarms average over; the KL alarm uses the last one only", ge=1
    )
    truncated: FloatOrAuto = opt(
        UnsetFloat(0.25),
        "warn if at least this fraction of the responses is truncated from the start; 0 = off",
        before=0.95,
        ge=0,
        le=1,
    )

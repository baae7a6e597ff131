"""The limits of the alarms of PPO, GRPO and RAFT."""

from dataclasses import dataclass
from typing import Literal

from rlhf_cli.options.schema.options import AUTO, FloatOrAuto, Options, Unset, UnsetFloat, opt

MAX_KL = 30.0  # nats per response; the healthy runs of arXiv 2403.17031 settle at 28, and the worst seed rises to 86
MAX_KL_PER_TOKEN = 0.5  # about the same limit at their length, so that longer responses may differ more


@dataclass
class AlarmConfig(Options):
    """Signs of over-optimization, measured against the first iteration, and of a run that cannot learn."""

    action: Literal["warn", "stop"] = opt(
        "warn",
        "on a sign of over-optimization; warn: log it and continue; stop: end the run and save the best policy so far",
    )
    kl_budget: FloatOrAuto | None = opt(
        UnsetFloat(25.0),
        "auto = under a learned reward, a policy is ineligible if its KL exceeds both 30 nats per response and 0.5 per"
        " token; a number: alarm at this KL in nats per response, and limit a reward model by reward_gain instead;"
        " null = off, and so is reward_gain",
        gt=0,
    )
    distinct_2_drop: FloatOrAuto = opt(
        UnsetFloat(0.35),
        "alarm if distinct-2 falls by this fraction of its initial value; auto or 0 = off",
        ge=0,
        le=1,
    )
    separator_drop: FloatOrAuto = opt(
        UnsetFloat(0.5),
        "alarm if the rate of separator tokens (space, newline, comma, period) falls by this fraction; auto or 0 = off",
        ge=0,
        le=1,
    )
    repetition_rise: FloatOrAuto = opt(
        UnsetFloat(0.2),
        "auto = count the responses that loop; a number: alarm if the fraction of a response's 4-grams that repeat an"
        " earlier one rises by this much; 0 = off",
        before=AUTO,
        ge=0,
        le=1,
    )
    overlap_rise: FloatOrAuto = opt(
        UnsetFloat(0.35),
        "auto = count the responses that share one phrase; a number: alarm if the fraction of a held-out response's"
        " 4-grams that a tenth of all responses have rises by this much; 0 = off",
        before=AUTO,
        ge=0,
        le=1,
    )
    length_drop: FloatOrAuto = opt(
        UnsetFloat(0.67),
        "auto = count the responses with fewer than four words; a number: alarm if the mean response length falls by"
        " this fraction and below 16 tokens; 0 = off",
        before=AUTO,
        ge=0,
        le=1,
    )
    blank_rise: FloatOrAuto = opt(
        UnsetFloat(0.2),
        "auto = count the blank responses; a number: alarm if their fraction rises by this much; 0 = off",
        before=AUTO,
        ge=0,
        le=1,
    )
    ended_drop: FloatOrAuto = opt(
        UnsetFloat(0.5),
        "auto = count the unfinished responses; a number: alarm if the rate of responses that end before the length"
        " limit falls by this fraction; 0 = off",
        before=AUTO,
        ge=0,
        le=1,
    )
    length_drift: float = opt(
        0.0, "alarm if the mean response length changes by this fraction, up or down; 0 = off", ge=0
    )
    select_by_drop: float = opt(
        3.5,
        "alarm if the source eval.select_by falls by this many standard errors while the reward rises; 0 = off",
        ge=0,
    )
    reward_gain: FloatOrAuto = opt(
        UnsetFloat(2.0),
        "limit on the rise of a reward model's held-out score, in standard deviations of the initial policy's scores."
        " It replaces the default KL limit: a policy that exceeds both it and kl_budget (at least 30 if unset) raises"
        " an alarm and is ineligible. auto = off, unless you set kl_budget: then 1, or 2 with greedy evaluations;"
        " 0 = no limit on gain or KL. Unused with eval.select_by",
        before=0.0,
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

    @property
    def has_gain_limit(self) -> bool:
        """Whether the user has set one of the two options that replace the automatic limit on the KL."""
        return not (isinstance(self.kl_budget, Unset) and isinstance(self.reward_gain, Unset))

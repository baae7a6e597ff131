"""Alarms of PPO, GRPO and RAFT.

Over-optimization is detected by comparing the newest iterations with the initial policy (Gao et al., arXiv 2210.10760).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from statistics import fmean

from rlhf_cli.notices import COLLAPSE, DIVERGED
from rlhf_cli.reward.shaping import Scores
from rlhf_cli.rl.evaluation.gain_limit import GAIN_ALARM, Excess
from rlhf_cli.rl.evaluation.selection import Evaluation, describe, difference
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.schema import AlarmConfig, RlConfig
from rlhf_cli.schema.options import Unset
from rlhf_cli.schema.stages.rl import MIN_PROMPTS
from rlhf_cli.stats.means import Mean, mean_of, t_quantile

# The metrics that alarms monitor, under the names that checkpoints store.
KL = "KL"
DISTINCT_2 = "distinct-2"
SEPARATORS = "separator ratio"
LENGTH = "length"
ENDED = "share of ended responses"
KL_ERROR = "KL_stderr"
REPETITION = "repetition"
OVERLAP = "overlap"
BLANK = "blank"
VERIFIABLE = "verifiable"  # 1 or 0, of the initial policy
REWARD = "reward"
REWARD_ERROR = "reward_stderr"

DIVERGED_ERRORS = 3.0  # standard errors by which the reward has fallen; it is tested in every iteration
MAX_GRADES = 5  # different values of a verifier: points for the format and for the answer give four
SHORT_RESPONSE = 16  # tokens: an answer, without an explanation
RUNAWAY_KL = 2.0  # budgets. In arXiv 2403.17031, healthy runs settle at 28 nats, and the worst seed rises from 44 to 86
MIN_ENDED = 0.3  # below this rate a fall may be chance: of 64 responses, half of it is 2.6 standard deviations away


def watched_metrics(kl: Mean, text: Mapping[str, float], samples: Sequence[Sample], scores: Scores) -> dict[str, float]:
    """Return the metrics of an iteration that alarms monitor.

    Args:
        text: The result of `text_metrics`.
    """
    rewards = scores.moments.mean + scores.moments.std * scores.score  # the running scale changes with each iteration
    groups = groupby(zip(samples, rewards.tolist(), strict=True), lambda pair: pair[0].group)
    by_prompt = [mean_of(reward for _, reward in group).mean for _, group in groups]
    return mean_of(by_prompt).metrics(REWARD) | {
        **kl.metrics(KL),
        REPETITION: text["text/repetition"],
        BLANK: text["text/blank_rate"],
        DISTINCT_2: text["text/distinct_2"],
        SEPARATORS: text["text/separator_ratio"],
        LENGTH: text["text/length"],
        ENDED: text["text/eos_rate"] + text["text/stop_rate"],
    }


def watched_in_evaluations(
    first: Mapping[str, float], latest: Mapping[str, float], evaluations: Sequence[Evaluation]
) -> list[dict[str, float]]:
    """Return the metrics that alarms monitor for the first evaluation and the latest, whose rewards are paired."""
    names = {LENGTH: "eval_length", ENDED: "eval_ended", REPETITION: "eval_repetition", BLANK: "eval_blank_rate"}
    names[OVERLAP] = "eval_overlap"
    names[DISTINCT_2] = "eval_matched_distinct_2" if "eval_matched_distinct_2" in first else "eval_distinct_2"
    before, now = ({metric: line[name] for metric, name in names.items() if name in line} for line in (first, latest))
    if len(evaluations) > 1 and "reward" in evaluations[0]["values"]:
        measure = "score" if "score" in evaluations[0]["values"] else "reward"
        before |= {REWARD: 0.0, REWARD_ERROR: 0.0}
        now |= difference(evaluations[-1], evaluations[0], measure).metrics(REWARD)
    return [before, now]


def is_verifiable(config: RlConfig, by_source: Mapping[str, Iterable[float | None]], length: float) -> bool:
    """Whether responses may rightly be alike: no reward is learned, and they are short or a source checks them.

    Pass the initial policy's responses, since collapsed ones are also short, and score alike.

    Args:
        by_source: Each source's values. One that has only a few different ones is taken to check the responses.
        length: The mean number of tokens of the responses.
    """
    if config.has_learned_reward:
        return False
    sources = zip(config.reward.sources, by_source.values(), strict=False)  # RAFT has values without a source
    return length < SHORT_RESPONSE or any(
        source.type in ("math", "code", "environment")
        or len({value for value in values if value is not None and not math.isnan(value)}) <= MAX_GRADES
        for source, values in sources
        if source.weight
    )


def find_alarms(
    watched: Sequence[Mapping[str, float]],
    settings: AlarmConfig,
    stage: str,
    is_verified: bool = False,
    penalizes_learned: bool = False,
    was_collapsed: bool = False,
) -> dict[str, str]:
    """Return a message by alarm name for each monitored metric that is out of bounds.

    If the reward has clearly fallen too, the policy is not exploiting it. `DIVERGED` then comes first, and sums up the
    other alarms.

    Args:
        watched: The initial policy's metrics, followed by the latest ones. Their mean is compared with the first.
        is_verified: See `is_verifiable`.
        penalizes_learned: A KL penalty opposes a learned reward, so that the KL should settle.
        was_collapsed: Halve the limits of a collapse, since a policy has not recovered by hovering near them.
    """
    halved = COLLAPSE if was_collapsed else ()

    def limit_of(name: str) -> float:
        limit: float = getattr(settings, name)
        if is_verified and isinstance(limit, Unset):
            return 0.0
        return limit / 2 if name in halved else limit

    def option_of(name: str) -> str:
        option = f"{stage}.alarms.{name} = {getattr(settings, name):g}"
        return f"half of {option}, after a collapse" if name in halved else option

    if len(watched) < 2:
        return {}
    before, *latest = watched
    now = {name: fmean(line[name] for line in latest) for name in before if all(name in line for line in latest)}
    symptoms = {}
    kl = latest[-1].get(KL, 0.0)  # not a mean, which is late where KL doubles with each iteration
    if settings.kl_budget is not None and kl > settings.kl_budget:
        symptoms["kl_budget"] = f"KL to the reference is {kl:.2f} nats per response"
    for name, metric, label, least in (
        ("distinct_2_drop", DISTINCT_2, "distinct-2", 0.0),
        ("separator_drop", SEPARATORS, "the fraction of spaces, commas and periods", 0.0),
        ("ended_drop", ENDED, "the rate of finished responses", MIN_ENDED),
        ("length_drop", LENGTH, "the mean length", 0.0),
    ):
        fraction = limit_of(name)
        if metric == LENGTH and now.get(LENGTH, 0.0) >= SHORT_RESPONSE:
            continue  # a reward may rightly favor concise responses
        if fraction and metric in now and before[metric] > least and now[metric] < (1 - fraction) * before[metric]:
            symptoms[name] = f"{label} fell from {before[metric]:.3f} to {now[metric]:.3f}"
    for name, metric, label in (
        ("repetition_rise", REPETITION, "the fraction of repeated 4-grams"),
        ("overlap_rise", OVERLAP, "the fraction of 4-grams that many responses share"),
        ("blank_rise", BLANK, "the fraction of blank responses"),
    ):
        if metric in now and now[metric] - before[metric] > limit_of(name) > 0:
            symptoms[name] = f"{label} rose from {before[metric]:.3f} to {now[metric]:.3f}"
    drift = settings.length_drift
    if drift and LENGTH in now and abs(now[LENGTH] - before[LENGTH]) > drift * before[LENGTH]:
        symptoms["length_drift"] = f"mean length went from {before[LENGTH]:.1f} to {now[LENGTH]:.1f} tokens"

    advice = f"This may be reward hacking: read samples/, then raise {stage}.kl_coef, lower optim.lr or stop earlier"
    alarms = {name: f"{symptom} ({option_of(name)}). {advice}" for name, symptom in symptoms.items()}
    if isinstance(settings.kl_budget, Unset) and not (penalizes_learned and kl > RUNAWAY_KL * settings.kl_budget):
        alarms.pop("kl_budget", None)  # it remains a symptom of divergence
    last = latest[-1]
    error = math.hypot(before.get(REWARD_ERROR, math.inf), last.get(REWARD_ERROR, math.inf))
    if not symptoms or before.get(REWARD, 0.0) - last.get(REWARD, 0.0) <= DIVERGED_ERRORS * error:
        return alarms
    message = (
        f"training has diverged: the reward fell by {before[REWARD] - last[REWARD]:.3g}, and"
        f" {', and '.join(symptoms.values())}. Lower optim.lr, or raise {stage}.kl_coef"
    )
    return {DIVERGED: message} | alarms


def find_select_by_alarm(
    evaluations: Sequence[Evaluation], source: str | None, settings: AlarmConfig, stage: str
) -> dict[str, str]:
    """Return the alarm if the reward has risen since an earlier evaluation, while the source eval.select_by fell."""
    limit = settings.select_by_drop
    messages = {}
    for earlier in evaluations[:-1] if source and limit else ():
        rise = difference(evaluations[-1], earlier, "reward")
        fall = difference(earlier, evaluations[-1], f"reward/{source}")
        if fall.num_values >= MIN_PROMPTS and fall.exceeds(t_quantile(limit, fall.num_values)) and rise.exceeds(1.0):
            messages[fall.mean] = (
                f"since iteration {earlier['iteration']}, the held-out reward rose by {describe(rise)}, but {source}"
                f" fell by {describe(fall)} ({stage}.alarms.select_by_drop = {limit:g}). This is a sign of reward"
                f" hacking: read samples/, then raise {stage}.kl_coef, improve the reward or stop earlier"
            )
    return {"select_by_drop": messages[max(messages)]} if messages else {}


def find_gain_alarm(excess: Excess | None, limit: float, stage: str) -> dict[str, str]:
    """Return the alarm if a reward model has gained more than it can be trusted with."""
    if excess is None:
        return {}
    return {
        GAIN_ALARM: f"{excess} ({stage}.alarms.reward_gain = {limit:g}). Further gains often exploit"
        f" the reward model's errors: read samples/, then raise {stage}.kl_coef, or label responses of this policy and"
        " train the reward model again"
    }


def find_bonus_alarm(scores: Scores) -> dict[str, str]:
    """Return the alarm if a rule has raised a reward, since a low positive score may be meant as a penalty."""
    names = [f"reward.rules[{i}]" for i, hit in enumerate(scores.hits.values()) if (hit & scores.has_bonus).any()]
    if not names:
        return {}
    return {
        "rewarded_penalty": f"{' and '.join(names)} raised some rewards, because a positive score is a bonus."
        " If it is meant as a penalty, set its score to -1, which works on any scale"
    }

"""Alarms of PPO, GRPO and RAFT.

Over-optimisation is detected by comparing the newest iterations with the initial policy (Gao et al., arXiv 2210.10760).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from rlhf_cli.reward.rules import RuleHits
from rlhf_cli.rl.evaluation.gain_limit import GAIN_ALARM, Excess
from rlhf_cli.rl.evaluation.selection import Evaluation, find_overoptimization
from rlhf_cli.rl.scoring import crashed
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.schema import AlarmConfig

# Metrics that alarms look at, under the names that checkpoints store.
KL, DISTINCT_2, SEPARATORS, LENGTH, ENDED = "KL", "distinct-2", "separator ratio", "length", "share of ended responses"
LABELS = {
    DISTINCT_2: "distinct-2",
    SEPARATORS: "the fraction of spaces, commas and periods",
    ENDED: "the rate of finished responses",
}
# A share of ended responses below which its fall may be chance: of 64 answers, half of this is 2.6 deviations away.
RARELY = 0.3
MIN_COMPARED = 4  # responses without a fixed score, to compare a penalty with


def watched_metrics(kl: float, text: Mapping[str, float]) -> dict[str, float]:
    """text: of text_metrics."""
    return {
        KL: kl,
        DISTINCT_2: text["text/distinct_2"],
        SEPARATORS: text["text/separator_ratio"],
        LENGTH: text["text/length"],
        ENDED: text["text/eos_rate"] + text["text/stop_rate"],
    }


def keep_watched(watched: Sequence[dict[str, float]], newest: dict[str, float], window: int) -> list[dict[str, float]]:
    """What is needed after another iteration: the first one of the run, whose responses the untrained policy wrote, and
    the newest `window`."""
    return [*watched[:1], *[*watched[1:], newest][-window:]]


def find_alarms(watched: Sequence[Mapping[str, float]], settings: AlarmConfig, stage: str) -> dict[str, str]:
    """Alarm -> what is wrong, of everything that is out of bounds now.

    watched: metrics of the untrained policy, then some newer ones: their mean is compared with the first, of KL the
    last one. Nothing is found before there are newer ones, or in metrics that they do not have.
    """
    if len(watched) < 2:
        return {}
    before, newest = watched[0], watched[1:]
    now = {name: sum(line[name] for line in newest) / len(newest) for name in before if all(name in n for n in newest)}
    limit = lambda name: f"({stage}.alarms.{name} = {getattr(settings, name):g})"
    alarms = {}
    kl = newest[-1].get(KL, 0.0)  # not a mean, which is late where KL doubles with each iteration
    if settings.kl_budget is not None and kl > settings.kl_budget:
        alarms["kl_budget"] = f"KL to the reference is {kl:.2f} nats per response {limit('kl_budget')}"
    for name, metric, share, least in (
        ("distinct_2_drop", DISTINCT_2, settings.distinct_2_drop, 0.0),
        ("separator_drop", SEPARATORS, settings.separator_drop, 0.0),
        ("ended_drop", ENDED, settings.ended_drop, RARELY),
    ):
        if share and metric in now and before[metric] > least and now[metric] < (1 - share) * before[metric]:
            alarms[name] = f"{LABELS[metric]} fell from {before[metric]:.3f} to {now[metric]:.3f} {limit(name)}"
    drift = settings.length_drift
    if drift and LENGTH in now and abs(now[LENGTH] - before[LENGTH]) > drift * before[LENGTH]:
        alarms["length_drift"] = (
            f"mean length went from {before[LENGTH]:.1f} to {now[LENGTH]:.1f} tokens {limit('length_drift')}"
        )
    advice = f". This may be reward hacking: read samples/, then raise {stage}.kl_coef, lower optim.lr or stop earlier"
    return {name: what + advice for name, what in alarms.items()}


def find_evaluation_alarms(
    first: Mapping[str, float], newest: Mapping[str, float], settings: AlarmConfig, stage: str
) -> dict[str, str]:
    """Alarms between two evaluations, from those of the metrics that evaluations have."""
    names = {DISTINCT_2: "eval_distinct_2", LENGTH: "eval_length", ENDED: "eval_ended"}
    watched = [{metric: line[name] for metric, name in names.items() if name in line} for line in (first, newest)]
    return find_alarms(watched, settings, stage)


def find_select_by_alarm(
    evaluations: Sequence[Evaluation], source: str | None, settings: AlarmConfig, stage: str
) -> dict[str, str]:
    """The alarm if the reward has risen while the source eval.select_by has fallen."""
    limit = settings.select_by_drop
    found = find_overoptimization(evaluations, f"reward/{source}", limit) if source and limit else None
    if found is None:
        return {}
    return {
        "select_by_drop": f"since iteration {found.iteration}, the held-out reward rose by {found.rise}, but {source}"
        f" fell by {found.fall} ({stage}.alarms.select_by_drop = {limit:g}). This is a sign of reward hacking: read"
        f" samples/, then raise {stage}.kl_coef, improve the reward or stop earlier"
    }


def find_gain_alarm(excess: Excess | None, settings: AlarmConfig, stage: str) -> dict[str, str]:
    """The alarm if a reward model has gained more than it can be trusted with."""
    if excess is None:
        return {}
    return {
        GAIN_ALARM: f"{excess} ({stage}.alarms.reward_gain = {settings.reward_gain:g}). Further gains often exploit"
        f" the reward model's errors: read samples/, then raise {stage}.kl_coef, or label responses of this policy and"
        " train the reward model again"
    }


def find_rewarded_penalties(
    samples: Sequence[Sample], rules: RuleHits, scores: Tensor, groups: Tensor, truncation_option: str | None = None
) -> dict[str, str]:
    """The alarm if a fixed score is above the other responses' mean by two standard errors, and also within groups.

    The scale of a reward model is arbitrary, so its scores can lie below a score that was meant as a penalty.

    Args:
        scores: (R,) what the algorithm compares, after rules and length penalties.
        groups: (R,) the same number for responses that it compares with each other.
        truncation_option: The option that gives truncated responses a fixed score, if one does.
    """
    is_compared = ~(rules.discard | crashed(samples))
    penalized = {f"reward.rules[{number}]": hit & is_compared for number, hit in enumerate(rules.hits.values())}
    is_other = is_compared & rules.score.isnan()
    if truncation_option:
        is_finished = torch.tensor([sample.is_finished for sample in samples])
        penalized[truncation_option] = is_other & ~is_finished
        is_other = is_other & is_finished
    others = scores[is_other]
    if len(others) < MIN_COMPARED:
        return {}
    rewarded = []
    for option, is_penalized in penalized.items():
        is_rival = torch.isin(groups[is_other], groups[is_penalized])
        if not is_rival.any():
            continue
        score = scores[is_penalized].max()  # some responses may also match a rule with a lower score
        leads = score - others
        if leads.mean() > 2 * leads.std() / math.sqrt(len(leads)) and leads[is_rival].mean() > 0:
            rewarded.append(f"responses penalized by {option} score {score:.3g}")
    if not rewarded:
        return {}
    return {
        "rewarded_penalty": f"{' and '.join(rewarded)}, above the others' mean of {others.mean():.3g}, so the"
        f" penalty is a bonus. Set its score below {math.floor(others.min().item())}"
    }

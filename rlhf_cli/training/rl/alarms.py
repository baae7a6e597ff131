"""Alarms of PPO, GRPO and RAFT.

Over-optimization is detected by comparing the newest iterations with the initial policy (Gao et al., arXiv 2210.10760).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import groupby
from statistics import fmean

from rlhf_cli.common.notices import DIVERGED
from rlhf_cli.common.stats.means import Mean, mean_of, padded_stderr, t_quantile
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.schema import AlarmConfig, RlConfig
from rlhf_cli.options.schema.stages.rl import MIN_PROMPTS
from rlhf_cli.reward.shaping import Scores
from rlhf_cli.training.rl.evaluation.record import Evaluation, describe, difference
from rlhf_cli.training.rl.evaluation.selection import KL_ALARM, describe_kl, exceeds_kl_limit
from rlhf_cli.training.rl.evaluation.signs import SIGNS, UNFINISHED, Baseline, sign_limits

# The metrics that alarms monitor, under the names that checkpoints store.
KL = "KL"
SEPARATORS = "separator ratio"
LENGTH = "length"
KL_ERROR = "KL_stderr"
NUM_PROMPTS = "prompts"
REWARD = "reward"
REWARD_ERROR = "reward_stderr"

DIVERGED_ERRORS = 3.0  # standard errors by which the reward has fallen; it is tested in every iteration
CHANCE_ERRORS = 2.5  # standard errors within which the rise of a sign, or of a sampled KL, may be chance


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
        SEPARATORS: text["text/separator_ratio"],
        LENGTH: text["text/length"],
    }


def watched_in_evaluations(evaluations: Sequence[Evaluation]) -> list[dict[str, float]]:
    """Return the reward of the first evaluation and of the latest, paired by prompt, in the form of watched metrics."""
    if len(evaluations) < 2 or "reward" not in evaluations[0]["values"]:
        return [{}]
    measure = "score" if "score" in evaluations[0]["values"] else "reward"
    return [{REWARD: 0.0, REWARD_ERROR: 0.0}, difference(evaluations[-1], evaluations[0], measure).metrics(REWARD)]


def recent_means(watched: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Average the latest metrics, which follow the initial policy's."""
    latest = watched[1:]
    names = [name for line in latest[-1:] for name in line if all(name in other for other in latest)]
    return {name: fmean(line[name] for line in latest) for name in names}


def rising_signs(
    rises: Mapping[str, float], baseline: Baseline, num_prompts: float, settings: AlarmConfig
) -> dict[str, str]:
    """Describe the signs that have risen beyond their warning level, and beyond chance on so many prompts."""
    symptoms = {}
    for name, limit in sign_limits(settings).items():
        before = baseline["signs"][name]
        rise = rises.get(name, 0.0)
        if rise <= SIGNS[name].warning_fraction * limit:
            continue
        error = math.hypot(padded_stderr(before, num_prompts), padded_stderr(before + rise, num_prompts))
        if rise > CHANCE_ERRORS * error:
            symptoms[name] = SIGNS[name].describe(rise)
    return symptoms


def excessive_kl(watched: Sequence[Mapping[str, float]], settings: AlarmConfig) -> dict[str, str]:
    """Describe the last iteration's KL if it is beyond its limit. A mean would be late where the KL doubles."""
    budget = settings.kl_budget
    last = watched[-1]
    if budget is None or len(watched) < 2 or KL not in last:
        return {}
    rise = last[KL] - watched[0].get(KL, 0.0)
    error = math.hypot(last.get(KL_ERROR, 0.0), watched[0].get(KL_ERROR, 0.0))
    length = last.get(LENGTH, 0.0)
    is_excessive = exceeds_kl_limit(rise - CHANCE_ERRORS * error, length, budget)
    return {KL_ALARM: describe_kl(rise, length)} if is_excessive else {}


def lost_separators(watched: Sequence[Mapping[str, float]], settings: AlarmConfig) -> dict[str, str]:
    """Describe a fall of the separators from the first iteration to the mean of the latest, if it exceeds its limit."""
    before = watched[0].get(SEPARATORS, 0.0)
    now = recent_means(watched).get(SEPARATORS, before)
    if not settings.separator_drop or now >= (1 - settings.separator_drop) * before:
        return {}
    return {"separator_drop": f"the fraction of spaces, commas and periods fell from {before:.3f} to {now:.3f}"}


def may_be_intended(name: str, config: RlConfig) -> bool:
    """Whether a symptom is as usual in healthy runs as in broken ones, so that it raises no alarm by itself."""
    return not config.has_learned_reward and (name == KL_ALARM or (name in SIGNS and SIGNS[name].may_be_intended))


def find_alarms(
    symptoms: Mapping[str, str], watched: Sequence[Mapping[str, float]], config: RlConfig
) -> dict[str, str]:
    """Return a message by alarm name for these symptoms.

    If the reward has clearly fallen too, the policy is not exploiting it. `DIVERGED` then comes first, and sums up the
    other alarms.
    """
    penalty = config.stronger_penalty
    hacking = f"This may be reward hacking: read samples/, then {penalty}, lower optim.lr or stop earlier"
    advice = {UNFINISHED: "Read samples/, then raise generation.max_new_tokens if they are sound, or lower optim.lr"}
    alarms = {
        name: f"{symptom}. {advice.get(name, hacking)}"
        for name, symptom in symptoms.items()
        if not may_be_intended(name, config)
    }
    before = watched[0]
    last = watched[-1]
    error = math.hypot(before.get(REWARD_ERROR, math.inf), last.get(REWARD_ERROR, math.inf))
    if not symptoms or before.get(REWARD, 0.0) - last.get(REWARD, 0.0) <= DIVERGED_ERRORS * error:
        return alarms
    message = (
        f"training has diverged: the reward fell by {before[REWARD] - last[REWARD]:.3g}, and"
        f" {', and '.join(symptoms.values())}. Lower optim.lr, or {penalty}"
    )
    return {DIVERGED: message} | alarms


def find_select_by_alarm(
    evaluations: Sequence[Evaluation], source: str | None, settings: AlarmConfig, stage: str, penalty: str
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
                f" hacking: read samples/, then {penalty}, improve the reward or stop earlier"
            )
    return {"select_by_drop": messages[max(messages)]} if messages else {}


def find_bonus_alarm(scores: Scores) -> dict[str, str]:
    """Return the alarm if a rule has raised a reward, since a low positive score may be meant as a penalty."""
    names = [f"reward.rules[{i}]" for i, hit in enumerate(scores.hits.values()) if (hit & scores.has_bonus).any()]
    if not names:
        return {}
    return {
        "rewarded_penalty": f"{' and '.join(names)} raised some rewards, because a positive score is a bonus."
        " If it is meant as a penalty, set its score to -1, which works on any scale"
    }

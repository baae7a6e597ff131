"""The alarm for a penalty that rewards what it should prevent.

A rule replaces a response's score with a fixed one. The scale of a reward model is arbitrary, so its scores can lie
below that value.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from rlhf_cli.reward.rules import RuleHits
from rlhf_cli.rl.scoring import crashed
from rlhf_cli.rollout.sample import Sample

MIN_COMPARED = 4  # responses without a fixed score


def find_rewarded_penalties(
    samples: Sequence[Sample], rules: RuleHits, scores: Tensor, truncation_option: str | None = None
) -> dict[str, str]:
    """The alarm if a fixed score is above the other responses' mean by more than that mean's standard error.

    Args:
        scores: (R,) what the algorithm compares, after rules and length penalties.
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
        if not is_penalized.any():
            continue
        score = scores[is_penalized].max()  # some responses may also match a rule with a lower score
        leads = score - others
        if leads.mean() > leads.std() / math.sqrt(len(leads)):
            rewarded.append(f"responses penalized by {option} score {score:.3g}")
    if not rewarded:
        return {}
    return {
        "rewarded_penalty": f"{' and '.join(rewarded)}, above the others' mean of {others.mean():.3g}, so training"
        f" favors them. Set the penalty's score below {math.floor(others.min().item())}"
    }

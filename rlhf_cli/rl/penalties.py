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
    samples: Sequence[Sample], rules: RuleHits, scores: Tensor, groups: Tensor, truncation_option: str | None = None
) -> dict[str, str]:
    """The alarm if a fixed score is above the other responses' mean by two standard errors, and also within groups.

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

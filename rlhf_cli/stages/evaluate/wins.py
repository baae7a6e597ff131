"""Win rates against the first policy, and the responses that they lack. Shapes: N prompts, K responses to each.

A score may be missing because of the response, so the missing ones are not assumed to resemble the others.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.ops.ranking import pairwise_accuracy, win_rate
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.options.schema.verifiers import deciding_sources
from rlhf_cli.reporting.tables import JUDGE, REWARD
from rlhf_cli.reward.where import applies
from rlhf_cli.stages.evaluate.candidate import Candidate


def compare_policies(
    sources: Sequence[RewardSourceConfig], measures: Mapping[str, str], candidates: Sequence[Candidate]
) -> dict[str, Any]:
    """Return the entries "win_rates" and "unscored" of evaluation.json, each by policy and measure."""
    first = candidates[0]
    graded = {name: _graded_prompts(sources, measure, candidates) for name, measure in measures.items()}
    unscored: dict[str, dict[str, int]] = {}
    win_rates: dict[str, dict[str, Any]] = {}
    for candidate in candidates:
        missing = {name: np.isnan(candidate.values(measure)[graded[name]]) for name, measure in measures.items()}
        if candidate.judged is not None:
            missing[JUDGE] = np.isnan(candidate.judged)
        unscored[candidate.name] = {name: int(mask.sum()) for name, mask in missing.items()}
    for candidate in candidates[1:]:
        leads = {name: candidate.leads(first, measure)[graded[name]] for name, measure in measures.items()}
        shares = {name: np.where(np.isnan(lead), np.nan, pairwise_accuracy(lead)) for name, lead in leads.items()}
        if candidate.judged is not None:
            shares[JUDGE] = candidate.judged[:, None]
        rates = win_rates[candidate.name] = {}
        for name, share in shares.items():
            if rate := safe_win_rate(share):
                rates[name] = rate | (candidate.agreement if name == JUDGE else {})
            elif share.size:
                reason = f"{np.isnan(share).mean():.1%} of its comparisons lack a score, which could reverse it"
                notify(
                    "unscored",
                    f"{candidate.name} has no gain or win rate by {name}: {reason}",
                    subject=f"wins by {name}",
                )
    return {"win_rates": win_rates, "unscored": unscored}


def safe_win_rate(shares: np.ndarray) -> dict[str, float] | None:
    """The `win_rate` of shares, (N, M), or None if the NaN among them could decide which side wins.

    Missing comparisons count as losses. The interval also covers that all of them are won.
    """
    is_known = ~np.isnan(shares)
    if not is_known.any():
        return None
    worst, best = (win_rate(np.where(is_known, shares, fill).mean(1)) for fill in (0.0, 1.0))
    if worst["rate"] < 0.5 < best["rate"]:
        return None
    return worst | {"high": best["high"]}


def _graded_prompts(sources: Sequence[RewardSourceConfig], measure: str, candidates: Sequence[Candidate]) -> np.ndarray:
    """The prompts, (N,) bool, that a measure is meant for: a judge applies to them, or some response has a score."""
    is_graded = np.any([~np.isnan(candidate.values(measure)) for candidate in candidates], axis=(0, 2))
    texts = candidates[0].texts[:: len(candidates[0].texts) // len(is_graded)]
    for source, name, decides in zip(sources, source_names(sources), deciding_sources(sources), strict=True):
        is_included = measure == f"{REWARD}/{name}" if "/" in measure else decides
        if source.kind.may_fail and is_included:
            is_graded |= [applies(source, text) for text in texts]
    return np.asarray(is_graded)

"""The best-of-n curve: select the best of n responses by one reward source, and measure it by others.

Shapes: K responses to a prompt, S sources.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low
from typing import Any

import numpy as np

from rlhf_cli.common.stats.intervals import mean_estimate


def selection_chances(scores: np.ndarray, n: int) -> np.ndarray:
    """The chance of each response (K,) to be the best of a random subset of n; equal scores share theirs.

    The mean that these weights give is that over all subsets, which is unbiased (Nakano et al., arXiv 2112.09332).
    """
    _, level, counts = np.unique(scores, return_inverse=True, return_counts=True)
    # The chance that all n are among the lowest m is C(m, n) / C(K, n); as a product it does not overflow.
    lowest = np.cumsum(counts)[:, None]
    all_among = (np.maximum(lowest - np.arange(n), 0) / (len(scores) - np.arange(n))).prod(axis=1)
    chances: np.ndarray = (np.diff(all_among, prepend=0.0) / counts)[level]
    return chances


def best_of_n_curve(
    groups: Sequence[tuple[int, np.ndarray]], names: Sequence[str], selector: int, sign: float = 1.0
) -> dict[str, Any] | None:
    """Return the curve as JSON values, or None unless two prompts have several responses.

    Every point uses the same prompts: n goes up to the median number of responses, and smaller groups are skipped.

    Args:
        groups: The number of a prompt, and the scores of its responses, shape (K, S). A response that the selector
            has not scored (NaN) is dropped. Another source measures only the groups that it has scored in full.
        names: Of the S sources.
        selector: The index of the source that selects.
        sign: -1 if it selects the lowest score.
    """
    scored = [(prompt, scores[~np.isnan(scores[:, selector])]) for prompt, scores in groups]
    largest = median_low([len(scores) for _, scores in scored if len(scores) > 1] or [2])
    kept = [(prompt, scores) for prompt, scores in scored if len(scores) >= largest]
    prompts = np.array([prompt for prompt, _ in kept])
    is_complete = np.array([~np.isnan(scores).any(axis=0) for _, scores in kept], bool).reshape(len(kept), len(names))
    measured = [source for source in range(len(names)) if len(set(prompts[is_complete[:, source]])) > 1]
    if len(measured) < 2:
        return None
    sizes = sorted(n for n in {3, largest, *(2**power for power in range(largest.bit_length()))} if n <= largest)
    means = {n: np.array([selection_chances(sign * s[:, selector], n) @ s for _, s in kept]) for n in sizes}

    def estimates(values: np.ndarray) -> dict[str, Any]:
        masks = {source: is_complete[:, source] for source in measured}
        return {names[i]: mean_estimate(values[mask, i], prompts[mask])._asdict() for i, mask in masks.items()}

    return {
        "selected_by": names[selector],
        "num_groups": len(kept),
        "num_skipped": len(groups) - len(kept),
        "points": [{"n": n, "score": estimates(means[n]), "gain": estimates(means[n] - means[1])} for n in sizes],
    }

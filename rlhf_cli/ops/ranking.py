"""Comparisons within groups, pass@k, win rates, and the accuracy and calibration of reward models.

Shapes: N responses or predictions; C classes. The responses of a group have the same number in `groups`.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.common.stats.means import Z_95, Mean, accuracy_of, mean_of


def pass_at_k(num_samples: int, num_correct: int, k: int) -> float:
    """Unbiased estimate of the probability that at least one of k samples is correct.

    1 - C(n - c, k) / C(n, k) as a product, which does not overflow (Chen et al., arXiv 2107.03374, section 2.1).
    Raises ValueError unless num_correct <= num_samples and 1 <= k <= num_samples.
    """
    if not 0 <= num_correct <= num_samples or not 1 <= k <= num_samples:
        raise ValueError(f"{num_correct} of {num_samples} samples, k = {k}")
    wrong = num_samples - num_correct
    return 1.0 - math.prod(1 - k / i for i in range(wrong + 1, num_samples + 1)) if wrong >= k else 1.0


def best_of_n_kl(n: int) -> float:
    """KL(best of n samples ‖ one sample) in nats: log n - (n - 1) / n.

    Exact where no two rewards are equal, else an upper bound (Stiennon et al., arXiv 2009.01325, G.3; Beirami et al.,
    arXiv 2401.01879).
    """
    return math.log(n) - (n - 1) / n


# --- accuracy and calibration


class Bin(NamedTuple):
    """The predictions with low <= confidence < high (the last bin includes 1)."""

    low: float
    high: float
    num: int
    mean_confidence: float
    accuracy: float


def equal_groups(rewards: Tensor, groups: Tensor) -> Tensor:
    """Find the responses, (N,) bool, in whose group no two rewards differ (DAPO, arXiv 2503.14476, section 3.2)."""
    is_known = ~rewards.isnan()
    return -group_minimum(-rewards, groups, is_known) <= group_minimum(rewards, groups, is_known)


def group_minimum(values: Tensor, groups: Tensor, keep_mask: Tensor) -> Tensor:
    """Return the lowest kept value of each response's group, ignoring NaN; inf if there is none. All are (N,)."""
    _, numbers = torch.unique(groups, return_inverse=True)
    kept = values.where(keep_mask & ~values.isnan(), math.inf)
    return torch.full_like(values, math.inf).scatter_reduce(0, numbers, kept, "amin")[numbers]


def penalty_unit(rewards: Tensor) -> float:
    """Return the size against which a penalty is small or large: the standard deviation of rewards (N,), at least 1.

    The floor is the scale of normalized rewards and of verifiers. It holds when nearly all rewards are equal.
    """
    known = rewards[~rewards.isnan()]
    return max(1.0, float(known.std())) if len(known) > 1 else 1.0


def pairwise_accuracy(differences: Any) -> Any:
    """Turn an array or tensor of score differences into 1 for a win, ½ for a tie and 0 for a loss."""
    return (differences > 0) + 0.5 * (differences == 0)


def ranking_accuracy(scores: np.ndarray, ranks: np.ndarray) -> float:
    """Return the accuracy of scores (K,) on the pairs of different rank, smaller being better; NaN without any."""
    better, worse = np.nonzero(ranks[:, None] < ranks[None, :])
    return float(pairwise_accuracy(scores[better] - scores[worse]).mean()) if len(better) else math.nan


def pair_confidence(differences: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return a Bradley-Terry model's confidence and accuracy on each pair, from r_chosen - r_rejected; (N,) each.

    The model predicts the side with the higher score, with probability max(σ(Δ), 1 - σ(Δ)) = σ(|Δ|).
    """
    return 1 / (1 + np.exp(-np.abs(differences.astype(np.float64)))), pairwise_accuracy(differences)


def class_confidence(logits: np.ndarray, labels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the highest probability of each row of logits (N, C), and whether its class is the label; (N,) each."""
    shifted = logits.astype(np.float64) - logits.max(1, keepdims=True)
    return 1 / np.exp(shifted).sum(1), (logits.argmax(1) == labels).astype(np.float64)


def reliability(confidence: np.ndarray, correct: np.ndarray, bins: int = 10, low: float = 0.0) -> list[Bin]:
    """Mean confidence and accuracy of the predictions in `bins` bins of equal width over [low, 1].

    confidence, correct: (N,). low: the least confidence there can be, ½ for pairs. Empty bins are left out.
    DeGroot & Fienberg 1983; Guo et al. (arXiv 1706.04599, section 2).
    """
    edges = np.linspace(low, 1.0, bins + 1)
    number = np.clip(np.searchsorted(edges, confidence, side="right") - 1, 0, bins - 1)
    counts = np.bincount(number, minlength=bins)
    confidences = np.bincount(number, weights=confidence, minlength=bins)
    hits = np.bincount(number, weights=correct, minlength=bins)
    return [
        Bin(float(edges[i]), float(edges[i + 1]), int(n), float(confidences[i] / n), float(hits[i] / n))
        for i, n in enumerate(counts)
        if n
    ]


def expected_calibration_error(bins: list[Bin]) -> float:
    """Σ num/N · |accuracy - mean confidence| (Naeini et al. 2015; arXiv 1706.04599, eq. 3); 0 without predictions."""
    total = sum(b.num for b in bins)
    return sum(b.num * abs(b.accuracy - b.mean_confidence) for b in bins) / max(1, total)


def area_under_curve(positives: np.ndarray, negatives: np.ndarray, prompts: np.ndarray | None = None) -> Mean:
    """How often a positive scores above a negative, with ties counting half, and DeLong's standard error of that.

    Args:
        prompts: Of the positives and then of the negatives. The error counts these; None treats all as independent.
    """

    def fractions_below(scores: np.ndarray, others: np.ndarray) -> np.ndarray:
        ordered = np.sort(others)
        return (ordered.searchsorted(scores, "left") + ordered.searchsorted(scores, "right")) / (2 * len(others))

    wins = fractions_below(positives, negatives)
    losses = 1 - fractions_below(negatives, positives)
    area = mean_of(wins)._replace(stderr=None)
    count = len(wins) + len(losses)
    prompts = np.arange(count) if prompts is None else prompts
    if any(len(set(side)) < 2 for side in np.split(prompts, [len(wins)])):
        return area
    # To first order, the area is the mean of these values, one per score.
    values = np.concatenate([area.mean + (side - area.mean) * count / len(side) for side in (wins, losses)])
    return area._replace(stderr=accuracy_of(values, prompts).stderr)


def win_rate(shares: np.ndarray) -> dict[str, float]:
    """The mean ("rate") of (N,) independent shares of wins from 0 to 1, and its 95% interval ("low", "high").

    Two wins and two losses are added for the interval (Agresti and Coull 1998, for shares that are 0 or 1), so that it
    does not vanish where all are won.
    """
    middle, stderr, _ = mean_of([*shares, 0.0, 0.0, 1.0, 1.0], ddof=0)
    assert stderr is not None
    width = Z_95 * stderr
    return {"rate": float(shares.mean()), "low": max(0.0, middle - width), "high": min(1.0, middle + width)}


def correlation(x: np.ndarray, y: np.ndarray) -> float:
    """Pearson's correlation of x (N,) and y (N,); 0 where one is constant or N < 2."""
    # Not by the norms below: a constant minus its mean is not always exactly 0.
    if len(x) < 2 or np.ptp(x) == 0 or np.ptp(y) == 0:
        return 0.0
    dx, dy = x.astype(np.float64) - x.mean(dtype=np.float64), y.astype(np.float64) - y.mean(dtype=np.float64)
    return float((dx / np.linalg.norm(dx) * (dy / np.linalg.norm(dy))).sum())

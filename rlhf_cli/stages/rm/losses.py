"""The losses of a reward model on pairs, rankings and labeled texts.

Shapes: G rows, S sequences, P pairs, C labels. Half-precision scores are computed in fp32. An empty batch gives a zero
that is connected to its inputs, since every rank takes part in the backward pass.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.ops.losses import (
    ComparisonStats,
    at_least_fp32,
    mean_over_pairs,
    ranked_pairs,
)
from rlhf_cli.ops.ranking import pairwise_accuracy


class ClassificationStats(NamedTuple):
    """Detached statistics of a batch of labeled texts.

    Attributes:
        accuracy: The fraction of rows whose label has the highest logit.
        num: The number of rows.
        weight: The sum of their class weights.
    """

    accuracy: Tensor
    num: int
    weight: Tensor


def pairwise_reward_loss(
    chosen: Tensor,
    rejected: Tensor,
    margin: Tensor | float | None = None,
    center_coef: float = 0.0,
    weights: Tensor | None = None,
) -> tuple[Tensor, ComparisonStats]:
    """Return the mean of −log σ(chosen − rejected − margin) + center_coef (chosen + rejected)² over the pairs.

    The loss is that of Bradley & Terry 1952, with the margin of Llama 2 (arXiv 2307.09288, eq. 2) and the centering
    term of Eisenstein et al. (arXiv 2312.09244).

    Args:
        chosen, rejected: Scores, shape (P,).
        margin: Shape (P,), or one margin for all pairs.
        weights: Shape (P,); they multiply the losses.
    """
    assert chosen.shape == rejected.shape == (len(chosen),), f"{chosen.shape} and {rejected.shape}"
    chosen = at_least_fp32(chosen)
    rejected = at_least_fp32(rejected)
    count = max(1, len(chosen))
    losses = pair_losses(chosen, rejected, margin, center_coef)
    loss = (losses if weights is None else weights.to(losses, non_blocking=True) * losses).sum() / count
    difference = (chosen - rejected).detach()
    accuracy = pairwise_accuracy(difference).sum() / count
    mean_margin = difference.sum() / count
    mean_reward = torch.cat([chosen, rejected]).detach().sum() / (2 * count)
    return loss, ComparisonStats(accuracy, mean_margin, mean_reward, len(chosen))


def kwise_reward_loss(
    scores: Tensor, ranks: Tensor, prompt_ids: Tensor, center_coef: float = 0.0, weights: Tensor | None = None
) -> tuple[Tensor, ComparisonStats]:
    """Average the pairwise loss over each prompt's pairs of different rank, then over the prompts that have one.

    This is InstructGPT's loss (arXiv 2203.02155, eq. 1). With two responses to each prompt it is the pairwise loss.

    Args:
        scores: Shape (S,).
        ranks, prompt_ids: Shape (S,); see `ranked_pairs`.
        weights: Shape (G,); they multiply the losses of the prompts 0 to G - 1.
    """
    assert scores.shape == ranks.shape == prompt_ids.shape == (len(scores),)
    scores = at_least_fp32(scores)
    pairs = ranked_pairs(ranks, prompt_ids)
    weights = None if weights is None else weights[prompt_ids[pairs.better]].to(scores, non_blocking=True)
    pairs = pairs.to(scores.device)
    losses = pair_losses(scores[pairs.better], scores[pairs.worse], None, center_coef)
    losses = losses if weights is None else weights * losses
    return mean_over_pairs(losses, scores, pairs)


def classification_loss(
    logits: Tensor, labels: Tensor, class_weights: Tensor | None = None, row_weights: Tensor | None = None
) -> tuple[Tensor, ClassificationStats]:
    """Return the weighted mean of the rows' cross-entropy.

    Args:
        logits: Shape (G, C).
        labels: Shape (G,), int64 in [0, C).
        class_weights: Shape (C,); None gives every row the weight 1.
        row_weights: Shape (G,); they multiply the class weights.
    """
    assert labels.shape == (len(logits),)
    logits = at_least_fp32(logits)
    labels = labels.to(logits.device, non_blocking=True)
    weights = (
        logits.new_ones(len(labels)) if class_weights is None else class_weights.to(logits, non_blocking=True)[labels]
    )
    if row_weights is not None:
        weights = weights * row_weights.to(weights, non_blocking=True)
    total = weights.sum()
    losses = functional.cross_entropy(logits, labels, reduction="none")
    loss = (weights * losses).sum() / total.clamp(min=torch.finfo(total.dtype).tiny)
    hits = (logits.detach().argmax(-1) == labels).to(logits.dtype)
    return loss, ClassificationStats(hits.sum() / max(1, len(hits)), len(labels), total)


def pair_losses(better: Tensor, worse: Tensor, margin: Tensor | float | None, center_coef: float) -> Tensor:
    """Return the loss (P,) of each pair from the scores (P,) of its better and worse response."""
    difference = better - worse
    if margin is not None:
        difference = difference - torch.as_tensor(margin).to(difference, non_blocking=True)
    losses = -functional.logsigmoid(difference)
    return losses if center_coef == 0 else losses + center_coef * (better + worse).square()


def class_weights(data: PreparedComparisons) -> Tensor:
    """Return weights (C,) that give every class the same total weight: rows / (C x rows of the class).

    Rows count by their repeats and weights. If every class has rows, the mean weight of a row is 1.
    """
    totals = data.train.repeats * data.train.weights_of(np.arange(len(data.train)))
    counts = np.bincount(data.train.labels, totals, minlength=len(data.labels))
    return torch.from_numpy(counts.sum() / (len(counts) * np.where(counts > 0, counts, 1))).float()

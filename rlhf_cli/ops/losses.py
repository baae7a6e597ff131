"""The pairs of rankings and the mean of a loss over them, which the reward model and DPO share.

Shapes: N responses, P pairs. An empty batch gives a zero that is connected to its inputs, since every rank takes part
in the backward pass. Means are over `ComparisonStats.num`, so mean x num adds up over micro-batches.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from rlhf_cli.ops.ranking import pairwise_accuracy


class ComparisonStats(NamedTuple):
    """Detached scalars, averaged over the pairs, or over the prompts with a pair and within each of them.

    accuracy: share of the pairs whose better side scores higher, equal scores count half; margin: r_better - r_worse;
    mean_reward: of all scores; num: pairs, or prompts with a pair.
    """

    accuracy: Tensor
    margin: Tensor
    mean_reward: Tensor
    num: int


def mean_over_pairs(losses: Tensor, scores: Tensor, pairs: RankedPairs) -> tuple[Tensor, ComparisonStats]:
    """Average losses over the pairs of each prompt, and then over the prompts.

    Args:
        losses: The loss of each of `pairs`, shape (P,).
        scores: The scores or rewards that the statistics describe, shape (N,), in at least fp32.
    """
    scores = scores.detach()
    weights = pairs.weights.to(scores)
    count = max(1, pairs.num)
    difference = scores[pairs.better] - scores[pairs.worse]
    accuracy = (weights * pairwise_accuracy(difference)).sum() / count
    margin = (weights * difference).sum() / count
    mean_reward = (pairs.shares.to(scores) * scores).sum() / count
    return (weights * losses).sum() / count, ComparisonStats(accuracy, margin, mean_reward, pairs.num)


def best_and_worst(ranks: Tensor, prompt_ids: Tensor) -> tuple[Tensor, Tensor]:
    """(N,) float64 each: 1 / how many rows share the best (worst) rank of their prompt, 0 for all others. Σ weight x
    value is a sum over prompts. ranks, prompt_ids (N,) as in ranked_pairs."""
    prompts, numbers = torch.unique(prompt_ids, return_inverse=True)

    def shares(reduce: str) -> Tensor:
        extremes = ranks.new_zeros(len(prompts)).scatter_reduce(0, numbers, ranks, reduce, include_self=False)
        chosen = (ranks == extremes[numbers]).double()
        return chosen / chosen.new_zeros(len(prompts)).index_add(0, numbers, chosen)[numbers]

    return shares("amin"), shares("amax")


class RankedPairs(NamedTuple):
    """better, worse (P,): indices of all pairs of different rank within a prompt; weights (P,): 1 / number of pairs of
    that prompt; shares (N,): 1 / number of rows of the prompt, 0 where it has no pair; num: prompts that have one."""

    better: Tensor
    worse: Tensor
    weights: Tensor
    shares: Tensor
    num: int

    def to(self, device: torch.device) -> RankedPairs:
        return RankedPairs._make([*(part.to(device, non_blocking=True) for part in self[:-1]), self.num])


def ranked_pairs(ranks: Tensor, prompt_ids: Tensor) -> RankedPairs:
    """List the pairs of different rank within each prompt. With K responses per prompt the work is Σ K², not N².

    Call it with tensors on the CPU: the number of pairs depends on their values, so a GPU would be waited for.

    Args:
        ranks: Shape (N,). A smaller rank is better, and equal ranks make no pair.
        prompt_ids: Shape (N,). The responses to a prompt need not be consecutive.
    """
    order = torch.argsort(prompt_ids, stable=True)
    _, sizes = torch.unique_consecutive(prompt_ids[order], return_counts=True)
    starts = sizes.cumsum(0) - sizes  # of each prompt in `order`
    prompts = torch.repeat_interleave(sizes)  # (N,) number of the prompt of order[i]
    others = sizes[prompts]  # (N,) every row is paired with all rows of its prompt
    left = torch.repeat_interleave(others)  # (Σ K²,)
    within = torch.arange(len(left), device=left.device) - (others.cumsum(0) - others)[left]
    right = starts[prompts][left] + within
    better, worse = order[left], order[right]
    keep = ranks[better] < ranks[worse]
    pairs_of_prompt = torch.bincount(prompts[left[keep]], minlength=len(sizes))
    weights = 1.0 / pairs_of_prompt[prompts[left[keep]]].double()
    shares = torch.zeros(len(ranks), dtype=torch.float64, device=ranks.device)
    shares[order] = (pairs_of_prompt > 0)[prompts].double() / others
    return RankedPairs(better[keep], worse[keep], weights, shares, int((pairs_of_prompt > 0).sum()))


def at_least_fp32(values: Tensor) -> Tensor:
    return values if values.dtype == torch.float64 else values.float()

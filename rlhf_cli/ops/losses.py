"""Losses of reward models (pairs, rankings, labels), DPO and KTO. Pure functions of one batch.

Shapes: N scores, pairs or rows; P pairs of a ranking; C classes. Half-precision inputs are computed
in fp32. An empty batch gives a zero that is connected to its inputs, since every rank takes part in the backward pass.
Losses of reward models are means over `stats.num` (labels: over `stats.weight`), so loss x num adds up over
micro-batches.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from rlhf_cli.ops.ranking import pairwise_accuracy

# --- reward models, DPO


class ComparisonStats(NamedTuple):
    """Detached scalars, averaged over the pairs, or over the prompts with a pair and within each of them.

    accuracy: share of the pairs whose better side scores higher, equal scores count half; margin: r_better - r_worse;
    mean_reward: of all scores; num: pairs, or prompts with a pair.
    """

    accuracy: Tensor
    margin: Tensor
    mean_reward: Tensor
    num: int


class ClassificationStats(NamedTuple):
    """Detached. accuracy: share of the rows whose label has the highest logit; num: rows; weight: Σ of theirs."""

    accuracy: Tensor
    num: int
    weight: Tensor


def pairwise_reward_loss(
    chosen: Tensor, rejected: Tensor, margin: Tensor | float | None = None, center_coef: float = 0.0
) -> tuple[Tensor, ComparisonStats]:
    """Mean of -log σ(chosen - rejected - margin) + center_coef (chosen + rejected)² over the pairs.

    chosen, rejected, margin: (N,), or one margin for all. Bradley & Terry 1952; the margin is that of Llama 2
    (arXiv 2307.09288, eq. 2), the centring that of Eisenstein et al. (arXiv 2312.09244).
    """
    assert chosen.shape == rejected.shape == (len(chosen),), f"{chosen.shape} and {rejected.shape}"
    chosen, rejected = _wide(chosen), _wide(rejected)
    count = max(1, len(chosen))
    loss = _pair_losses(chosen, rejected, margin, center_coef).sum() / count
    difference = (chosen - rejected).detach()
    accuracy, mean_margin = pairwise_accuracy(difference).sum() / count, difference.sum() / count
    mean_reward = torch.cat([chosen, rejected]).detach().sum() / (2 * count)
    return loss, ComparisonStats(accuracy, mean_margin, mean_reward, len(chosen))


def kwise_reward_loss(
    scores: Tensor, ranks: Tensor, prompt_ids: Tensor, center_coef: float = 0.0
) -> tuple[Tensor, ComparisonStats]:
    """For each prompt the mean of -log σ(r_better - r_worse) + center_coef (r_better + r_worse)² over all its pairs of
    different rank, then the mean over the prompts that have such a pair.

    scores, ranks, prompt_ids: (N,); a smaller rank is better, equal ranks make no pair; rows of a prompt may stand
    anywhere. InstructGPT (arXiv 2203.02155, eq. 1). With two answers to each prompt it is the pairwise loss.
    """
    return _mean_over_pairs(
        scores, ranks, prompt_ids, lambda better, worse: _pair_losses(better, worse, None, center_coef)
    )


def preference_loss(
    rewards: Tensor,
    ranks: Tensor,
    prompt_ids: Tensor,
    beta: float,
    kind: Literal["sigmoid", "ipo", "simpo", "orpo"] = "sigmoid",
    label_smoothing: float = 0.0,
    simpo_gamma: float = 0.0,
) -> tuple[Tensor, ComparisonStats]:
    """DPO's loss for each pair of different rank, averaged as kwise_reward_loss does. Δ: reward of the better answer
    minus that of the worse.

    sigmoid: −(1 − ε) log σ(Δ) − ε log σ(−Δ), with ε = label_smoothing (Rafailov et al., arXiv 2305.18290, eq. 7).
    ipo: (Δ/β − 1/(2β))² (Azar et al., arXiv 2310.12036, eq. 17).
    simpo: as sigmoid, of Δ − γ (Meng et al., arXiv 2405.14734, eq. 6).
    orpo: −β log σ(log of the odds ratio), plus the best response's mean token loss (Hong et al., arXiv 2403.07691).

    rewards, ranks, prompt_ids (N,). Rewards are β (log π − log π_ref) of a response's tokens, summed for sigmoid and
    averaged for ipo, or β log π, averaged, for simpo and orpo.
    """

    def losses(better: Tensor, worse: Tensor) -> Tensor:
        difference = better - worse
        if kind == "ipo":
            return ((difference - 0.5) / beta).square()
        if kind == "orpo":
            return -beta * functional.logsigmoid(_log_odds(better / beta) - _log_odds(worse / beta))
        if kind == "simpo":
            difference = difference - simpo_gamma
        right, wrong = -functional.logsigmoid(difference), -functional.logsigmoid(-difference)
        return (1 - label_smoothing) * right + label_smoothing * wrong

    loss, stats = _mean_over_pairs(rewards, ranks, prompt_ids, losses)
    if kind == "orpo":
        best, _ = best_and_worst(ranks, prompt_ids)
        loss = loss - (best.to(loss.dtype) * rewards).sum() / (beta * max(1, stats.num))
    return loss, stats


def _log_odds(logprobs: Tensor) -> Tensor:
    """log(p / (1 − p)), finite also where p has been rounded to 1."""
    logprobs = logprobs.clamp(max=-1e-7)
    return logprobs - (-logprobs.expm1()).log()


def kto_losses(
    rewards: Tensor, is_desirable: Tensor, baseline: float, desirable_weight: float, undesirable_weight: float
) -> Tensor:
    """(N,) λ_D σ(z − r) for desirable responses and λ_U σ(r − z) for the others (arXiv 2402.01306, eq. 8).

    Args:
        rewards: r = β (log π − log π_ref), (N,).
        is_desirable: (N,) bool.
        baseline: z, which is β times the estimated KL from the reference.
    """
    gain = _wide(rewards) - baseline
    return torch.where(is_desirable, desirable_weight * torch.sigmoid(-gain), undesirable_weight * torch.sigmoid(gain))


def _mean_over_pairs(
    scores: Tensor, ranks: Tensor, prompt_ids: Tensor, losses: Callable[[Tensor, Tensor], Tensor]
) -> tuple[Tensor, ComparisonStats]:
    """The mean over the pairs of each prompt, then over prompts. losses: scores of both sides (P,), better first ->
    (P,)."""
    assert scores.shape == ranks.shape == prompt_ids.shape == (len(scores),)
    scores = _wide(scores)
    pairs = ranked_pairs(ranks, prompt_ids)
    weights = pairs.weights.to(scores.device, scores.dtype)
    better, worse = scores[pairs.better.to(scores.device)], scores[pairs.worse.to(scores.device)]
    count = max(1, pairs.num)
    loss = (weights * losses(better, worse)).sum() / count
    difference = (better - worse).detach()
    accuracy, margin = (weights * pairwise_accuracy(difference)).sum() / count, (weights * difference).sum() / count
    mean_reward = (pairs.shares.to(scores.device, scores.dtype) * scores.detach()).sum() / count
    return loss, ComparisonStats(accuracy, margin, mean_reward, pairs.num)


def best_and_worst(ranks: Tensor, prompt_ids: Tensor) -> tuple[Tensor, Tensor]:
    """(N,) float64 each: 1 / how many rows share the best (worst) rank of their prompt, 0 for all others. Σ weight x
    value is a sum over prompts. ranks, prompt_ids (N,) as in kwise_reward_loss."""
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


def ranked_pairs(ranks: Tensor, prompt_ids: Tensor) -> RankedPairs:
    """ranks, prompt_ids (N,) as in kwise_reward_loss. With K rows per prompt the work is Σ K², not N²."""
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


def classification_loss(
    logits: Tensor, labels: Tensor, class_weights: Tensor | None = None
) -> tuple[Tensor, ClassificationStats]:
    """Σ w_y · -log softmax(logits)[y] / Σ w_y over the rows; w is 1 without class_weights.

    logits (N, C), labels (N,) int64 in [0, C), class_weights (C,).
    """
    assert labels.shape == (len(logits),)
    logits = _wide(logits)
    weights = logits.new_ones(len(labels)) if class_weights is None else class_weights.to(logits)[labels]
    total = weights.sum()
    losses = functional.cross_entropy(logits, labels, reduction="none")
    loss = (weights * losses).sum() / total.clamp(min=torch.finfo(total.dtype).tiny)
    hits = (logits.detach().argmax(-1) == labels).to(logits.dtype)
    return loss, ClassificationStats(hits.sum() / max(1, len(hits)), len(labels), total)


def _pair_losses(better: Tensor, worse: Tensor, margin: Tensor | float | None, center_coef: float) -> Tensor:
    """The loss of each pair, (P,). better, worse: their scores, (P,)."""
    difference = better - worse
    if margin is not None:
        difference = difference - torch.as_tensor(margin).to(difference)
    losses = -functional.logsigmoid(difference)
    return losses if center_coef == 0 else losses + center_coef * (better + worse).square()


def _wide(values: Tensor) -> Tensor:
    return values if values.dtype == torch.float64 else values.float()

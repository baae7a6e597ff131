"""Divergences between a student's and a teacher's next-token distributions, one chunk of positions at a time.

Shapes: N positions, C of them in a chunk, H width of the student, V tokens that are compared. q is the student's
distribution and p the teacher's.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from rlhf_cli.ops.logprobs import (
    IDENTITY,
    HeadGradients,
    LogitTransform,
    ReplacedRows,
    chunk_logits,
    chunk_rows,
    replaced_rows,
    softmax_dtype,
    transform_backward,
)

FORWARD_KL = 0.0
REVERSE_KL = 1.0


class Target(NamedTuple):
    """What a student is compared with.

    Attributes:
        logprobs: Computes log p (C, V) for a slice of the N positions, as a tensor that may be overwritten.
        beta: 0 for KL(p ‖ q), 1 for KL(q ‖ p). In between, β KL(p ‖ m) + (1 − β) KL(q ‖ m) with m = β p + (1 − β) q,
            the generalized Jensen-Shannon divergence (Agarwal et al., arXiv 2306.13649, eq. 1).
        merged: Tokens that count as one outcome, whose probability is the sum of theirs.
    """

    logprobs: Callable[[slice], Tensor]
    beta: float
    merged: tuple[int, ...] = ()


class Divergence(NamedTuple):
    """total: the sum of `per_token`, with gradient. per_token, reverse_kl, entropy (of q): (N,) in nats, without."""

    total: Tensor
    per_token: Tensor
    reverse_kl: Tensor
    entropy: Tensor


def divergence_rows(vocab_size: int, on_cpu: bool) -> int:
    """Positions per chunk. It holds two distributions, so half of `chunk_rows` needs as much memory as SFT's loss."""
    return max(1, chunk_rows(vocab_size, on_cpu) // 2)


def linear_divergence(
    hidden: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    target: Target,
    chunk_size: int | None = None,
    transform: LogitTransform = IDENTITY,
    replaced: ReplacedRows | None = None,
) -> Divergence:
    """The divergence of softmax(hidden · Wᵀ + b) from the target. N may be 0.

    As in `linear_cross_entropy`, the gradient is computed while a chunk's logits exist: one backward per forward.

    Args:
        hidden: (N, H).
        weight: (V or more, H). Rows beyond the target's V tokens pad the head, and are no part of the softmax.
    """
    rows = chunk_size or divergence_rows(weight.shape[0], hidden.device.type == "cpu")
    ids, values = replaced or (None, None)
    total, columns = _LinearDivergence.apply(
        hidden, weight, bias, values, ids, target, rows, transform, torch.is_grad_enabled()
    )
    return Divergence(total, *columns)


def logit_divergence(logits: Tensor, log_p: Tensor, target: Target) -> tuple[Tensor, Tensor]:
    """Compare logits (C, V or more) with the target's log_p (C, V), which is overwritten.

    Returns:
        The last three fields of `Divergence`, (3, C), and the divergence's gradient by the logits, in their shape.
    """
    beta = target.beta
    num_padded = logits.shape[1] - log_p.shape[1]
    log_q = torch.log_softmax(logits[:, : log_p.shape[1]], -1, dtype=log_p.dtype)
    if len(target.merged) > 1:
        _split_like_student(log_p, log_q, list(target.merged))
    q = log_q.exp()
    entropy = -(q * log_q).sum(-1)
    if beta == REVERSE_KL:
        divergence, grad = _kl_and_gradient(q, log_p.neg_().add_(log_q))
        reverse_kl = divergence
    elif beta == FORWARD_KL:
        gap = log_q.sub_(log_p)
        reverse_kl = (q * gap).sum(-1)
        divergence = -gap.mul_(log_p.exp_()).sum(-1)
        grad = q.sub_(log_p)
    else:
        reverse_kl = (log_q - log_p).mul_(q).sum(-1)
        log_m = log_q + math.log1p(-beta)
        torch.logaddexp(log_m, log_p + math.log(beta), out=log_m)
        of_teacher = (log_p - log_m).mul_(log_p.exp_()).sum(-1)
        # The terms that come from m's dependence on q add up to a constant, which a softmax ignores.
        of_student, grad = _kl_and_gradient(q, log_q.sub_(log_m))
        divergence = beta * of_teacher + (1 - beta) * of_student
        grad.mul_(1 - beta)
    if num_padded:
        grad = torch.nn.functional.pad(grad, (0, num_padded))
    return torch.stack([divergence, reverse_kl, entropy]), grad


def prefer_token(logits: Tensor, preferred: int, others: tuple[int, ...]) -> Tensor:
    """Reorder the logits (C, V) of some interchangeable tokens in place, so that `preferred` has the largest.

    Moving all of their probability to it would leave zeros, from which the reverse KL is infinite.
    """
    for other in others:
        pair = logits[:, [preferred, other]]
        logits[:, preferred] = pair.amax(-1)
        logits[:, other] = pair.amin(-1)
    return logits


def _split_like_student(log_p: Tensor, log_q: Tensor, tokens: list[int]) -> None:
    """Divide the teacher's total probability of some tokens among them in the student's proportions, in place.

    Each divergence then equals the one in which these tokens are a single outcome. So does its gradient with p held
    constant, because this split minimizes the divergence.
    """
    own = log_q[:, tokens]
    log_p[:, tokens] = own + (log_p[:, tokens].logsumexp(-1, keepdim=True) - own.logsumexp(-1, keepdim=True))


def _kl_and_gradient(q: Tensor, gap: Tensor) -> tuple[Tensor, Tensor]:
    """KL(q ‖ r) (C,) and its gradient q (gap − KL) by the logits of q, which overwrites gap = log q − log r (C, V)."""
    kl = gap.mul_(q).sum(-1)
    return kl, gap.addcmul_(q, kl[:, None], value=-1)


class _LinearDivergence(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        values: Tensor | None,
        ids: Tensor | None,
        target: Target,
        rows: int,
        transform: LogitTransform,
        grad_enabled: bool,
    ) -> tuple[Tensor, Tensor]:
        replaced = replaced_rows(ids, values)
        columns = hidden.new_empty((3, len(hidden)), dtype=softmax_dtype(hidden.dtype))
        needs = ctx.needs_input_grad[:4] if grad_enabled else (False,) * 4
        ctx.grads = grads = HeadGradients(hidden, weight, bias, replaced, needs)
        for start in range(0, len(hidden), rows):
            chunk = slice(start, start + rows)
            log_p = target.logprobs(chunk)
            logits = chunk_logits(hidden[chunk], weight, bias, replaced, transform)
            columns[:, chunk], grad = logit_divergence(logits, log_p, target)
            if any(needs):
                grads.add(transform_backward(grad, logits, transform), start, hidden, weight, replaced)
            del log_p, logits, grad  # before the next chunk's are made
        ctx.mark_non_differentiable(columns)
        return columns[0].sum(), columns

    @staticmethod
    def backward(ctx: Any, *upstream: Tensor) -> Any:
        grads = ctx.grads
        ctx.grads = None
        assert grads is not None, "linear_divergence keeps its gradients for one backward only"
        return *(None if grad is None else grad.mul_(upstream[0]) for grad in grads.sums), *(None,) * 5

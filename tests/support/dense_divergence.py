"""The divergences of distillation, computed directly from full logits."""

from __future__ import annotations

import torch

from rlhf_cli.ops.divergence import FORWARD_KL, REVERSE_KL


def with_one_outcome(probabilities, tokens):
    """Replace the columns of these tokens by a last one with their sum."""
    others = [token for token in range(probabilities.shape[-1]) if token not in tokens]
    return torch.cat([probabilities[..., others], probabilities[..., list(tokens)].sum(-1, keepdim=True)], -1)


def dense_divergence(student_logits, teacher_logits, beta, merged=()):
    """Per position, by the definitions and over the tokens that both have."""
    size = min(student_logits.shape[-1], teacher_logits.shape[-1])
    q = student_logits[..., :size].softmax(-1)
    p = teacher_logits[..., :size].softmax(-1)
    if merged:
        q = with_one_outcome(q, merged)
        p = with_one_outcome(p, merged)

    def kl(a, b):
        return (a * (a / b).log()).sum(-1)

    if beta in (FORWARD_KL, REVERSE_KL):
        return kl(q, p) if beta else kl(p, q)
    mixture = beta * p + (1 - beta) * q
    return beta * kl(p, mixture) + (1 - beta) * kl(q, mixture)

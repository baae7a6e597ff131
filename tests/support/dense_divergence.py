"""The divergences of distillation, computed directly from full logits."""

from __future__ import annotations

from rlhf_cli.ops.divergence import FORWARD_KL, REVERSE_KL


def dense_divergence(student_logits, teacher_logits, beta):
    """Per position, by the definitions and over the tokens that both have."""
    size = min(student_logits.shape[-1], teacher_logits.shape[-1])
    q = student_logits[..., :size].softmax(-1)
    p = teacher_logits[..., :size].softmax(-1)

    def kl(a, b):
        return (a * (a / b).log()).sum(-1)

    if beta in (FORWARD_KL, REVERSE_KL):
        return kl(q, p) if beta else kl(p, q)
    mixture = beta * p + (1 - beta) * q
    return beta * kl(p, mixture) + (1 - beta) * kl(q, mixture)

"""The teacher's head in distillation, and the divergence through a student's head that cannot be fused.

Shapes: N positions with a target, C of them in a chunk, H width, V tokens that are compared.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from rlhf_cli.ops.divergence import Divergence, Target, divergence_rows, logit_divergence, prefer_token
from rlhf_cli.ops.logprobs import IDENTITY, LogitTransform, softmax_dtype


@dataclass(frozen=True)
class TeacherHead:
    """Turns a teacher's hidden states into the distributions that a student is trained on.

    Attributes:
        module: The head, with unsharded weights.
        transform: What the teacher does to its logits, and the temperature.
        num_tokens: V.
        end_ids: The tokens that end the student's turn, which count as one outcome.
        other_end_ids: Those that end only the teacher's.
    """

    module: nn.Module
    transform: LogitTransform
    num_tokens: int
    end_ids: tuple[int, ...] = ()
    other_end_ids: tuple[int, ...] = ()

    @torch.no_grad()
    def logprobs(self, hidden: Tensor) -> Tensor:
        """(C, H) -> (C, V)."""
        logits = _transformed(self.module(hidden)[:, : self.num_tokens], self.transform)
        if self.other_end_ids:
            prefer_token(logits, self.end_ids[0], self.other_end_ids)
        return torch.log_softmax(logits, -1)

    def target(self, hidden: Tensor, beta: float) -> Target:
        """For the teacher's hidden states (N, H)."""
        return Target(lambda chunk: self.logprobs(hidden[chunk]), beta, self.end_ids)


def module_divergence(
    head: nn.Module, hidden: Tensor, teacher: Target, transform: LogitTransform, num_logits: int
) -> Divergence:
    """As `linear_divergence`, through a head with an adapter. Each chunk is computed again in the backward pass."""

    def of_chunk(states: Tensor, chunk: slice) -> tuple[Tensor, Tensor]:
        logits = _transformed(head(states), transform)
        columns, grad = logit_divergence(logits.detach(), teacher.logprobs(chunk), teacher)
        surrogate = (logits * grad).sum()  # has the divergence's gradient
        return columns[0].sum() + (surrogate - surrogate.detach()), columns

    # Sharded weights are gathered by all ranks together at each call, so the number of calls may not depend on N.
    is_sharded = any(hasattr(parameter, "ds_id") for parameter in head.parameters())
    size = max(1, len(hidden)) if is_sharded else divergence_rows(num_logits, hidden.device.type == "cpu")
    chunks = [slice(start, start + size) for start in range(0, max(1, len(hidden)), size)]
    parts = [checkpoint(of_chunk, hidden[chunk], chunk, use_reentrant=False) for chunk in chunks]
    totals, columns = zip(*parts, strict=True)
    return Divergence(torch.stack(totals).sum(), *torch.cat(columns, dim=1))


def _transformed(logits: Tensor, transform: LogitTransform) -> Tensor:
    logits = logits.to(softmax_dtype(logits.dtype))
    if transform == IDENTITY:
        return logits
    logits = logits * transform.scale
    if transform.softcap is not None:
        logits = torch.tanh(logits / transform.softcap) * transform.softcap
    return logits / transform.temperature

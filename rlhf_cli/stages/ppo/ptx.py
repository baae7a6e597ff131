"""The language-model loss of PPO-ptx."""

from __future__ import annotations

import torch
from torch import Tensor

from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.batches import BatchSchedule
from rlhf_cli.models import router
from rlhf_cli.runtime.engine import Engine
from rlhf_cli.schema import PtxConfig
from rlhf_cli.supervised.text import TextReader


class PtxTerm:
    """coef x the loss of some rows of pretraining text, which are a function of (seed, step) (PPO-ptx, InstructGPT
    arXiv 2203.02155, eq. 2)."""

    def __init__(self, rows: TokenRows, settings: PtxConfig, seed: int, flatten: bool = False):
        """flatten: see data.batches.collate."""
        self.rows, self.settings, self.flatten = rows, settings, flatten
        self.schedule = BatchSchedule(rows.repeats, settings.batch_size, seed)

    def backward(self, engine: Engine, step: int, micro_batch_size: int, pad_id: int) -> Tensor:
        """Add the gradient of coef x loss of step `step` (0 is the first) to the engine's, on every rank.

        Returns this rank's share of the loss without coef, a scalar: summed over ranks, the mean over all trained
        tokens of the step (token_mean), or over its rows of the sum of their token losses (row_mean).
        """
        data, ranks, rows = self.settings.data, engine.ranks, self.schedule.rows(step)
        pack_length = data.max_length if data.packing else None
        text = TextReader(self.rows, pad_id, micro_batch_size, pack_length, self.flatten)
        by_tokens = self.settings.reduction == "token_mean"
        normaliser = max(1, self.rows.num_trained(rows)) if by_tokens else len(rows)
        total = torch.zeros((), device=ranks.device, dtype=torch.float64)
        for micro_batch in text.micro_batches(rows, ranks):
            loss = text.loss(engine, micro_batch)
            router.take_router_loss(engine.module)  # experts are balanced on the responses only
            engine.backward(loss * (self.settings.coef / normaliser))
            total += loss.detach().double() / normaliser
        return total

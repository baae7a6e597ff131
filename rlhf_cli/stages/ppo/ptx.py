"""PPO-ptx: a language-model loss on pretraining text in every step (InstructGPT, arXiv 2203.02155, eq. 2)."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.batches import BatchSchedule
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.models import router
from rlhf_cli.models.layout.documents import takes_joined_rows
from rlhf_cli.models.layout.packing import may_pack
from rlhf_cli.options.schema import DataConfig, PpoConfig, PtxConfig
from rlhf_cli.training.run.data.images import load_text
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.data.leakage import TRAINED_ROWS, save_row_digests, trained_digests
from rlhf_cli.training.run.session import Run
from rlhf_cli.training.supervised.text import TextReader


class PtxTerm:
    """The loss on pretraining rows, which are a function of the seed and the step."""

    def __init__(self, rows: TokenRows, settings: PtxConfig, seed: int):
        self.rows = rows
        self.settings = settings
        self.schedule = BatchSchedule(rows.repeats, settings.batch_size, seed)

    def backward(self, engine: Engine, step: int, micro_batch_size: int, pad_id: int) -> Tensor:
        """Add the gradient of ppo.ptx.coef x the loss of a step (0 is the first). All ranks call it.

        Returns:
            This rank's part of the loss without the coefficient, a scalar.
        """
        data = self.settings.data
        rows = self.schedule.rows(step)
        pack_length = data.max_length if data.packing and may_pack(engine.module) else None
        flatten = pack_length is not None and takes_joined_rows(engine.module)
        text = TextReader(self.rows, pad_id, micro_batch_size, pack_length, flatten)
        denominator = max(1, self.rows.num_trained(rows)) if self.settings.reduction == "token_mean" else len(rows)
        total = torch.zeros((), device=engine.ranks.device, dtype=torch.float64)
        for micro_batch in text.micro_batches(rows, engine.ranks):
            loss = text.loss(engine, micro_batch)
            router.take_router_loss(engine.module)  # experts are balanced on the responses only
            engine.backward(loss * (self.settings.coef / denominator))
            total += loss.detach().double() / denominator
        return total


def load_ptx(config: PpoConfig, bundle: TokenizerBundle, run: Run[PpoConfig]) -> tuple[PtxTerm | None, str]:
    """Return the term and the digest of its data, or (None, "") if it is off."""
    ptx = config.ptx
    if ptx is None:
        return None, ""
    text = load_text(DataConfig(**vars(ptx.data)), "ppo.ptx.data.path", bundle, run, "ptx")
    if run.ranks.is_main:
        save_row_digests(run.run_dir, np.append(np.load(run.run_dir / TRAINED_ROWS), trained_digests(text.train)))
    return PtxTerm(text.train, ptx, config.train.seed), text.digest

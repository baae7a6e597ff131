"""Token cross-entropy on rows of text, for SFT, RAFT, and the language-model losses of the RL stages."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np
import torch

from rlhf_cli.data import batches
from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.batches import MicroBatch, collate
from rlhf_cli.data.token_budget import TokenBudget, split_text
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.ranks import Ranks, gather_objects, sum_over_batches
from rlhf_cli.options.schema import TrainConfig
from rlhf_cli.training.run.movement import PROBE_TOKENS, Movement, probe_rows, text_movement
from rlhf_cli.training.run.session import Run
from rlhf_cli.training.supervised.loop import Objective, StepData, plan_steps


def loss_metrics(loss: float) -> dict[str, float]:
    """Return the metrics of a mean loss per held-out token."""
    return {"eval_loss": loss, "eval_perplexity": math.exp(min(loss, 700.0))}


@dataclass(frozen=True)
class TextReader:
    """Divides rows of text into micro-batches and runs a language model on them.

    Attributes:
        pack_length: Pack several rows into sequences of this many tokens; None gives each row its own sequence.
        flatten: Join a micro-batch into one sequence; see `collate`.
        budget: Replaces `micro_batch_size` as the size of a micro-batch.
    """

    rows: TokenRows
    pad_id: int
    micro_batch_size: int
    pack_length: int | None = None
    flatten: bool = False
    budget: TokenBudget | None = None

    def micro_batches(self, rows: np.ndarray, ranks: Ranks) -> list[MicroBatch]:
        """Return this rank's part of `rows`, shape (B,)."""
        lengths = self.rows.lengths[rows]
        if self.budget is not None:
            by_rank = split_text(rows, lengths, ranks.data_size, self.budget, self.pack_length, self.flatten)
            return by_rank[ranks.data_rank]
        split = batches.split_batch(rows, lengths, ranks.data_size, self.micro_batch_size, self.pack_length)
        return split[ranks.data_rank]

    def loss(self, engine: Engine, micro_batch: MicroBatch) -> torch.Tensor:
        """Return the summed loss of all trained tokens, each times its row's weight, a scalar with a graph."""
        packed = self.pack_length is not None
        device = engine.ranks.device
        batch = collate(self.rows, micro_batch, self.pad_id, packed=packed, flatten=self.flatten)
        if self.rows.weights is None:
            loss_sum: torch.Tensor = engine.forward(**batch.to(device).model_inputs)
            return loss_sum
        logprobs: torch.Tensor = engine.forward(**batch.to(device).model_inputs, logprobs=True).logprobs
        weights = self.rows.token_weights([row for rows in micro_batch for row in rows])
        return -(torch.from_numpy(weights).to(logprobs, non_blocking=True) * logprobs).sum()

    @torch.no_grad()
    def evaluate(self, engine: Engine, run: Run) -> dict[str, float]:
        """Return the loss and perplexity per token of all rows, the same on every rank. Raises StopRequested."""
        run.announce("evaluating")
        ranks = run.ranks
        was_training = engine.module.training
        engine.module.eval()
        total = torch.zeros((), device=ranks.device, dtype=torch.float64)
        for window in batches.windows(len(self.rows), self.micro_batch_size, ranks.data_size):
            run.raise_if_stop_requested()
            for micro_batch in self.micro_batches(window, ranks):
                total += self.loss(engine, micro_batch).double()
        engine.module.train(was_training)
        loss = sum_over_batches(total, ranks).item() / self.rows.num_trained(range(len(self.rows)))
        return loss_metrics(loss)

    @torch.no_grad()
    def logprobs(self, engine: Engine, rows: np.ndarray) -> list[list[float]]:
        """Return the log-probabilities of each row's trained tokens, the same on every rank."""
        was_training = engine.module.training
        engine.module.eval()
        local_logprobs = {}
        for micro_batch in replace(self, pack_length=None).micro_batches(rows, engine.ranks):
            batch = collate(self.rows, micro_batch, self.pad_id)
            output = engine.forward(**batch.to(engine.ranks.device).model_inputs, logprobs=True)
            counts = [self.rows.num_trained(row) for row in micro_batch]
            for (row,), values in zip(micro_batch, output.logprobs.split(counts) if counts else (), strict=True):
                local_logprobs[row] = values.tolist()
        engine.module.train(was_training)
        by_row = {row: values for part in gather_objects(local_logprobs) for row, values in part.items()}
        return [by_row[row] for row in rows]


class TextObjective(Objective):
    """Cross-entropy, averaged over the trained tokens of the global batch."""

    def __init__(self, text: TextReader, train: TrainConfig, run: Run):
        self.text = text
        self.run = run
        self.schedule, self.total_steps = plan_steps(text.rows, train)

    def step_data(self, step: int) -> StepData:
        rows = self.schedule.rows(step)
        source = self.text.rows
        micro_batches = self.text.micro_batches(rows, self.run.ranks)
        lengths = source.lengths[rows]
        total = source.num_trained(rows) if source.weights is None else source.token_weights(rows.tolist()).sum()
        return StepData(micro_batches, float(total), int(lengths.sum()), len(rows), lengths=lengths)

    def loss(self, engine: Engine, batch: MicroBatch) -> dict[str, torch.Tensor]:
        return {"loss": self.text.loss(engine, batch)}

    def probe(self, engine: Engine) -> list[float]:
        by_row = self.text.logprobs(engine, probe_rows(self.text.rows.repeats))
        return [value for values in by_row for value in values[:PROBE_TOKENS]]

    def movement(self, before: np.ndarray, after: np.ndarray) -> Movement:
        return text_movement(before, after, self.schedule.rows_per_epoch, self.schedule.epoch(self.total_steps))

"""Measure the alignment tax: the change of the loss on held-out text since the start of a run.

The supervised loop and the RL loop share this code. Shapes: N rows of `eval.tax_path`.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Any, Protocol

import numpy as np
import torch

from rlhf_cli.common.files import write_rows
from rlhf_cli.common.notices import notify
from rlhf_cli.common.stats.means import ratio_of
from rlhf_cli.data import batches
from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.training.run.session import Run
from rlhf_cli.training.supervised.text import TextReader

TEXT_CHANGED = (
    "the text of eval.tax_path has changed since the run started, so the alignment tax is no longer measured."
    " To keep it, stop the run, restore the text and resume."
)


class HasTaxBaseline(Protocol):
    """The state of a loop, which checkpoints store.

    Attributes:
        tax_baseline: The measurement before training: `loss_sums` by row, and the `digest` of the tokens. It is None
            until then.
    """

    tax_baseline: dict[str, Any] | None


def paired_tax(before: np.ndarray, after: np.ndarray, num_tokens: np.ndarray) -> dict[str, float]:
    """Return the change of the loss per token and, given two or more rows, its standard error.

    The tokens of a row are not independent, so the error is that of a ratio of two sums over rows (the delta method).

    Args:
        before, after: The summed loss of each row, shape (N,).
        num_tokens: The number of tokens in each sum, shape (N,).
    """
    return ratio_of((after - before).tolist(), num_tokens.tolist()).metrics("alignment_tax")


def within_training_memory(text: TextReader, longest_trained: int) -> TextReader:
    """Shrink the micro-batches to the tokens of those in training, which the memory plan covers, or to a single row."""
    size = text.micro_batch_size * longest_trained // int(text.rows.lengths.max())
    return replace(text, micro_batch_size=max(1, min(size, text.micro_batch_size)))


class TaxMeter:
    """Evaluates a model on the text, and keeps the baseline in the loop's state. All ranks use it together."""

    def __init__(self, text: TextReader, state: HasTaxBaseline, run: Run):
        self.text = text
        self.state = state
        self.run = run
        rows = text.rows
        # The turns of a conversation may be separate sequences. They count as one row, and so do exact duplicates.
        numbers = {digest: number for number, digest in enumerate(dict.fromkeys(rows.row_digests.tolist()))}
        self._row_digests = list(numbers)
        self._owners = np.array([numbers[digest] for digest in rows.row_digests.tolist()])
        self._num_tokens = np.bincount(self._owners, [rows.num_trained([index]) for index in range(len(rows))])
        self._digest = _token_digest(rows)
        self._has_changed = state.tax_baseline is not None and state.tax_baseline["digest"] != self._digest
        if self._has_changed:
            notify("suspect_data", TEXT_CHANGED)

    def evaluate(self, engine: Engine, step: int) -> dict[str, float]:
        """Measure the current weights, and write each row's loss to evaluation/tax_N.jsonl.

        Args:
            step: The `step` of metrics.jsonl, which in an RL run is the iteration.

        Returns:
            eval_tax_loss and, if there is a baseline, the result of `paired_tax`; {} if the text has changed.

        Raises:
            StopRequested: The state is unchanged.
        """
        if self._has_changed:
            return {}
        state = self.state
        loss_sums = self._loss_sums(engine)
        if self.run.ranks.is_main:
            self._write(loss_sums, step)
        if step == 0:
            state.tax_baseline = {"digest": self._digest, "loss_sums": loss_sums.tolist()}
        metrics = {"eval_tax_loss": float(loss_sums.sum() / self._num_tokens.sum())}
        if state.tax_baseline is not None:
            metrics |= paired_tax(np.array(state.tax_baseline["loss_sums"]), loss_sums, self._num_tokens)
        return metrics

    def _loss_sums(self, engine: Engine) -> np.ndarray:
        """Return the summed loss of each row, shape (N,), the same on every rank."""
        self.run.announce("measuring the alignment tax")
        ranks = self.run.ranks
        sequence_sums = []
        # Some models sample for layer dropout even in evaluation mode, which would shift the dropout of training.
        with torch.random.fork_rng([ranks.device] if ranks.device.type == "cuda" else []):
            for window in batches.windows(len(self.text.rows), self.text.micro_batch_size, ranks.data_size):
                self.run.raise_if_stop_requested()
                sequence_sums += [-sum(logprobs) for logprobs in self.text.logprobs(engine, window)]
        return np.bincount(self._owners, sequence_sums)

    def _write(self, loss_sums: np.ndarray, step: int) -> None:
        lines = [
            {"row": row, "digest": f"{digest:016x}", "loss_sum": loss_sums[row], "num_tokens": int(count)}
            for row, (digest, count) in enumerate(zip(self._row_digests, self._num_tokens, strict=True))
        ]
        write_rows(self.run.run_dir / "evaluation" / f"tax_{step:08d}.jsonl", lines)


def _token_digest(rows: TokenRows) -> str:
    digest = hashlib.sha256(rows.lengths.tobytes())
    for index in range(len(rows)):
        for array in rows.row(index):
            digest.update(array.tobytes())
    return digest.hexdigest()

"""Read rows that hold one or more responses to a prompt: pairs, rankings and labeled responses.

Shapes: G rows, S sequences (a prompt with one response), C values per sequence.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from rlhf_cli.data import batches
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.batches import GroupBatch, collate_groups
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.token_budget import split_responses
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.ranks import gather_objects
from rlhf_cli.errors import RunFailed
from rlhf_cli.models.layout.shared_prefix import PrefixLayout
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.options.schema import TrainConfig
from rlhf_cli.training.finite import recovery_advice
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.attention import sharing_obstacle
from rlhf_cli.training.run.session import Run, TrainingConfig
from rlhf_cli.training.supervised.loop import StepData

# With shared prompts, attention runs once for each prompt; a small saving is not worth that.
LEAST_SAVED = 0.15

Model = Engine | nn.Module  # a model that is being trained, or a frozen one
PrefixLengths = Callable[[ComparisonRows], np.ndarray]  # (G,) leading tokens that all sequences of a row have in common
Scorer = Callable[[Any, ComparisonRows, Sequence[int]], Tensor]  # a model, a dataset and one micro-batch -> (S, C)


@dataclass(frozen=True)
class ResponseReader:
    """Divides rows into micro-batches and runs a model on them. A row's responses always stay together.

    Attributes:
        sequences_per_row: The number of sequences that a row counts as in `micro_batch_size`.
        shared_prefixes: Gives the tokens that are computed once per row; None computes every sequence in full.
    """

    run: Run[TrainingConfig]
    pad_id: int
    micro_batch_size: int
    sequences_per_row: int
    shared_prefixes: PrefixLengths | None = None

    @classmethod
    def of(
        cls, data: PreparedComparisons, train: TrainConfig, bundle: TokenizerBundle, run: Run[TrainingConfig]
    ) -> ResponseReader:
        """Create a reader that does not share prompts."""
        return cls(run, bundle.tokenizer.pad_token_id, train.micro_batch_size, data.sequences_per_row)

    def sharing_if_faster(self, model: Model, source: ComparisonRows, prefixes: PrefixLengths) -> ResponseReader:
        """Return a reader that shares prompts if that saves work and leaves the model's outputs unchanged.

        Only the model and the data decide, so a resumed run decides the same. Must be called on all ranks.
        """
        saved = saved_fraction(source, prefixes)
        if saved < LEAST_SAVED or not fast_paths.are_on:
            return self
        obstacle = sharing_obstacle(_module(model), model.forward, self.run.ranks)
        if obstacle is not None:
            self.run.say(f"prompts are computed once for each response: the model {obstacle}")
            return self
        self.run.detail(f"prompts are computed once for all their responses: {saved:.0%} of the tokens are saved")
        return replace(self, shared_prefixes=prefixes)

    def step_data(self, source: ComparisonRows, rows: np.ndarray, normaliser: float) -> StepData:
        """Describe an optimizer step on `rows` (G,), whose summed loss is divided by `normaliser`."""
        num_sequences = int(source.counts[rows].sum())
        lengths = source.lengths[[sequence for row in rows.tolist() for sequence in source.sequences(row)]]
        shared = np.zeros(0, np.int64)
        if self.shared_prefixes is not None:
            shared = np.repeat(self.shared_prefixes(source)[rows], source.counts[rows] - 1)
        micro_batches = self.micro_batches(source, rows)
        return StepData(micro_batches, normaliser, source.tokens(rows), len(rows), num_sequences, lengths, shared)

    def micro_batches(self, source: ComparisonRows, rows: np.ndarray) -> list[list[int]]:
        """Return this rank's part of `rows` (G,). All ranks get as many micro-batches, so some may be empty."""
        ranks = self.run.ranks
        lengths = None
        if self.shared_prefixes is not None:
            lengths = source.lengths_sharing(self.shared_prefixes(source))[rows]
        if self.run.budget is not None:
            sizes = (source.counts[rows], source.longest[rows])
            return split_responses(rows, *sizes, ranks.data_size, self.run.budget, lengths)[ranks.data_rank]
        by_rank = batches.split_groups(
            rows,
            source.counts[rows],
            source.longest[rows],
            ranks.data_size,
            self.micro_batch_size,
            self.sequences_per_row,
            lengths,
        )
        return by_rank[ranks.data_rank]

    def collate(self, source: ComparisonRows, rows: Sequence[int]) -> GroupBatch:
        prefix_lengths = None if self.shared_prefixes is None else self.shared_prefixes(source)
        return collate_groups(source, rows, self.pad_id, prefix_lengths)

    def model_inputs(self, batch: GroupBatch, *head_fields: str) -> dict[str, Any]:
        """Return the arguments of a forward pass, including the fields of `batch` that the model's head needs."""
        ranks = self.run.ranks
        inputs = {
            name: getattr(batch, name).to(ranks.device, non_blocking=True) for name in ("input_ids", *head_fields)
        }
        if batch.shared is not None:
            inputs |= PrefixLayout(batch.shared, ranks.device).model_inputs(ranks.device)
        return inputs | {"position_ids": batch.position_ids, "sequence_group": ranks.sequence, "images": batch.images}

    def logprobs(self, model: Model, batch: GroupBatch) -> Tensor:
        """Return the log-probability of each response, summed over its tokens, shape (S,).

        The model also runs on an empty batch, which keeps the ranks in step; the empty result has a graph.
        """
        token_logprobs = model.forward(**self.model_inputs(batch), targets=batch.targets, logprobs=True).logprobs
        sums = [part.sum() for part in token_logprobs.split(batch.counts)]
        return torch.stack(sums) if sums else token_logprobs

    def measure_logprobs(
        self, model: Model, source: ComparisonRows, rows: np.ndarray | None = None, stoppable: bool = True
    ) -> np.ndarray:
        """Like `measure`, for the log-probabilities of the responses, shape (S,)."""

        def score(model: Model, source: ComparisonRows, micro_batch: Sequence[int]) -> Tensor:
            return self.logprobs(model, self.collate(source, micro_batch))[:, None]

        return self.measure(score, model, source, rows, stoppable)[:, 0]

    @torch.no_grad()
    def measure(
        self,
        score: Scorer,
        model: Model,
        source: ComparisonRows,
        rows: np.ndarray | None = None,
        stoppable: bool = True,
    ) -> np.ndarray:
        """Score sequences in evaluation mode. Must be called on all ranks.

        Args:
            rows: The rows of `source` to score, shape (G,); None scores all.
            stoppable: Whether a stop request interrupts the pass.

        Returns:
            The scores in the order of `source`, shape (S, C), float64, the same on every rank.

        Raises:
            RunFailed: A score is not finite.
            StopRequested: The run was interrupted.
        """
        if rows is None:
            rows = np.arange(len(source))
        _module(model).eval()
        local_scores: dict[int, list[float]] = {}
        for window in batches.windows(len(rows), self.micro_batch_size, self.run.ranks.data_size):
            if stoppable:
                self.run.raise_if_stop_requested()
            for micro_batch in self.micro_batches(source, rows[window]):
                sequences = [sequence for row in micro_batch for sequence in source.sequences(row)]
                local_scores |= zip(sequences, score(model, source, micro_batch).double().tolist(), strict=True)
        _module(model).train()
        by_sequence = {sequence: values for part in gather_objects(local_scores) for sequence, values in part.items()}
        sequences = sorted(by_sequence)
        scores = np.array([by_sequence[sequence] for sequence in sequences])
        not_finite = np.flatnonzero(~np.isfinite(scores).all(1))
        if len(not_finite):
            place = source.place(source.owners[sequences[not_finite[0]]])
            raise RunFailed(
                f"evaluation: {len(not_finite)} of {len(scores)} scores are not finite, the first at"
                f" {place['path']}:{place['line']}. {recovery_advice(self.run.config, 'that row')}"
            )
        return scores


def policy_reader(
    model: Model,
    data: PreparedComparisons,
    train: TrainConfig,
    share_prompts: str,
    bundle: TokenizerBundle,
    run: Run[TrainingConfig],
) -> ResponseReader:
    """Create the reader of a language model. Must be called on all ranks.

    Only prompts are shared, and not a common beginning of the responses, whose tokens each need a log-probability.

    Args:
        share_prompts: "auto" or "never".
    """
    reader = ResponseReader.of(data, train, bundle, run)
    if share_prompts == "never":
        return reader
    return reader.sharing_if_faster(model, data.train, lambda source: source.prompt_lengths)


def saved_fraction(source: ComparisonRows, prefixes: PrefixLengths) -> float:
    """Return the fraction of all tokens that sharing these prefixes would save."""
    return float(1 - source.lengths_sharing(prefixes(source)).sum() / max(1, source.lengths.sum()))


def sequence_weights(source: ComparisonRows, rows: Sequence[int] | np.ndarray) -> Tensor:
    """Return the weight of its row for each response of these rows, shape (S,), float64."""
    return torch.from_numpy(source.weights_of(rows).repeat(source.counts[np.asarray(rows, np.int64)]))


def sequence_ranks(source: ComparisonRows, rows: np.ndarray) -> list[np.ndarray]:
    """Return the ranks of each row's responses; a smaller rank is better."""
    return [source.ranks[source.sequences(row)] for row in rows]


def _module(model: Model) -> nn.Module:
    return model.module if isinstance(model, Engine) else model

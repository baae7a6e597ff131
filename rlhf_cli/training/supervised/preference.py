"""What the objectives of DPO and KTO share: a policy is trained on the implicit rewards of given responses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any

import numpy as np
from torch import Tensor

from rlhf_cli.data.arrays import ComparisonRows, Tokens
from rlhf_cli.data.images import Images
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.options.schema import PreferenceConfig
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.movement import Movement, preference_movement, probe_rows, with_chosen_loss
from rlhf_cli.training.run.session import Run
from rlhf_cli.training.supervised.evaluation import RewardEvaluation, record_evaluation, recorded_report
from rlhf_cli.training.supervised.loop import Objective, plan_steps
from rlhf_cli.training.supervised.responses import policy_reader
from rlhf_cli.training.supervised.row_prompts import held_out_units
from rlhf_cli.training.supervised.samples import SampleWriter


class ImplicitRewardObjective(Objective):
    """All ranks create it. `reference` is the result of `reference_logprobs`, or empty if the loss needs none."""

    def __init__(
        self,
        config: PreferenceConfig,
        share_prompts: str,
        data: PreparedComparisons,
        reference: Mapping[str, Tensor],
        bundle: TokenizerBundle,
        run: Run[PreferenceConfig],
        engine: Engine,
    ):
        self.data = data
        self.reference = reference
        self.bundle = bundle
        self.run = run
        self.schedule, self.total_steps = plan_steps(data.train, config.train)
        self.reader = policy_reader(engine, data, config.train, share_prompts, bundle, run)
        self.evaluates_first = not reference  # with a reference, all rewards start at 0
        sequences = _best_sequences(data.train if data.eval is None else data.eval)
        self.samples: SampleWriter = SampleWriter(  # implicit rewards can make a policy's responses endless
            config.generation, config.train.seed, bundle, run, sequences, data.eval is not None, checks_endings=True
        )

    def evaluate(self, engine: Engine, step: int) -> dict[str, float]:
        metrics = {}
        if self.data.eval is not None:
            self.run.announce("evaluating")
            metrics = record_evaluation(self._evaluate(engine, self.data.eval), step, self.bundle, self.run)
        return metrics | self.samples.write(engine, step)

    def conclude(self, engine: Engine, step: int) -> dict[str, Any]:
        return {} if self.data.eval is None else recorded_report(step, self.run)

    def probe(self, engine: Engine) -> list[float]:
        rows = probe_rows(self.data.train.repeats)
        return self.reader.measure_logprobs(engine, self.data.train, rows, stoppable=False).tolist()

    def movement(self, before: np.ndarray, after: np.ndarray) -> Movement:
        rows = probe_rows(self.data.train.repeats)
        is_chosen, is_rejected = self._sides(rows)
        # The log-probabilities of the responses if all tokens are equally likely.
        counts = self.reader.collate(self.data.train, rows.tolist()).counts
        uniform = -np.log(len(self.bundle.tokenizer)) * np.array(counts)
        movement = preference_movement(after - before, is_chosen, is_rejected)
        return with_chosen_loss(movement, before[is_chosen], after[is_chosen], uniform[is_chosen])

    @cached_property
    def _units(self) -> np.ndarray:
        return held_out_units(self.data).units

    def _evaluate(self, engine: Engine, held_out: ComparisonRows) -> RewardEvaluation:
        raise NotImplementedError

    def _sides(self, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return masks (S,) of the chosen and the rejected responses in these training rows."""
        raise NotImplementedError


def _best_sequences(rows: ComparisonRows) -> Iterator[tuple[Tokens, Images]]:
    """Yield each row's prompt with its best response."""
    for row in range(len(rows)):
        best = min(rows.sequences(row), key=lambda sequence: rows.ranks[sequence])
        yield rows.tokens_of(best), rows.images_of(row)

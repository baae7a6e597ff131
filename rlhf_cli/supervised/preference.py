"""The objective of DPO: losses on implicit rewards, and their evaluation on held-out rows.

S sequences.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from rlhf_cli.data.arrays import ComparisonRows, Tokens
from rlhf_cli.data.batches import GroupBatch
from rlhf_cli.data.images import Images
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.ops.losses import ComparisonStats, best_and_worst, preference_loss
from rlhf_cli.run.data.inputs import TokenizerBundle
from rlhf_cli.run.movement import Movement, preference_movement, probe_rows
from rlhf_cli.run.session import Run
from rlhf_cli.runtime.engine import Engine
from rlhf_cli.schema import ComparisonConfig, PreferenceConfig
from rlhf_cli.supervised.evaluation import ComparisonObjective, RewardEvaluation, evaluate_comparisons
from rlhf_cli.supervised.samples import SampleWriter

# Metrics of an evaluation under the names that dashboards know.
NAMES = {
    "accuracy": "rewards/accuracies", "accuracy_stderr": "rewards/accuracies_stderr", "margin": "rewards/margins",
    "chosen_mean": "rewards/chosen", "rejected_mean": "rewards/rejected",
}  # fmt: skip
SAID = ("loss", *NAMES, "ece", "length_correlation", "longer_wins")


class PreferenceObjective(ComparisonObjective):
    """A preference loss on pairs, its mean over each prompt's pairs on rankings, and the best responses' SFT loss."""

    shown: Mapping[str, str] = {"margin": "rewards/margins", "accuracy": "rewards/accuracies"}

    def __init__(
        self,
        config: PreferenceConfig,
        data: PreparedComparisons,
        reference: Mapping[str, Tensor] | None,
        bundle: TokenizerBundle,
        run: Run[PreferenceConfig],
        engine: Engine | nn.Module,
    ):
        """reference: see reference_logprobs; empty for a loss without one; None to have log π itself as the score."""
        self.dpo = config.implicit_reward
        settings = ComparisonConfig(share_prompts=self.dpo.share_prompts, num_worst=self.dpo.num_worst)
        super().__init__(settings, config.train, data, bundle, run, engine)
        self.evaluates_first = not config.loads_reference  # with one, all rewards start at 0
        self.reference = reference
        sequences = _best_sequences(data.train if data.eval is None else data.eval)
        self.samples: SampleWriter = SampleWriter(config, bundle, run, sequences, data.eval is not None)

    def loss(self, engine: Engine, batch: Sequence[int]) -> dict[str, Tensor]:
        logprobs, read = self._logprobs(engine, self.rows, batch)
        rewards = self._rewards(logprobs, read, self.rows)
        settings, device = self.dpo, logprobs.device
        ranks, prompt_ids = read.ranks.to(device), read.prompt_ids.to(device)
        loss, compared = self._preference_loss(rewards, ranks, prompt_ids)
        loss_sum, (best, worst) = loss * compared.num, best_and_worst(ranks, prompt_ids)
        if settings.sft_coef:
            lengths = torch.tensor(read.counts, device=device).clamp(min=1)
            loss_sum = loss_sum - settings.sft_coef * (best * logprobs / lengths).sum()
        return {
            "loss": loss_sum,
            "rewards/accuracies": compared.accuracy * compared.num, "rewards/margins": compared.margin * compared.num,
            "rewards/chosen": (best * rewards).sum(), "rewards/rejected": (worst * rewards).sum(),
            "logps/chosen": (best * logprobs).sum(), "logps/rejected": (worst * logprobs).sum(),
        }  # fmt: skip

    def evaluate(self, engine: Engine, step: int) -> dict[str, float]:
        return super().evaluate(engine, step) | self.samples.write(engine, step)

    def conclude(self, engine: Engine, step: int) -> dict[str, Any]:
        return {} if self.eval_rows is None else super().conclude(engine, step)

    def probe(self, engine: Engine) -> list[float]:
        """Log-probabilities of responses, whichever reward the loss makes of them."""
        return ComparisonObjective.probe(self._without_reference(), engine)

    def movement(self, before: np.ndarray, after: np.ndarray) -> Movement:
        ranks = [self.rows.ranks[self.rows.sequences(row)] for row in probe_rows(self.rows.repeats)]
        is_chosen = np.concatenate([of_row == of_row.min() for of_row in ranks])
        is_rejected = np.concatenate([of_row == of_row.max() for of_row in ranks])
        return preference_movement(after - before, is_chosen, is_rejected)

    def _without_reference(self) -> PreferenceObjective:
        """The same objective with log π as the score."""
        other = copy(self)
        other.reference = None
        return other

    def _preference_loss(self, rewards: Tensor, ranks: Tensor, owners: Tensor) -> tuple[Tensor, ComparisonStats]:
        dpo = self.dpo
        return preference_loss(rewards, ranks, owners, dpo.beta, dpo.loss, dpo.label_smoothing, dpo.simpo_gamma)

    def _evaluate(self, engine: Engine, source: ComparisonRows, stoppable: bool = True) -> RewardEvaluation:
        scores = self.measure(engine, source, stoppable)
        found = evaluate_comparisons(self.data.kind, source, scores[:, 0], self.settings)
        rewards, ranks, owners = (torch.tensor(values) for values in (scores[:, 0], source.ranks, source.owners))
        loss, _ = self._preference_loss(rewards, ranks, owners)
        metrics = found.report["figures"] | {"loss": loss.item()}
        return found._replace(
            report=found.report | {"figures": {NAMES.get(name, name): metrics[name] for name in SAID}}
        )

    def _starts(self, source: ComparisonRows) -> np.ndarray:
        return source.prompt_lengths

    def _scores(self, engine: Engine, source: ComparisonRows, rows: Sequence[int]) -> tuple[Tensor, Any]:
        """Implicit rewards (S, 1)."""
        logprobs, read = self._logprobs(engine, source, rows)
        return self._rewards(logprobs, read, source)[:, None], read

    def _rewards(self, logprobs: Tensor, read: GroupBatch, source: ComparisonRows) -> Tensor:
        """logprobs (S,) -> implicit rewards (S,)."""
        if self.reference is None:
            return logprobs
        if self.reference:
            theirs = self.reference["train" if source is self.rows else "eval"]
            logprobs = logprobs - theirs[read.sequences].to(logprobs.device)
        rewards = self.dpo.beta * logprobs
        if self.dpo.loss != "sigmoid":
            rewards = rewards / torch.tensor(read.counts, device=logprobs.device).clamp(min=1)
        return rewards

    def _logprobs(self, engine: Engine, source: ComparisonRows, rows: Sequence[int]) -> tuple[Tensor, GroupBatch]:
        """log π (S,) of the answers in these rows; S = 0 for none, but the model is called all the same."""
        read = self._read(source, rows)
        found = engine.forward(**self._model_inputs(read, "targets"), logprobs=True).logprobs
        sums = [part.sum() for part in found.split(read.counts)]
        return torch.stack(sums) if sums else found, read


def _best_sequences(rows: ComparisonRows) -> Iterator[tuple[Tokens, Images]]:
    """Each row's prompt with its best response."""
    for row in range(len(rows)):
        best = min(rows.sequences(row), key=lambda sequence: rows.ranks[sequence])
        yield rows.tokens_of(best), rows.images_of(row)

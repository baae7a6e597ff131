"""The objective of DPO."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.batches import GroupBatch
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.ops.losses import ComparisonStats, best_and_worst, preference_loss
from rlhf_cli.run.data.inputs import TokenizerBundle
from rlhf_cli.run.movement import Movement, preference_movement, probe_rows
from rlhf_cli.run.session import Run
from rlhf_cli.runtime.engine import Engine
from rlhf_cli.schema import DpoConfig
from rlhf_cli.supervised.evaluation import RewardEvaluation, evaluate_comparisons, record_evaluation, recorded_report
from rlhf_cli.supervised.loop import Objective, StepData, plan_steps
from rlhf_cli.supervised.responses import policy_reader, sequence_ranks
from rlhf_cli.supervised.samples import SampleWriter, preference_samples

# The metrics of `evaluate_comparisons` that are logged, and the names that dashboards know them by.
EVAL_METRICS = {
    "loss": "loss",
    "accuracy": "rewards/accuracies",
    "accuracy_stderr": "rewards/accuracies_stderr",
    "margin": "rewards/margins",
    "chosen_mean": "rewards/chosen",
    "rejected_mean": "rewards/rejected",
    "ece": "ece",
    "length_correlation": "length_correlation",
    "longer_wins": "longer_wins",
}


class Responses(NamedTuple):
    """The values of S responses, each of shape (S,).

    Attributes:
        rewards: The implicit rewards.
        logprobs: log π, summed over tokens.
        ref_logprobs: log π_ref, summed over tokens; 0 for a loss without a reference.
        lengths: The number of trained tokens, at least 1.
    """

    rewards: Tensor
    logprobs: Tensor
    ref_logprobs: Tensor
    lengths: Tensor


class PreferenceObjective(Objective):
    """A preference loss, averaged over each prompt's pairs, plus `dpo.sft_coef` times the best responses' SFT loss."""

    shown: Mapping[str, str] = {"margin": "rewards/margins", "accuracy": "rewards/accuracies"}

    def __init__(
        self,
        config: DpoConfig,
        data: PreparedComparisons,
        reference: Mapping[str, Tensor],
        bundle: TokenizerBundle,
        run: Run,
        engine: Engine,
    ):
        """Must be called on all ranks.

        Args:
            reference: The result of `reference_logprobs`; empty for a loss without a reference.
        """
        self.settings = config.dpo
        self.data = data
        self.reference = reference
        self.bundle = bundle
        self.run = run
        self.schedule, self.total_steps = plan_steps(data.train, config.train)
        self.reader = policy_reader(engine, data, config.train, config.dpo.share_prompts, bundle, run)
        self.evaluates_first = not reference  # with a reference, all rewards start at 0
        self.samples: SampleWriter = preference_samples(config, data, bundle, run)

    def step_data(self, step: int) -> StepData:
        rows = self.schedule.rows(step)
        return self.reader.step_data(self.data.train, rows, float(len(rows)))

    def loss(self, engine: Engine, rows: Sequence[int]) -> dict[str, Tensor]:
        batch = self.reader.collate(self.data.train, rows)
        responses = self._responses(engine, batch, "train")
        ranks = batch.ranks.to(responses.rewards.device)
        prompt_ids = batch.prompt_ids.to(responses.rewards.device)
        loss, stats = self._preference_loss(responses, ranks, prompt_ids)
        loss_sum = loss * stats.num
        best, worst = best_and_worst(ranks, prompt_ids)
        if self.settings.sft_coef:
            loss_sum = loss_sum - self.settings.sft_coef * (best * responses.logprobs / responses.lengths).sum()
        return {
            "loss": loss_sum,
            "rewards/accuracies": stats.accuracy * stats.num,
            "rewards/margins": stats.margin * stats.num,
            "rewards/chosen": (best * responses.rewards).sum(),
            "rewards/rejected": (worst * responses.rewards).sum(),
            "logps/chosen": (best * responses.logprobs).sum(),
            "logps/rejected": (worst * responses.logprobs).sum(),
        }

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
        ranks_by_row = sequence_ranks(self.data.train, probe_rows(self.data.train.repeats))
        is_chosen = np.concatenate([ranks == ranks.min() for ranks in ranks_by_row])
        is_rejected = np.concatenate([ranks == ranks.max() for ranks in ranks_by_row])
        return preference_movement(after - before, is_chosen, is_rejected)

    def _responses(self, engine: Engine, batch: GroupBatch, split: str) -> Responses:
        """Run the policy on a batch of the split "train" or "eval"."""
        logprobs = self.reader.logprobs(engine, batch)
        ref_logprobs = torch.zeros_like(logprobs)
        if self.reference:
            ref_logprobs = self.reference[split][batch.sequences].to(logprobs.device)
        lengths = torch.tensor(batch.counts, dtype=torch.int64, device=logprobs.device).clamp(min=1)
        rewards = self.settings.beta * (logprobs - ref_logprobs)
        if self.settings.loss != "sigmoid":
            rewards = rewards / lengths
        return Responses(rewards, logprobs, ref_logprobs, lengths)

    def _preference_loss(
        self, responses: Responses, ranks: Tensor, prompt_ids: Tensor
    ) -> tuple[Tensor, ComparisonStats]:
        dpo = self.settings
        return preference_loss(
            responses.rewards, ranks, prompt_ids, dpo.beta, dpo.loss, dpo.label_smoothing, dpo.simpo_gamma
        )

    def _evaluate(self, engine: Engine, held_out: ComparisonRows) -> RewardEvaluation:
        """Evaluate the implicit rewards as the scores of a reward model. The loss omits `dpo.sft_coef`."""

        def score(engine: Engine, source: ComparisonRows, rows: Sequence[int]) -> Tensor:
            responses = self._responses(engine, self.reader.collate(source, rows), "eval")
            return torch.stack([values.double() for values in responses], dim=1)

        rewards, logprobs, ref_logprobs, lengths = map(torch.tensor, self.reader.measure(score, engine, held_out).T)
        responses = Responses(rewards, logprobs, ref_logprobs, lengths.long())
        loss, _ = self._preference_loss(responses, torch.tensor(held_out.ranks), torch.tensor(held_out.owners))
        num_worst = self.settings.num_worst
        evaluation = evaluate_comparisons(self.data.kind, held_out, rewards.numpy(), loss.item(), num_worst)
        metrics = {logged: evaluation.report["figures"][name] for name, logged in EVAL_METRICS.items()}
        return evaluation._replace(report=evaluation.report | {"figures": metrics})

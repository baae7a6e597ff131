"""`rlhf dpo`: a policy learns which answers are preferred, from pairs and rankings, without a reward model.

The score of an answer is its implicit reward, β (log π − log π_ref) (Rafailov et al., arXiv 2305.18290). So a policy is
evaluated on held-out rows as a reward model is (supervised/evaluation.py).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.batches import GroupBatch
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.ops.losses import (
    ComparisonStats,
    best_and_worst,
    mean_over_pairs,
)
from rlhf_cli.plan.supervised import dry_run as dry_run
from rlhf_cli.run.data.inputs import TokenizerBundle
from rlhf_cli.run.movement import Movement, preference_movement, probe_rows
from rlhf_cli.run.session import Run, as_rank
from rlhf_cli.runtime.engine import Engine
from rlhf_cli.schema import DpoConfig
from rlhf_cli.supervised.evaluation import RewardEvaluation, evaluate_comparisons, record_evaluation, recorded_report
from rlhf_cli.supervised.loop import Objective, StepData, plan_steps
from rlhf_cli.supervised.reference import reference_logprobs
from rlhf_cli.supervised.responses import policy_reader, sequence_ranks
from rlhf_cli.supervised.samples import SampleWriter, preference_samples
from rlhf_cli.supervised.train import prepare_run, train_model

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


def preference_loss(
    rewards: Tensor,
    ranks: Tensor,
    prompt_ids: Tensor,
    beta: float,
    kind: Literal["sigmoid", "ipo", "simpo", "orpo"] = "sigmoid",
    label_smoothing: float = 0.0,
    simpo_gamma: float = 0.0,
) -> tuple[Tensor, ComparisonStats]:
    """DPO's loss for each pair of different rank, averaged as kwise_reward_loss does. Δ: reward of the better answer
    minus that of the worse.

    sigmoid: −(1 − ε) log σ(Δ) − ε log σ(−Δ), with ε = label_smoothing (Rafailov et al., arXiv 2305.18290, eq. 7).
    ipo: (Δ/β − 1/(2β))² (Azar et al., arXiv 2310.12036, eq. 17).
    simpo: as sigmoid, of Δ − γ (Meng et al., arXiv 2405.14734, eq. 6).
    orpo: −β log σ(log of the odds ratio), plus the best response's mean token loss (Hong et al., arXiv 2403.07691).

    rewards, ranks, prompt_ids (N,). Rewards are β (log π − log π_ref) of a response's tokens, summed for sigmoid and
    averaged for ipo, or β log π, averaged, for simpo and orpo.
    """

    def losses(better: Tensor, worse: Tensor) -> Tensor:
        difference = better - worse
        if kind == "ipo":
            return ((difference - 0.5) / beta).square()
        if kind == "orpo":
            return -beta * functional.logsigmoid(_log_odds(better / beta) - _log_odds(worse / beta))
        if kind == "simpo":
            difference = difference - simpo_gamma
        right, wrong = -functional.logsigmoid(difference), -functional.logsigmoid(-difference)
        return (1 - label_smoothing) * right + label_smoothing * wrong

    loss, stats = mean_over_pairs(rewards, ranks, prompt_ids, losses)
    if kind == "orpo":
        best, _ = best_and_worst(ranks, prompt_ids)
        loss = loss - (best.to(loss.dtype) * rewards).sum() / (beta * max(1, stats.num))
    return loss, stats


def _log_odds(logprobs: Tensor) -> Tensor:
    """log(p / (1 − p)), finite also where p has been rounded to 1."""
    logprobs = logprobs.clamp(max=-1e-7)
    return logprobs - (-logprobs.expm1()).log()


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


def train(config: DpoConfig, run: Run[DpoConfig]) -> dict[str, float]:
    config, bundle, data = prepare_run(config, run)
    reference = (
        reference_logprobs(config, data, config.dpo.share_prompts, bundle, run) if config.loads_reference else {}
    )
    make_objective = partial(PreferenceObjective, config, data, reference, bundle, run)
    return train_model(config, run, bundle, None, make_objective, data)


run = as_rank(train)

"""`rlhf dpo`: train a policy on pairs and rankings, without a reward model.

The score of a response is its implicit reward, β (log π − log π_ref) (Rafailov et al., arXiv 2305.18290), so the policy
is evaluated like a reward model. `dpo.loss` turns the rewards of each pair into a loss; it is one of `BUILTIN_LOSSES`
or a user's function.

Shapes: S responses, P pairs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.batches import GroupBatch
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.objectives.function import LossOutput, ObjectiveFunction
from rlhf_cli.objectives.preference import TRIAL_PAIRS, PreferenceLossInputs, try_preference_loss
from rlhf_cli.ops.losses import (
    ComparisonStats,
    RankedPairs,
    best_and_worst,
    mean_over_pairs,
    ranked_pairs,
)
from rlhf_cli.options.schema import DpoConfig, DpoMethodConfig
from rlhf_cli.training.plan import supervised as plan
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.session import Run, as_rank
from rlhf_cli.training.supervised.evaluation import (
    RewardEvaluation,
    evaluate_comparisons,
)
from rlhf_cli.training.supervised.loop import StepData
from rlhf_cli.training.supervised.preference import ImplicitRewardObjective
from rlhf_cli.training.supervised.reference import reference_logprobs
from rlhf_cli.training.supervised.responses import sequence_ranks, sequence_weights
from rlhf_cli.training.supervised.train import prepare_run, prepare_tax_text, train_model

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


def sigmoid_loss(pairs: PreferenceLossInputs, label_smoothing: float) -> Tensor:
    """DPO's loss, −log σ(Δ), where Δ is the chosen reward minus the rejected one (arXiv 2305.18290, eq. 7)."""
    return _logistic_loss(pairs.chosen_rewards - pairs.rejected_rewards, label_smoothing)


def ipo_loss(pairs: PreferenceLossInputs) -> Tensor:
    """IPO's loss, (Δ/β − 1/(2β))² (Azar et al., arXiv 2310.12036, eq. 17)."""
    return ((pairs.chosen_rewards - pairs.rejected_rewards - 0.5) / pairs.beta).square()


def simpo_loss(pairs: PreferenceLossInputs, label_smoothing: float, simpo_gamma: float) -> Tensor:
    """SimPO's loss, −log σ(Δ − γ) (Meng et al., arXiv 2405.14734, eq. 6)."""
    return _logistic_loss(pairs.chosen_rewards - pairs.rejected_rewards - simpo_gamma, label_smoothing)


def orpo_loss(pairs: PreferenceLossInputs) -> Tensor:
    """ORPO's odds-ratio term, −β log σ(log of the odds ratio) (Hong et al., arXiv 2403.07691)."""
    log_odds_ratio = _log_odds(pairs.chosen_rewards / pairs.beta) - _log_odds(pairs.rejected_rewards / pairs.beta)
    return -pairs.beta * functional.logsigmoid(log_odds_ratio)


def _logistic_loss(margins: Tensor, label_smoothing: float) -> Tensor:
    """Return −(1 − ε) log σ(margin) − ε log σ(−margin), shape (P,), where ε is the fraction of flipped labels."""
    as_labeled = -functional.logsigmoid(margins)
    flipped = -functional.logsigmoid(-margins)
    return (1 - label_smoothing) * as_labeled + label_smoothing * flipped


def _log_odds(logprobs: Tensor) -> Tensor:
    """Return log(p / (1 − p)), which stays finite where p has been rounded to 1."""
    logprobs = logprobs.clamp(max=-1e-7)
    return logprobs - (-logprobs.expm1()).log()


class BuiltinLoss(NamedTuple):
    """A loss that `dpo.loss` can name. log π_ref is 0 for those that load no reference (`DpoConfig.loads_reference`).

    Attributes:
        options: The options of the section `dpo` that it takes as keyword arguments.
        averages_tokens: Its rewards are divided by the response's length.
        includes_sft: The mean token loss of each prompt's best responses is part of it, once per prompt.
    """

    function: Callable[..., Tensor]
    options: tuple[str, ...] = ()
    averages_tokens: bool = False
    includes_sft: bool = False


BUILTIN_LOSSES = {
    "sigmoid": BuiltinLoss(sigmoid_loss, ("label_smoothing",)),
    "ipo": BuiltinLoss(ipo_loss, averages_tokens=True),
    "simpo": BuiltinLoss(simpo_loss, ("label_smoothing", "simpo_gamma"), averages_tokens=True),
    "orpo": BuiltinLoss(orpo_loss, averages_tokens=True, includes_sft=True),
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


@dataclass(frozen=True)
class PreferenceLoss:
    """The loss that `dpo.loss` names, applied to all pairs of each prompt.

    Attributes:
        metric_names: The metrics that the function returns in every call.
        averages_tokens, includes_sft: See `BuiltinLoss`.
    """

    function: ObjectiveFunction
    metric_names: tuple[str, ...] = ()
    averages_tokens: bool = False
    includes_sft: bool = False

    @classmethod
    def load(cls, settings: DpoMethodConfig, report: Callable[[str], None]) -> PreferenceLoss:
        """Look up a built-in loss, or import a user's function and try it. Raises ConfigError."""
        if builtin := BUILTIN_LOSSES.get(settings.loss):
            options = {name: getattr(settings, name) for name in builtin.options}
            function = ObjectiveFunction("dpo.loss", settings.loss, builtin.function, options)
            return cls(function, (), builtin.averages_tokens, builtin.includes_sft)
        function = ObjectiveFunction.load("dpo.loss", settings.loss, settings.loss_kwargs)
        metric_names = try_preference_loss(function, float(settings.beta))
        logged = f"; it logs {', '.join(f'loss/{name}' for name in metric_names)}" if metric_names else ""
        report(f"dpo.loss: {settings.loss} passed a trial on {len(TRIAL_PAIRS)} made-up pairs{logged}")
        return cls(function, metric_names)

    def __call__(
        self, responses: Responses, ranks: Tensor, prompt_ids: Tensor, beta: float, weights: Tensor | None = None
    ) -> tuple[Tensor, ComparisonStats, dict[str, Tensor]]:
        """Average the loss over each prompt's pairs, and then over the prompts.

        Args:
            ranks, prompt_ids: Shape (S,); see `ranked_pairs`.
            weights: Shape (S,); the factor of its prompt's loss for each response. None = 1.

        Returns:
            The mean loss, the statistics of the rewards, and the means of the function's metrics, named loss/NAME.
        """
        device = responses.rewards.device
        pairs = ranked_pairs(ranks, prompt_ids).to(device)
        output = self._pair_losses(responses, pairs, beta)
        # Every rank must run the model's backward pass, even where its losses are constants or it has no pairs.
        losses = output.losses + responses.logprobs[:0].sum()
        weights = (torch.ones_like(ranks) if weights is None else weights).to(device, non_blocking=True)
        losses = weights[pairs.better].to(losses) * losses
        loss, stats = mean_over_pairs(losses, responses.rewards, pairs)
        count = max(1, stats.num)
        if self.includes_sft:
            best = best_and_worst(ranks, prompt_ids)[0].to(device, non_blocking=True)
            loss = loss - ((weights * best).to(loss.dtype) * responses.rewards).sum() / (beta * count)
        metrics = {f"loss/{name}": (pairs.weights * values).sum() / count for name, values in output.metrics.items()}
        return loss, stats, metrics

    def _pair_losses(self, responses: Responses, pairs: RankedPairs, beta: float) -> LossOutput:
        if not len(pairs.better):
            empty = responses.rewards.new_zeros(0)
            return LossOutput(empty, dict.fromkeys(self.metric_names, empty))
        inputs = PreferenceLossInputs(
            chosen_rewards=responses.rewards[pairs.better],
            rejected_rewards=responses.rewards[pairs.worse],
            chosen_logprobs=responses.logprobs[pairs.better],
            rejected_logprobs=responses.logprobs[pairs.worse],
            ref_chosen_logprobs=responses.ref_logprobs[pairs.better],
            ref_rejected_logprobs=responses.ref_logprobs[pairs.worse],
            chosen_lengths=responses.lengths[pairs.better],
            rejected_lengths=responses.lengths[pairs.worse],
            beta=beta,
        )
        output = self.function.losses(inputs, len(pairs.better), "pair")
        self.function.check_metric_names(output, self.metric_names)
        return output


class PreferenceObjective(ImplicitRewardObjective):
    """A preference loss, averaged over each prompt's pairs, plus `dpo.sft_coef` times the best responses' SFT loss."""

    shown: Mapping[str, str] = {"margin": "rewards/margins", "accuracy": "rewards/accuracies"}

    def __init__(
        self,
        config: DpoConfig,
        preference_loss: PreferenceLoss,
        data: PreparedComparisons,
        reference: Mapping[str, Tensor],
        bundle: TokenizerBundle,
        run: Run[DpoConfig],
        engine: Engine,
    ):
        super().__init__(config, config.dpo.share_prompts, data, reference, bundle, run, engine)
        self.settings = config.dpo
        self.preference_loss = preference_loss

    def step_data(self, step: int) -> StepData:
        rows = self.schedule.rows(step)
        return self.reader.step_data(self.data.train, rows, float(self.data.train.weights_of(rows).sum()))

    def loss(self, engine: Engine, rows: Sequence[int]) -> dict[str, Tensor]:
        batch = self.reader.collate(self.data.train, rows)
        responses = self._responses(engine, batch, "train")
        device = responses.rewards.device
        weights = sequence_weights(self.data.train, rows).to(device, non_blocking=True)
        loss, stats, loss_metrics = self.preference_loss(
            responses, batch.ranks, batch.prompt_ids, self.settings.beta, weights
        )
        loss_sum = loss * stats.num
        best, worst = torch.stack(best_and_worst(batch.ranks, batch.prompt_ids)).to(device, non_blocking=True)
        if self.settings.sft_coef:
            mean_logprobs = weights * best * responses.logprobs / responses.lengths
            loss_sum = loss_sum - self.settings.sft_coef * mean_logprobs.sum()
        return {
            "loss": loss_sum,
            "rewards/accuracies": stats.accuracy * stats.num,
            "rewards/margins": stats.margin * stats.num,
            "rewards/chosen": (best * responses.rewards).sum(),
            "rewards/rejected": (worst * responses.rewards).sum(),
            "logps/chosen": (best * responses.logprobs).sum(),
            "logps/rejected": (worst * responses.logprobs).sum(),
            **{name: mean * stats.num for name, mean in loss_metrics.items()},
        }

    def _sides(self, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        ranks_by_row = sequence_ranks(self.data.train, rows)
        is_chosen = np.concatenate([ranks == ranks.min() for ranks in ranks_by_row])
        return is_chosen, np.concatenate([ranks == ranks.max() for ranks in ranks_by_row])

    def _responses(self, engine: Engine, batch: GroupBatch, split: str) -> Responses:
        """Run the policy on a batch of the split "train" or "eval"."""
        logprobs = self.reader.logprobs(engine, batch)
        ref_logprobs = torch.zeros_like(logprobs)
        if self.reference:
            ref_logprobs = self.reference[split][batch.sequences].to(logprobs.device, non_blocking=True)
        lengths = torch.tensor(batch.counts, dtype=torch.int64).clamp(min=1).to(logprobs.device, non_blocking=True)
        rewards = self.settings.beta * (logprobs - ref_logprobs)
        if self.preference_loss.averages_tokens:
            rewards = rewards / lengths
        return Responses(rewards, logprobs, ref_logprobs, lengths)

    @torch.no_grad()
    def _evaluate(self, engine: Engine, held_out: ComparisonRows) -> RewardEvaluation:
        """Evaluate the implicit rewards as the scores of a reward model. The loss omits `dpo.sft_coef`."""

        def score(engine: Engine, source: ComparisonRows, rows: Sequence[int]) -> Tensor:
            responses = self._responses(engine, self.reader.collate(source, rows), "eval")
            return torch.stack([values.double() for values in responses], dim=1)

        rewards, logprobs, ref_logprobs, lengths = map(torch.tensor, self.reader.measure(score, engine, held_out).T)
        responses = Responses(rewards, logprobs, ref_logprobs, lengths.long())
        ranks = torch.tensor(held_out.ranks)
        prompt_ids = torch.tensor(held_out.owners)
        loss, _, loss_metrics = self.preference_loss(responses, ranks, prompt_ids, self.settings.beta)
        if not loss.isfinite():
            raise self.preference_loss.function.failed(
                f"gave the loss {loss.item()} on the evaluation rows; look for an overflow, or a log or a division at 0"
            )
        num_worst = self.settings.num_worst
        evaluation = evaluate_comparisons(
            self.data.kind, held_out, rewards.numpy(), loss.item(), num_worst, units=self._units
        )
        measured = evaluation.report["figures"]
        metrics = {logged: measured[name] for name, logged in EVAL_METRICS.items() if name in measured}
        metrics |= {name: mean.item() for name, mean in loss_metrics.items()}
        return evaluation._replace(report=evaluation.report | {"figures": metrics})


def train(config: DpoConfig, run: Run[DpoConfig]) -> dict[str, float]:
    preference_loss = PreferenceLoss.load(config.dpo, run.say)
    config, bundle, data = prepare_run(config, run)
    tax_text = prepare_tax_text(config, bundle, data, run)
    reference = {}
    if config.loads_reference:
        reference = reference_logprobs(config, data, config.dpo.share_prompts, bundle, run)
    make_objective = partial(PreferenceObjective, config, preference_loss, data, reference, bundle, run)
    return train_model(config, run, bundle, None, make_objective, data, tax_text)


def dry_run(config: DpoConfig, world_size: int) -> None:
    PreferenceLoss.load(config.dpo, print_wrapped)
    plan.dry_run(config, world_size)


run = as_rank(train)

"""`rlhf kto`: train a policy on responses that are marked desirable or undesirable, without pairs.

Kahneman-Tversky Optimization (Ethayarajh et al., arXiv 2402.01306) compares each response's implicit reward with a
baseline: the policy's KL divergence from the reference, estimated on prompts with the responses of other rows
(mismatches). A response's label is stored as its rank; see data/prepare/feedback.py.

Shapes: S responses.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.common.stats.means import mean_of
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.batches import GroupBatch
from rlhf_cli.data.mismatches import Mismatches
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.feedback import DESIRABLE, report_labels
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.ops import ranking
from rlhf_cli.ops.losses import at_least_fp32
from rlhf_cli.options.schema import KtoConfig
from rlhf_cli.training.plan import supervised as plan
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.session import Run, as_rank
from rlhf_cli.training.supervised.evaluation import RewardEvaluation
from rlhf_cli.training.supervised.loop import StepData, plan_steps
from rlhf_cli.training.supervised.preference import ImplicitRewardObjective
from rlhf_cli.training.supervised.reference import reference_logprobs
from rlhf_cli.training.supervised.responses import sequence_ranks, sequence_weights
from rlhf_cli.training.supervised.samples import image_column
from rlhf_cli.training.supervised.train import prepare_run, prepare_tax_text, train_model

TRAIN_MISMATCHES = "train_mismatches"
EVAL_MISMATCHES = "eval_mismatches"


def kto_losses(
    rewards: Tensor, is_desirable: Tensor, baseline: float, desirable_weight: float, undesirable_weight: float
) -> Tensor:
    """Return λ_D σ(z − r) for desirable responses and λ_U σ(r − z) for the others, shape (S,) (eq. 8 of the paper).

    Args:
        rewards: r = β (log π − log π_ref), shape (S,).
        is_desirable: Shape (S,), bool.
        baseline: z, which is β times the estimated KL divergence from the reference.
    """
    gain = at_least_fp32(rewards) - baseline
    return torch.where(is_desirable, desirable_weight * torch.sigmoid(-gain), undesirable_weight * torch.sigmoid(gain))


def plan_mismatches(config: KtoConfig, data: PreparedComparisons) -> dict[str, Mismatches]:
    """Return the mismatches of every step, and those of the held-out rows as one batch.

    They are planned in advance so that the reference can read them before training.
    """
    schedule, total_steps = plan_steps(data.train, config.train)
    steps = map(schedule.rows, range(total_steps))
    mismatches = {TRAIN_MISMATCHES: Mismatches(data.train, steps, config.data.max_length)}
    if data.eval is not None:
        # Shuffled, because neighbors in a file often share their prompt.
        order = np.random.default_rng(0).permutation(len(data.eval))
        mismatches[EVAL_MISMATCHES] = Mismatches(data.eval, [order], config.data.max_length)
    return mismatches


class FeedbackObjective(ImplicitRewardObjective):
    """KTO's loss, averaged over the responses of a step."""

    shown: Mapping[str, str] = {"margin": "rewards/margins", "KL": "kl"}

    def __init__(
        self,
        config: KtoConfig,
        data: PreparedComparisons,
        mismatches: Mapping[str, Mismatches],
        reference: Mapping[str, Tensor],
        bundle: TokenizerBundle,
        run: Run[KtoConfig],
        engine: Engine,
    ):
        """`mismatches` is the result of `plan_mismatches`, which `reference` includes."""
        super().__init__(config, config.kto.share_prompts, data, reference, bundle, run, engine)
        self.settings = config.kto
        self.mismatches = mismatches
        self._step_kl = 0.0
        # The loop divides metrics by the step's rows. These factors make them means over each label's responses.
        self._metric_scales: dict[str, float] = {}

    def step_data(self, step: int) -> StepData:
        rows = self.schedule.rows(step)
        return self.reader.step_data(self.data.train, rows, float(sequence_weights(self.data.train, rows).sum()))

    def begin_step(self, engine: Engine, step: int) -> dict[str, float]:
        rows = self.schedule.rows(step)
        is_desirable, is_undesirable = self._sides(rows)
        counts = {"chosen": is_desirable.sum(), "rejected": is_undesirable.sum()}
        self._metric_scales = {side: len(rows) / int(count) for side, count in counts.items() if count}
        self._step_kl = self._estimate_kl(engine, TRAIN_MISMATCHES, step, stoppable=False)
        return {"kl": self._step_kl}

    def loss(self, engine: Engine, rows: Sequence[int]) -> dict[str, Tensor]:
        batch = self.reader.collate(self.data.train, rows)
        logprobs = self.reader.logprobs(engine, batch)
        rewards = self._rewards(logprobs, batch, "train")
        is_desirable = batch.ranks.to(rewards.device, non_blocking=True) == DESIRABLE
        losses = self._losses(rewards, is_desirable, self._step_kl)
        sums = {"loss": (sequence_weights(self.data.train, rows).to(losses, non_blocking=True) * losses).sum()}
        for side, scale in self._metric_scales.items():
            is_side = is_desirable == (side == "chosen")
            sums[f"rewards/{side}"] = scale * rewards.where(is_side, 0.0).sum()
            sums[f"logps/{side}"] = scale * logprobs.where(is_side, 0.0).sum()
        if len(self._metric_scales) == 2:
            sums["rewards/margins"] = sums["rewards/chosen"] - sums["rewards/rejected"]
        return sums

    def _sides(self, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        is_desirable = np.concatenate(sequence_ranks(self.data.train, rows)) == DESIRABLE
        return is_desirable, ~is_desirable

    def _rewards(self, logprobs: Tensor, batch: GroupBatch, split: str) -> Tensor:
        """Return the implicit rewards (S,) for the log-probabilities (S,) of a batch of the split "train" or "eval"."""
        ref_logprobs = self.reference[split][batch.sequences].to(logprobs.device, non_blocking=True)
        return self.settings.beta * (logprobs - ref_logprobs)

    def _losses(self, rewards: Tensor, is_desirable: Tensor, kl: float) -> Tensor:
        kto = self.settings
        return kto_losses(rewards, is_desirable, kto.beta * kl, kto.desirable_weight, kto.undesirable_weight)

    def _estimate_kl(self, engine: Engine, split: str, batch_number: int, stoppable: bool) -> float:
        """Return the mean log-ratio of a whole batch's mismatches, at least 0. A batch of one row has none."""
        mismatches = self.mismatches[split]
        numbers, sequences = mismatches.of_batch(batch_number)
        if len(numbers) < 2:
            return 0.0
        logprobs = self.reader.measure_logprobs(engine, mismatches.rows(numbers), stoppable=stoppable)
        return max(0.0, float((logprobs - self.reference[split][sequences].numpy()).mean()))

    def _evaluate(self, engine: Engine, held_out: ComparisonRows) -> RewardEvaluation:
        def score(engine: Engine, source: ComparisonRows, rows: Sequence[int]) -> Tensor:
            batch = self.reader.collate(source, rows)
            return self._rewards(self.reader.logprobs(engine, batch), batch, "eval")[:, None]

        rewards = self.reader.measure(score, engine, held_out)[:, 0]
        kl = self._estimate_kl(engine, EVAL_MISMATCHES, 0, stoppable=True)
        is_desirable = np.asarray(held_out.ranks == DESIRABLE)
        loss = self._losses(torch.from_numpy(rewards), torch.from_numpy(is_desirable), kl).mean().item()
        metrics = {"loss": loss, "kl": kl, **_reward_metrics(held_out, rewards, is_desirable, self._units)}
        lines = [
            held_out.place(row) | {"label": bool(label), "reward": float(reward)}
            for row, label, reward in zip(held_out.owners, is_desirable, rewards, strict=True)
        ]
        worst = []
        errors = np.where(is_desirable, -1, 1) * (rewards - self.settings.beta * kl)
        for sequence in np.argsort(-errors, kind="stable")[: self.settings.num_worst]:
            row = held_out.owners[sequence]
            prompt = held_out.prompt_ids(row)
            texts = {"prompt": prompt, "response": held_out.ids(sequence)[len(prompt) :]}
            worst.append(lines[sequence] | texts | image_column(held_out.images_of(row)))
        return RewardEvaluation({"figures": metrics}, lines, worst)


def _reward_metrics(
    rows: ComparisonRows, rewards: np.ndarray, is_desirable: np.ndarray, units: np.ndarray
) -> dict[str, float]:
    """Measure how well the rewards (S,) separate the labels, over all responses and within prompts that have both.

    Args:
        units: One per row, from `held_out_units`.
    """
    sides = {"chosen": rewards[is_desirable], "rejected": rewards[~is_desirable]}
    metrics = {f"rewards/{side}": float(values.mean()) for side, values in sides.items() if len(values)}
    if len(metrics) < 2:
        return metrics
    metrics["rewards/margins"] = metrics["rewards/chosen"] - metrics["rewards/rejected"]
    owners = np.concatenate([rows.owners[is_desirable], rows.owners[~is_desirable]])
    metrics |= ranking.area_under_curve(sides["chosen"], sides["rejected"], units[owners]).metrics("rewards/auc")
    by_prompt = defaultdict(list)
    for sequence, row in enumerate(rows.owners):
        by_prompt[rows.prompt_ids(row).tobytes(), rows.images_of(row)].append(sequence)
    groups = [(rewards[group], is_desirable[group]) for group in by_prompt.values()]
    accuracies = [
        ranking.area_under_curve(scores[labels], scores[~labels]).mean
        for scores, labels in groups
        if 0 < labels.mean() < 1
    ]
    return metrics | mean_of(accuracies, ddof=0).metrics("rewards/accuracies")


def train(config: KtoConfig, run: Run[KtoConfig]) -> dict[str, float]:
    config, bundle, data = prepare_run(config, run)
    tax_text = prepare_tax_text(config, bundle, data, run)
    report_labels(data, run.say)
    mismatches = plan_mismatches(config, data)
    reference = reference_logprobs(config, data, config.kto.share_prompts, bundle, run, mismatches)
    make_objective = partial(FeedbackObjective, config, data, mismatches, reference, bundle, run)
    return train_model(config, run, bundle, None, make_objective, data, tax_text)


def dry_run(config: KtoConfig, world_size: int) -> None:
    plan.dry_run(config, world_size, describe_data=partial(report_labels, report=print))


run = as_rank(train)

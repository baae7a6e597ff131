"""`rlhf kto`: train a policy on responses that are marked desirable or undesirable, without pairs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.mismatches import Mismatches
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.feedback import DESIRABLE
from rlhf_cli.ops import ranking
from rlhf_cli.ops.losses import kto_losses
from rlhf_cli.plan.supervised import dry_run as dry_run
from rlhf_cli.run.data.inputs import TokenizerBundle
from rlhf_cli.run.movement import Movement, preference_movement, probe_rows
from rlhf_cli.run.session import Run, as_rank
from rlhf_cli.runtime.engine import Engine
from rlhf_cli.schema import KtoConfig
from rlhf_cli.supervised.evaluation import RewardEvaluation
from rlhf_cli.supervised.loop import StepData, plan_steps
from rlhf_cli.supervised.preference import PreferenceObjective
from rlhf_cli.supervised.reference import reference_logprobs
from rlhf_cli.supervised.samples import image_column
from rlhf_cli.supervised.train import prepare_run, train_model

TRAIN_MISMATCHES = "train_mismatches"


EVAL_MISMATCHES = "eval_mismatches"


def plan_mismatches(config: KtoConfig, data: PreparedComparisons) -> dict[str, Mismatches]:
    """Those of every step, which are known in advance, and those of the held-out rows as one batch."""
    schedule, total_steps = plan_steps(data.train, config.train)
    steps = map(schedule.rows, range(total_steps))
    found = {TRAIN_MISMATCHES: Mismatches(data.train, steps, config.data.max_length)}
    if data.eval is not None:
        # Shuffled, because neighbors in a file often share their prompt.
        order = np.random.default_rng(0).permutation(len(data.eval))
        found[EVAL_MISMATCHES] = Mismatches(data.eval, [order], config.data.max_length)
    return found


class FeedbackObjective(PreferenceObjective):
    """KTO's loss, averaged over the responses of a step (Ethayarajh et al., arXiv 2402.01306)."""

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
        super().__init__(config, data, reference, bundle, run, engine)
        self.kto = config.kto
        self.mismatches = mismatches
        # Of the current step: its KL estimate, and for each label it has, the factor that makes a logged mean.
        self._kl = 0.0
        self._scales: dict[str, float] = {}

    def step_data(self, step: int) -> StepData:
        data = super().step_data(step)
        return data._replace(normaliser=float(data.sequences or 0))

    def begin_step(self, engine: Engine, step: int) -> dict[str, float]:
        rows = self.schedule.rows(step)
        is_desirable = np.concatenate([self.rows.ranks[self.rows.sequences(row)] for row in rows]) == DESIRABLE
        counts = {"chosen": is_desirable.sum(), "rejected": (~is_desirable).sum()}
        self._scales = {side: len(rows) / int(count) for side, count in counts.items() if count}
        self._kl = self._estimate_kl(engine, TRAIN_MISMATCHES, step, stoppable=False)
        return {"kl": self._kl}

    def loss(self, engine: Engine, batch: Sequence[int]) -> dict[str, Tensor]:
        logprobs, read = self._logprobs(engine, self.rows, batch)
        rewards = self._rewards(logprobs, read, self.rows)
        is_desirable = read.ranks.to(rewards.device) == DESIRABLE
        sums = {"loss": self._losses(rewards, is_desirable, self._kl).sum()}
        for side, scale in self._scales.items():
            is_side = is_desirable == (side == "chosen")
            sums[f"rewards/{side}"] = scale * rewards[is_side].sum()
            sums[f"logps/{side}"] = scale * logprobs[is_side].sum()
        if len(self._scales) == 2:
            sums["rewards/margins"] = sums["rewards/chosen"] - sums["rewards/rejected"]
        return sums

    def movement(self, before: np.ndarray, after: np.ndarray) -> Movement:
        ranks = np.concatenate([self.rows.ranks[self.rows.sequences(row)] for row in probe_rows(self.rows.repeats)])
        return preference_movement(after - before, ranks == DESIRABLE, ranks != DESIRABLE)

    def _losses(self, rewards: Tensor, is_desirable: Tensor, kl: float) -> Tensor:
        kto = self.kto
        return kto_losses(rewards, is_desirable, kto.beta * kl, kto.desirable_weight, kto.undesirable_weight)

    def _estimate_kl(self, engine: Engine, name: str, batch: int, stoppable: bool) -> float:
        """The mean log-ratio of a whole batch's mismatched responses, at least 0. A single row has none."""
        numbers, sequences = self.mismatches[name].of_batch(batch)
        if len(numbers) < 2:
            return 0.0
        assert self.reference is not None
        logprobs = self._without_reference().measure(engine, self.mismatches[name].rows(numbers), stoppable)[:, 0]
        return max(0.0, float((logprobs - self.reference[name][sequences].numpy()).mean()))

    def _evaluate(self, engine: Engine, source: ComparisonRows, stoppable: bool = True) -> RewardEvaluation:
        rewards = self.measure(engine, source, stoppable)[:, 0]
        kl = self._estimate_kl(engine, EVAL_MISMATCHES, 0, stoppable)
        is_desirable = np.asarray(source.ranks == DESIRABLE)
        loss = self._losses(torch.from_numpy(rewards), torch.from_numpy(is_desirable), kl).mean().item()
        metrics = {"loss": loss, "kl": kl, **_reward_metrics(source, rewards, is_desirable)}
        lines = [
            source.place(row) | {"label": bool(label), "reward": float(reward)}
            for row, label, reward in zip(source.owners, is_desirable, rewards, strict=True)
        ]
        worst = []
        errors = np.where(is_desirable, -1, 1) * (rewards - self.kto.beta * kl)
        for sequence in np.argsort(-errors, kind="stable")[: self.kto.num_worst]:
            prompt = source.prompt_ids(source.owners[sequence])
            texts = {"prompt": prompt, "response": source.ids(sequence)[len(prompt) :]}
            worst.append(lines[sequence] | texts | image_column(source.images_of(source.owners[sequence])))
        return RewardEvaluation({"figures": metrics}, lines, worst)


def _reward_metrics(rows: ComparisonRows, rewards: np.ndarray, is_desirable: np.ndarray) -> dict[str, float]:
    """How well the rewards (S,) separate the labels: over all responses, and within the prompts that have both."""
    sides = {"chosen": rewards[is_desirable], "rejected": rewards[~is_desirable]}
    metrics = {f"rewards/{side}": float(values.mean()) for side, values in sides.items() if len(values)}
    if len(metrics) < 2:
        return metrics
    metrics["rewards/margins"] = metrics["rewards/chosen"] - metrics["rewards/rejected"]
    metrics["rewards/auc"], metrics["rewards/auc_stderr"] = ranking.area_under_curve(*sides.values())
    by_prompt = defaultdict(list)
    for sequence, row in enumerate(rows.owners):
        by_prompt[rows.prompt_ids(row).tobytes(), rows.images_of(row)].append(sequence)
    groups = [(rewards[group], is_desirable[group]) for group in by_prompt.values()]
    correct = [ranking.area_under_curve(own[good], own[~good])[0] for own, good in groups if 0 < good.mean() < 1]
    if correct:
        metrics["rewards/accuracies"] = float(np.mean(correct))
        metrics["rewards/accuracies_stderr"] = ranking.accuracy_stderr(np.array(correct))
    return metrics


def train(config: KtoConfig, run: Run[KtoConfig]) -> dict[str, float]:
    config, bundle, data = prepare_run(config, run)
    mismatches = plan_mismatches(config, data)
    reference = reference_logprobs(config, data, bundle, run, mismatches)
    make_objective = partial(FeedbackObjective, config, data, mismatches, reference, bundle, run)
    return train_model(config, run, bundle, None, make_objective, data)


run = as_rank(train)

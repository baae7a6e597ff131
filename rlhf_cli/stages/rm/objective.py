"""The batches, loss and evaluation of `rlhf rm`.

Shapes: G rows, S sequences, C labels.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.batches import GroupBatch
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.text import sequence_limit
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.classes import AUTO_CLASSIFIER, remote_class
from rlhf_cli.models.heads.reward_head import HEAD_FACTOR, continues_head
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.ops.losses import (
    ComparisonStats,
)
from rlhf_cli.options.schema import RmConfig
from rlhf_cli.reward.quality.probes import ProbeResult
from rlhf_cli.reward.quality.verdict import UNMEASURED
from rlhf_cli.stages.rm.augment import with_degraded_pairs
from rlhf_cli.stages.rm.examiner import Examiner, knows_held_out_rows, rows_seen_before
from rlhf_cli.stages.rm.head import MOST_SEQUENCES, fit_score_head
from rlhf_cli.stages.rm.linear import NUM_FOLDS, RowLosses, fit_factor, sample_rows
from rlhf_cli.stages.rm.losses import class_weights, classification_loss, kwise_reward_loss, pairwise_reward_loss
from rlhf_cli.stages.rm.probes import probe_model, with_probes
from rlhf_cli.training.plan import supervised
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.movement import Movement, probe_rows, score_movement
from rlhf_cli.training.run.session import Run, as_rank
from rlhf_cli.training.supervised.evaluation import (
    RewardEvaluation,
    evaluate_comparisons,
    evaluate_labels,
    record_evaluation,
    recorded_report,
    rewrite_report,
)
from rlhf_cli.training.supervised.loop import Objective, StepData, plan_steps
from rlhf_cli.training.supervised.responses import ResponseReader
from rlhf_cli.training.supervised.row_prompts import prompt_digests
from rlhf_cli.training.supervised.train import prepare_run, train_model

# Without evaluation data, the mean and standard deviation of the scores come from this many training rows.
REFERENCE_ROWS = 1000
# Evaluations that look for the best step: as many as cost about a fifth of the training, within these limits.
FEWEST_EVALUATIONS = 2
MOST_EVALUATIONS = 10
EVALUATED_PER_TRAINED_ROW = 0.6  # a forward pass costs a third of a training pass


class RewardModelObjective(Objective):
    """The Bradley-Terry loss on pairs, its mean over each prompt's pairs on rankings, or cross-entropy on labels."""

    shown: Mapping[str, str] = {"accuracy": "accuracy"}

    def __init__(
        self, config: RmConfig, data: PreparedComparisons, bundle: TokenizerBundle, run: Run[RmConfig], engine: Engine
    ):
        """Must be called on all ranks."""
        self.settings = config.rm
        self.data = data
        self.bundle = bundle
        self.run = run
        self.schedule, self.total_steps = plan_steps(data.train, config.train)
        self.reader = self._with_sharing(ResponseReader.of(data, config.train, bundle, run), engine)
        self.class_weights = class_weights(data) if config.rm.class_weights == "balanced" else None
        self.max_length = sequence_limit(config.data)
        self.probes: dict[str, ProbeResult] = {}
        self.calibrates = config.rm.calibrate and config.keeps_best
        self.factor = 1.0  # of the scores in the latest evaluation
        model = config.model
        is_pretrained = model.init != "scratch"
        has_head = is_pretrained and continues_head(str(model.path), model.revision, model.trust_remote_code)
        self.fits_head = config.rm.head == "fit" and is_pretrained and not has_head
        self.evaluates_first = self.fits_head or (has_head and config.rm.result == "best")
        self.may_keep_start = self.evaluates_first
        num_held_out = 0 if data.eval is None else len(data.eval)
        if has_head and self.evaluates_first and from_main(lambda: knows_held_out_rows(run.run_dir, num_held_out)):
            self.may_keep_start = False
            run.say("step 0 cannot be the result, since the reward model was trained on held-out rows")
        num_candidates = 1
        if data.eval is not None and config.keeps_best:
            num_trained = self.total_steps * min(config.train.global_batch_size, self.schedule.rows_per_epoch)
            affordable = int(EVALUATED_PER_TRAINED_ROW * num_trained / len(data.eval))
            count = min(max(affordable, FEWEST_EVALUATIONS), MOST_EVALUATIONS)
            self.eval_every = config.train.eval_every or math.ceil(self.total_steps / count)
            num_candidates = math.ceil(self.total_steps / self.eval_every) + self.may_keep_start
        self.examiner = None
        if data.eval is not None:
            num_seen = max(from_main(lambda: rows_seen_before(run.run_dir)).values(), default=0)
            is_one_dataset = config.data.splits_rows
            has_own_class = remote_class(plain_model(engine.module).config, AUTO_CLASSIFIER)
            could_pool = self.fits_head and data.templated and not has_own_class
            may_pool = could_pool and not config.rm.pooled_head
            self.examiner = Examiner(
                data, bundle, run, self.class_weights, num_candidates, num_seen, is_one_dataset, may_pool
            )

    def begin(self, engine: Engine) -> None:
        if not self.fits_head:
            return
        self.run.announce("fitting the score head on the frozen model")
        train = self.data.train
        rows = sample_rows(train, train.counts, MOST_SEQUENCES)
        losses = RowLosses(train, rows, len(self.data.labels), self.class_weights, self.settings.center_coef)
        origins = rows
        if self.data.num_added:  # an added pair is in the fold of the row that it was made from
            origins = np.searchsorted(self.data.labelled.row_numbers, train.row_numbers[rows])
        prompts = prompt_digests(train, origins, self.data.templated)
        if self.data.num_added and len(np.unique(prompts)) < NUM_FOLDS:
            prompts = origins
        num_labelled = int((rows < len(self.data.labelled)).sum())
        head = fit_score_head(engine, self.reader, self._hidden_states, train, rows, losses, prompts, num_labelled)
        accuracy = head.accuracy and head.accuracy._asdict()
        fitted = {"rows": len(rows), "penalty": head.penalty, "loss": head.loss, "accuracy": accuracy}
        self.run.update_manifest(fitted_head=fitted)
        validated = "" if head.loss is None else f", cross-validated loss {head.loss:.4f}"
        self.run.detail(f"score head: fitted to {len(rows):,} rows, L2 penalty {head.penalty:.3g}{validated}")

    def step_data(self, step: int) -> StepData:
        rows = self.schedule.rows(step)
        weights = torch.from_numpy(self.data.train.weights_of(rows)).float()
        if self.class_weights is not None:
            weights *= self.class_weights[torch.from_numpy(self.data.train.labels[rows])]
        return self.reader.step_data(self.data.train, rows, float(weights.sum()))

    def loss(self, engine: Engine, rows: Sequence[int]) -> dict[str, Tensor]:
        scores, batch = self._forward(engine, self.data.train, rows)
        row_weights = torch.from_numpy(self.data.train.weights_of(rows))
        if self.data.kind == "labels":
            loss, label_stats = classification_loss(scores, batch.labels, self.class_weights, row_weights)
            return {"loss": loss * label_stats.weight, "accuracy": label_stats.accuracy * label_stats.num}
        loss, stats = self._comparison_loss(scores[:, 0], batch.ranks, batch.prompt_ids, batch.margins, row_weights)
        sums = {name: mean * stats.num for name, mean in stats._asdict().items() if name != "num"}
        return {"loss": loss * stats.num, **sums}

    def evaluate(self, engine: Engine, step: int) -> dict[str, float]:
        if self.data.eval is None:
            return {}
        self.run.announce("evaluating")
        return record_evaluation(self._evaluate(engine, self.data.eval), step, self.bundle, self.run)

    def examine(self, engine: Engine, step: int) -> None:
        """Run the probes on held-out responses, or else on trained ones, and add them to the step's report."""
        if self.data.kind == "labels":
            return
        self.run.announce("probing the reward")
        source = self.data.eval
        if source is None:
            source = self.data.labelled.part(0, REFERENCE_ROWS)
        prompts = np.arange(len(source)) if self.examiner is None else self.examiner.units
        reader = replace(self.reader, shared_prefixes=None)

        def scores(engine: Engine, probed: ComparisonRows, rows: Sequence[int]) -> Tensor:
            return self.factor * self._forward(engine, probed, rows, reader)[0]

        score = partial(reader.measure, scores, engine, stoppable=False)
        self.probes = probe_model(score, source, prompts, self.bundle, self.max_length)
        if source is self.data.eval and self.run.ranks.is_main:
            is_augmented = self.data.num_added > 0 and (step > 0 or self.fits_head)
            rewrite_report(with_probes(recorded_report(step, self.run), self.probes, is_augmented), step, self.run)

    def conclude(self, engine: Engine, step: int) -> dict[str, Any]:
        """Return the report of `step`; without evaluation data, only the scores' mean and standard deviation."""
        if self.data.eval is not None:
            if step < self.total_steps:
                which = "the fitted head on the unchanged model" if self.fits_head and not step else "these weights"
                self.run.say(f"step {step} is the candidate with the lowest held-out loss, so model/ is {which}")
            return recorded_report(step, self.run)
        self.run.announce("measuring the mean and std of the scores")
        first_rows = self.data.labelled.part(0, REFERENCE_ROWS)
        evaluation = self._evaluate(engine, first_rows, stoppable=False)
        self.run.say(
            f"no evaluation data: the mean and std of the scores come from the first {len(first_rows)} training rows,"
            " and accuracy is not measured"
        )
        report = {"reward": evaluation.report["reward"] | {"verdict": dict(UNMEASURED)}}
        return with_probes(report, self.probes, bool(self.data.num_added))

    def last_reward(self, step: int) -> dict[str, Any] | None:
        return recorded_report(step, self.run).get("reward")

    def probe(self, engine: Engine) -> list[float]:
        rows = probe_rows(self.data.train.repeats)
        return self.reader.measure(self._scores, engine, self.data.train, rows, stoppable=False).ravel().tolist()

    def movement(self, before: np.ndarray, after: np.ndarray) -> Movement:
        counts = self.data.train.counts[probe_rows(self.data.train.repeats)]
        change = (after - before).reshape(counts.sum(), -1)
        return score_movement(np.split(change, counts.cumsum()[:-1]))

    def _with_sharing(self, reader: ResponseReader, engine: Engine) -> ResponseReader:
        """Let the reader compute the common beginning of a row's sequences once, where that is possible and faster."""

        def common_starts(source: ComparisonRows) -> np.ndarray:
            # A pooled head reads each response as one span of its row.
            return source.prompt_lengths if self.settings.pooled_head else source.common_starts

        data = self.data
        if self.settings.share_prompts == "never" or data.kind == "labels" or not fast_paths.are_on:
            return reader
        return reader.sharing_if_faster(engine, data.train, common_starts)

    def _forward(
        self,
        engine: Engine,
        source: ComparisonRows,
        rows: Sequence[int],
        reader: ResponseReader | None = None,
        **options: bool,
    ) -> tuple[Tensor, GroupBatch]:
        """Return the scores (S, C) of a micro-batch, and its batch. The model also runs if there are no rows."""
        reader = reader or self.reader
        batch = reader.collate(source, rows)
        inputs = reader.model_inputs(batch, "last", "rows")
        if self.settings.pooled_head and len(rows):
            lengths = [source.response_length(sequence) for sequence in batch.sequences]
            inputs["response_lengths"] = torch.tensor(lengths).to(self.run.ranks.device, non_blocking=True)
        return engine.forward(**inputs, **options)[: len(batch.ranks)], batch

    def _scores(self, engine: Engine, source: ComparisonRows, rows: Sequence[int]) -> Tensor:
        return self._forward(engine, source, rows)[0]

    def _hidden_states(self, engine: Engine, source: ComparisonRows, rows: Sequence[int]) -> Tensor:
        return self._forward(engine, source, rows, head_inputs=True)[0]

    def _comparison_loss(
        self, scores: Tensor, ranks: Tensor, prompt_ids: Tensor, margins: Tensor, weights: Tensor | None = None
    ) -> tuple[Tensor, ComparisonStats]:
        """Return the mean loss of pairs or rankings, and their statistics.

        Args:
            scores: Shape (S,), like `ranks` and `prompt_ids`.
            margins: The target margin of each pair, shape (G,).
            weights: The factor of each row's loss, shape (G,).
        """
        center_coef = self.settings.center_coef
        if self.data.kind == "pairs":
            return pairwise_reward_loss(scores[0::2], scores[1::2], margins, center_coef, weights)
        return kwise_reward_loss(scores, ranks, prompt_ids, center_coef, weights)

    def _evaluate(self, engine: Engine, source: ComparisonRows, stoppable: bool = True) -> RewardEvaluation:
        scores = self.reader.measure(self._scores, engine, source, stoppable=stoppable)
        if self.examiner is None:
            return self._summarize(source, scores)
        if self.calibrates:
            rows = np.arange(len(source))
            losses = RowLosses(source, rows, len(self.data.labels), self.class_weights, self.settings.center_coef)
            self.factor = fit_factor(torch.from_numpy(scores), losses)
        evaluation = self._summarize(source, self.factor * scores)
        if self.calibrates:
            evaluation.report["figures"] |= {"raw_loss": self._held_out_loss(source, scores), HEAD_FACTOR: self.factor}
            evaluation.report["reward"][HEAD_FACTOR] = self.factor
        self.examiner.add_verdict(evaluation.report, scores)
        return evaluation

    def _held_out_loss(self, source: ComparisonRows, scores: np.ndarray) -> float:
        logits = torch.from_numpy(scores)
        if self.data.kind == "labels":
            return float(classification_loss(logits, torch.tensor(source.labels), self.class_weights)[0])
        ranks, prompt_ids, margins = map(torch.tensor, (source.ranks, source.owners, source.margins))
        return float(self._comparison_loss(logits[:, 0], ranks, prompt_ids, margins)[0])

    def _summarize(self, source: ComparisonRows, scores: np.ndarray) -> RewardEvaluation:
        settings = self.settings
        loss = self._held_out_loss(source, scores)
        if self.data.kind == "labels":
            return evaluate_labels(self.data.labels, source, scores, loss, settings.num_worst)
        return evaluate_comparisons(self.data.kind, source, scores[:, 0], loss, settings.num_worst, settings.reference)


def _training_data(
    config: RmConfig, report: Callable[[str], None], data: PreparedComparisons, bundle: TokenizerBundle
) -> PreparedComparisons:
    """Check the data against the head, and add the pairs of `rm.augment`. Raises ConfigError."""
    if config.rm.pooled_head and not data.templated:
        raise ConfigError(Problem("rm.pooled_head", "needs prompts and responses, not plain texts; remove it"))
    return with_degraded_pairs(config, report, data, bundle)


def train(config: RmConfig, run: Run[RmConfig]) -> dict[str, float]:
    config, bundle, data = prepare_run(config, run, partial(_training_data, config, run.say))
    make_objective = partial(RewardModelObjective, config, data, bundle, run)
    return train_model(config, run, bundle, data.labels or None, make_objective, data)


run = as_rank(train)


def dry_run(config: RmConfig, world_size: int) -> None:
    supervised.dry_run(config, world_size, add_rows=partial(_training_data, config, print_wrapped))

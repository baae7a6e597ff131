"""The objective of rm: pairs, rankings or labels over the global batch, and what the scores of held-out rows tell:
accuracy, calibration, length bias, moments, worst rows.

S sequences, G rows (a pair, a ranking or a labelled text), C labels.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from rlhf_cli.compat import padded_prompts
from rlhf_cli.data import batches
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.batches import GroupBatch, collate_groups
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.errors import RunFailed
from rlhf_cli.files import write_json, write_rows
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.layout.shared_prefix import PrefixLayout
from rlhf_cli.ops import losses, ranking
from rlhf_cli.reward.model.source import MEASURES, measured
from rlhf_cli.run.data.inputs import TokenizerBundle, shown_text
from rlhf_cli.run.movement import Movement, probe_rows, score_movement
from rlhf_cli.run.session import Run
from rlhf_cli.runtime.distributed import gather_objects
from rlhf_cli.runtime.engine import Engine
from rlhf_cli.runtime.layout_probes import sharing_obstacle
from rlhf_cli.schema import ComparisonConfig, TrainConfig
from rlhf_cli.supervised.loop import Objective, StepData, plan_steps
from rlhf_cli.supervised.samples import image_column

Table = tuple[str, list[tuple[str, str]]]  # title and rows

# Without evaluation data the moments of the scores come from so many rows of the training data.
REFERENCE_ROWS = 1000
# With shared prompts, attention runs once for each prompt; a small saving is not worth that.
LEAST_SAVED = 0.15
HISTOGRAM_BINS = 40
# Of more labels than these tables, plots and lines of metrics show what matters most; the manifest has all of them.
SHOWN_LABELS = 20


class ComparisonObjective(Objective):
    """Bradley-Terry on pairs, its mean over each prompt's pairs on rankings, cross-entropy on labels."""

    shown: Mapping[str, str] = {"accuracy": "accuracy"}

    def __init__(
        self,
        settings: ComparisonConfig,
        train: TrainConfig,
        data: PreparedComparisons,
        bundle: TokenizerBundle,
        run: Run,
        engine: Engine | nn.Module,
    ):
        """All ranks create it together. engine: as for `measure`."""
        self.settings, self.data, self.bundle, self.run = settings, data, bundle, run
        self.rows, self.eval_rows = data.train, data.eval
        self.schedule, self.total_steps = plan_steps(data.train, train)
        self.micro_batch_size = train.micro_batch_size
        self.shares_prompts = self._sharing_pays(engine)
        self.class_weights = class_weights(data) if settings.class_weights == "balanced" else None

    def step_data(self, step: int) -> StepData:
        rows = self.schedule.rows(step)
        weight = float(len(rows))
        if self.class_weights is not None:
            weight = float(self.class_weights[torch.from_numpy(self.rows.labels[rows])].sum())
        sequences = int(self.rows.counts[rows].sum())
        shared = int(((self.rows.counts[rows] - 1) * self._starts(self.rows)[rows]).sum()) if self.shares_prompts else 0
        micro_batches = self._micro_batches(self.rows, rows)
        return StepData(micro_batches, weight, self.rows.tokens(rows), len(rows), sequences, shared)

    def loss(self, engine: Engine, batch: Sequence[int]) -> dict[str, torch.Tensor]:
        scores, read = self._scores(engine, self.rows, batch)
        if self.data.kind == "labels":
            weights = None if self.class_weights is None else self.class_weights.to(scores.device)
            loss, stats = losses.classification_loss(scores, read.labels.to(scores.device), weights)
            return {"loss": loss * stats.weight, "accuracy": stats.accuracy * stats.num}
        loss, compared = comparison_loss(
            self.data.kind, scores[:, 0], read.ranks, read.prompt_ids, read.margins, self.settings.center_coef
        )
        sums = {name: mean * compared.num for name, mean in compared._asdict().items() if name != "num"}
        return {"loss": loss * compared.num, **sums}

    def evaluate(self, engine: Engine, step: int) -> dict[str, float]:
        """Metrics of the held-out rows; writes evaluation/, and the worst rows into samples/."""
        if self.eval_rows is None:
            return {}
        self.run.announce("evaluating")
        evaluation = self._evaluate(engine, self.eval_rows)
        if self.run.ranks.is_main:
            self._write(evaluation, step)
        return {f"eval_{name}": value for name, value in evaluation.report["figures"].items()}

    def conclude(self, engine: Engine, step: int) -> dict[str, Any]:
        """The report of that step; without evaluation data the moments of scores alone."""
        if self.eval_rows is None:
            self.run.announce("measuring the mean and std of the scores")
            few = self.rows.part(0, REFERENCE_ROWS)
            evaluation = self._evaluate(engine, few, stoppable=False)
            self.run.say(
                f"no evaluation data: the mean and std of the scores come from the first {len(few)} training rows,"
                " and accuracy is not measured"
            )
            return {"reward": evaluation.report["reward"]}
        if not self.run.ranks.is_main:
            return {}
        path = self.run.run_dir / "evaluation" / f"step_{step:08d}.json"
        return dict(json.loads(path.read_text(encoding="utf-8")))

    def probe(self, engine: Engine) -> list[float]:
        return self.measure(engine, self.rows, False, probe_rows(self.rows.repeats)).ravel().tolist()

    def movement(self, before: np.ndarray, after: np.ndarray) -> Movement:
        counts = self.rows.counts[probe_rows(self.rows.repeats)]
        change = (after - before).reshape(counts.sum(), -1)
        return score_movement(np.split(change, counts.cumsum()[:-1]))

    def _sharing_pays(self, engine: Engine | nn.Module) -> bool:
        """Whether rows hold a prompt once for all its answers: it must save work, and leave the scores as they are.

        Decided by the model and the data alone: a resumed run has to decide as it did before.
        """
        saved = 1 - self.rows.lengths_sharing(self._starts(self.rows)).sum() / max(1, self.rows.lengths.sum())
        if self.settings.share_prompts == "never" or self.data.kind == "labels" or saved < LEAST_SAVED:
            return False
        model = engine.module if isinstance(engine, Engine) else engine
        if self.settings.layout == "legacy":
            sides = [rows for rows in (self.rows, self.eval_rows) if rows is not None]
            is_plain = self.run.ranks.sequence is None and not self.bundle.has_images
            return is_plain and padded_prompts.can_share(plain_model(model).config, sides)
        reason = sharing_obstacle(model, engine.forward, self.run.ranks)
        if reason is None:
            self.run.say(f"prompts are computed once for all their responses: {saved:.0%} of the tokens are saved")
        else:
            self.run.say(f"prompts are computed once for each response: the model {reason}")
        return reason is None

    def _starts(self, source: ComparisonRows) -> np.ndarray:
        """(G,) tokens of each row that stand in a batch once for all its answers, where prompts are shared."""
        return source.common_starts

    def _read(self, source: ComparisonRows, rows: Sequence[int]) -> GroupBatch:
        starts = self._starts(source) if self.shares_prompts else None
        return collate_groups(source, rows, self.bundle.tokenizer.pad_token_id, starts)

    def _model_inputs(self, batch: GroupBatch, *names: str) -> dict[str, Any]:
        """The arguments of a forward pass over a batch, with its fields `names`."""
        ranks = self.run.ranks
        names = ("input_ids", "position_ids", *names)
        inputs = {name: getattr(batch, name).to(ranks.device, non_blocking=True) for name in names}
        if batch.shared is not None:
            inputs |= PrefixLayout(batch.shared, ranks.device).model_inputs(ranks.device)
        return inputs | {"sequence_group": ranks.sequence, "images": batch.images}

    def _micro_batches(self, source: ComparisonRows, rows: np.ndarray) -> list[list[int]]:
        """This rank's part of these rows."""
        ranks = self.run.ranks
        lengths = source.lengths_sharing(self._starts(source))[rows] if self.shares_prompts else None
        split = batches.split_groups(
            rows, source.counts[rows], source.longest[rows], ranks.data_size, self.micro_batch_size,
            self.data.sequences_per_row, lengths,
        )  # fmt: skip
        return split[ranks.data_rank]

    def _scores(self, engine: Engine, source: ComparisonRows, rows: Sequence[int]) -> tuple[torch.Tensor, GroupBatch]:
        """Scores (N, C) of the N sequences of these rows; N = 0 for none, but the model is called all the same."""
        batch = self._read(source, rows)
        if self.shares_prompts and self.settings.layout == "legacy" and len(rows):
            pad_id = self.bundle.tokenizer.pad_token_id
            inputs = padded_prompts.padded_inputs(
                source, rows, pad_id, plain_model(engine.module), self.run.ranks.device
            )
        else:
            inputs = self._model_inputs(batch, "last", "rows")
        scores = engine.forward(**inputs)
        return scores[: len(batch.ranks)], batch

    def _evaluate(self, engine: Engine, source: ComparisonRows, stoppable: bool = True) -> RewardEvaluation:
        """What the scores of all rows tell; the same result on every rank. Raises as `measure` does."""
        scores = self.measure(engine, source, stoppable)
        if self.data.kind == "labels":
            return evaluate_labels(self.data.labels, source, scores, self.settings, self.class_weights)
        return evaluate_comparisons(self.data.kind, source, scores[:, 0], self.settings)

    @torch.no_grad()
    def measure(
        self, engine: Any, source: ComparisonRows, stoppable: bool = True, only: np.ndarray | None = None
    ) -> np.ndarray:
        """Scores (S, C) float64 of all sequences, on every rank. Raises StopRequested, and RunFailed for inf or nan.

        engine: an Engine, or a model that is in none (DPO's reference). only: the rows to score; None = all.
        """
        selected = np.arange(len(source)) if only is None else only
        model: Any = getattr(engine, "module", engine)
        model.eval()
        mine: dict[int, list[float]] = {}  # sequence -> its scores
        for window in batches.windows(len(selected), self.micro_batch_size, self.run.ranks.data_size):
            if stoppable:
                self.run.raise_if_stop_requested()
            for rows in self._micro_batches(source, selected[window]):
                scores, _ = self._scores(engine, source, rows)
                mine |= zip((s for row in rows for s in source.sequences(row)), scores.double().tolist(), strict=True)
        model.train()
        by_sequence = {sequence: scores for part in gather_objects(mine) for sequence, scores in part.items()}
        sequences = sorted(by_sequence)
        table = np.array([by_sequence[s] for s in sequences])
        broken = np.flatnonzero(~np.isfinite(table).all(1))
        if len(broken):
            place = source.place(source.owners[sequences[broken[0]]])
            raise RunFailed(
                f"evaluation: {len(broken)} of {len(table)} scores are not finite, the first at"
                f" {place['path']}:{place['line']}. Earlier checkpoints are kept. Lower optim.lr, or use"
                " model.dtype=bf16 or fp32"
            )
        return table

    def _write(self, evaluation: RewardEvaluation, step: int) -> None:
        run_dir, decode = self.run.run_dir, partial(shown_text, self.bundle)
        write_json(run_dir / "evaluation" / f"step_{step:08d}.json", {"step": step, **evaluation.report})
        write_rows(run_dir / "evaluation" / f"scores_{step:08d}.jsonl", evaluation.scores)
        if evaluation.worst:
            as_text = lambda row: {k: decode(v) if isinstance(v, np.ndarray) else v for k, v in row.items()}
            worst = with_kept_images(map(as_text, evaluation.worst), run_dir)
            write_rows(run_dir / "samples" / f"worst_{step:08d}.jsonl", worst)


def class_weights(data: PreparedComparisons) -> torch.Tensor:
    """(C,) N / (C x rows of the class), repeats counted: every class weighs the same, and the mean weight of a row is 1
    where every class has rows."""
    counts = np.bincount(data.train.labels, data.train.repeats, minlength=len(data.labels))
    return torch.from_numpy(counts.sum() / (len(counts) * np.maximum(counts, 1))).float()


def comparison_loss(
    kind: str,
    scores: torch.Tensor,
    ranks: torch.Tensor,
    owners: torch.Tensor,
    margins: torch.Tensor,
    center_coef: float,
) -> tuple[torch.Tensor, losses.ComparisonStats]:
    """The mean loss of pairs or rankings, and their statistics. scores, ranks, owners (S,): of each sequence, and its
    row; margins (G,): of pairs."""
    if kind == "pairs":
        return losses.pairwise_reward_loss(scores[0::2], scores[1::2], margins.to(scores.device), center_coef)
    return losses.kwise_reward_loss(scores, ranks.to(scores.device), owners.to(scores.device), center_coef)


# --- what the scores of held-out rows tell


class RewardEvaluation(NamedTuple):
    """report: JSON for evaluation/, with figures (metrics without the eval_), reward (the manifest's entry), bins of
    confidence, a histogram ({edges, side: counts}) and tables for the terminal. scores: one line per row. worst: rows,
    with tokens (arrays) where texts belong."""

    report: dict[str, Any]
    scores: list[dict[str, Any]]
    worst: list[dict[str, Any]]


def evaluate_comparisons(
    kind: str, rows: ComparisonRows, scores: np.ndarray, settings: ComparisonConfig
) -> RewardEvaluation:
    """scores (S,) float64, of all sequences of rows."""
    ranks, owners, margins = (torch.tensor(array) for array in (rows.ranks, rows.owners, rows.margins))
    better, worse, weights = (found.numpy() for found in losses.ranked_pairs(ranks, owners)[:3])  # of each pair
    pair_rows, differences = rows.owners[better], scores[better] - scores[worse]
    per_row = lambda values: np.bincount(pair_rows, weights * values, minlength=len(rows))
    right = per_row(ranking.pairwise_accuracy(differences))
    bins = ranking.reliability(*ranking.pair_confidence(differences), low=0.5)
    of_rank = lambda end: scores[rows.ranks == end.reduceat(rows.ranks, rows.groups[:-1])[rows.owners]]
    chosen, rejected = of_rank(np.minimum), of_rank(np.maximum)  # all that share the best or the worst rank of a row
    lengths = rows.lengths - rows.common_starts[rows.owners]  # of the answers
    loss, _ = comparison_loss(kind, torch.from_numpy(scores), ranks, owners, margins, settings.center_coef)
    metrics = {
        "loss": float(loss),
        "accuracy": float(right.mean()),
        "accuracy_stderr": ranking.accuracy_stderr(right),
        "margin": float(per_row(differences).mean()),
        "mean_reward": float((np.add.reduceat(scores, rows.groups[:-1]) / rows.counts).mean()),
        "chosen_mean": float(chosen.mean()),
        "chosen_std": float(chosen.std()),
        "rejected_mean": float(rejected.mean()),
        "rejected_std": float(rejected.std()),
        "ece": ranking.expected_calibration_error(bins),
        "length_correlation": ranking.correlation(scores, lengths),
        "longer_wins": float(per_row(ranking.pairwise_accuracy(lengths[better] - lengths[worse])).mean()),
    }
    reference = {"chosen": chosen, "rejected": rejected, "all": scores}[settings.reference]
    reward = {
        "mean": float(reference.mean()), "std": float(reference.std()), "type": kind, "labels": [],
        "reference": settings.reference,
    }  # fmt: skip
    lines, worst = [], []
    for row in range(len(rows)):
        own = [float(scores[s]) for s in rows.sequences(row)]
        if kind == "pairs":
            told: dict[str, Any] = {"chosen_score": own[0], "rejected_score": own[1]}
        else:
            told = {"scores": own, "ranks": [float(rows.ranks[s]) for s in rows.sequences(row)]}
        lines.append(rows.place(row) | told)
    for pair in np.argsort(differences, kind="stable")[: settings.num_worst]:
        row, a, b = pair_rows[pair], better[pair], worse[pair]
        start = int(rows.common_starts[row])
        texts = {"prompt": rows.ids(a)[:start], "chosen": rows.ids(a)[start:], "rejected": rows.ids(b)[start:]}
        told = {
            "margin": float(differences[pair]),
            "chosen_score": float(scores[a]),
            "rejected_score": float(scores[b]),
        }
        worst.append(rows.place(row) | told | texts | image_column(rows.images_of(row)))
    return RewardEvaluation(_report(metrics, reward, bins, {"chosen": chosen, "rejected": rejected}), lines, worst)


def evaluate_labels(
    labels: tuple[str, ...],
    rows: ComparisonRows,
    logits: np.ndarray,
    settings: ComparisonConfig,
    class_weights: torch.Tensor | None,
) -> RewardEvaluation:
    """logits (S, C) float64, one sequence per row; class_weights (C,) as in training."""
    truth, predicted = np.array(rows.labels), logits.argmax(1)
    confidence, correct = ranking.class_confidence(logits, truth)
    bins = ranking.reliability(confidence, correct, low=1 / len(labels))
    loss, _ = losses.classification_loss(torch.from_numpy(logits), torch.from_numpy(truth), class_weights)
    values = {  # measure -> (C, S)
        measure: np.stack([measured(torch.from_numpy(logits), i, measure).numpy() for i in range(len(labels))])
        for measure in MEASURES
    }
    own = truth, np.arange(len(truth))  # of each row its own label
    probability = values["probability"][own]
    metrics = {
        "loss": float(loss),
        "accuracy": float(correct.mean()),
        "accuracy_stderr": ranking.accuracy_stderr(correct),
        "majority": float(np.bincount(truth, minlength=len(labels)).max() / len(truth)),
        "margin": float(values["margin"][own].mean()),
        "ece": ranking.expected_calibration_error(bins),
    }
    shown = labels if len(labels) <= SHOWN_LABELS else ()
    for i, name in enumerate(shown[: None if len(labels) > 2 else 1]):  # of two, one mirrors the other
        metrics[f"length_correlation_{name}"] = ranking.correlation(values["margin"][i], np.array(rows.lengths))
    moments = {
        name: {measure: {"mean": float(v[i].mean()), "std": float(v[i].std())} for measure, v in values.items()}
        for i, name in enumerate(labels)
    }
    reward = {"mean": None, "std": None, "type": "labels", "labels": list(labels), "by_label": moments}
    sides = {name: probability[truth == i] for i, name in enumerate(shown)} or {"all labels": probability}
    lines = [rows.place(i) | {"label": labels[y], "logits": logits[i].tolist()} for i, y in enumerate(truth)]
    worst = [
        rows.place(i)
        | {
            "label": labels[truth[i]], "predicted": labels[predicted[i]], "probability": float(probability[i]),
            "text": rows.ids(i),
        }
        for i in np.argsort(probability, kind="stable")[: settings.num_worst]
    ]  # fmt: skip
    tables = [_confusion_table(labels, truth, predicted)]
    return RewardEvaluation(_report(metrics, reward, bins, sides, (0.0, 1.0), tables), lines, worst)


def _confusion_table(labels: tuple[str, ...], truth: np.ndarray, predicted: np.ndarray) -> Table:
    wrong = np.bincount(truth[predicted != truth], minlength=len(labels))
    rows = []
    for i in sorted(np.argsort(-wrong, kind="stable")[:SHOWN_LABELS]):
        taken = np.bincount(predicted[truth == i], minlength=len(labels))
        often = [j for j in np.argsort(-taken, kind="stable")[:SHOWN_LABELS] if taken[j]]
        as_labels = ", ".join(f"{taken[j]} as {labels[j]}" for j in sorted(often))
        rows.append((labels[i], f"{taken[i]} of {taken.sum()} correct ({as_labels})" if taken.sum() else "no rows"))
    if len(labels) > SHOWN_LABELS:
        rows.append(("...", f"{len(labels) - SHOWN_LABELS} more labels with fewer errors"))
    return "labels of the evaluation rows", rows


def _report(
    metrics: dict[str, float],
    reward: dict[str, Any],
    bins: list[ranking.Bin],
    sides: dict[str, np.ndarray],
    limits: tuple[float, float] | None = None,
    tables: Sequence[Table] = (),
) -> dict[str, Any]:
    """sides: name -> values for the histogram, which reaches over `limits`, None = from the least to the largest."""
    edges = np.histogram_bin_edges(np.concatenate(list(sides.values())), HISTOGRAM_BINS, limits)
    counts = {name: np.histogram(values, edges)[0].tolist() for name, values in sides.items()}
    said = [
        (f"{b.low:.2f} - {b.high:.2f}", f"confidence {b.mean_confidence:.3f}, accuracy {b.accuracy:.3f} ({b.num})")
        for b in bins
    ]
    return {
        "figures": metrics,
        "reward": reward,
        "reliability": [b._asdict() for b in bins],
        "histogram": {"edges": edges.tolist(), **counts},
        "tables": [*tables, ("calibration: confidence and accuracy", said)],
    }

"""Evaluate the scores of held-out rows: accuracy, calibration, length bias, mean and standard deviation, worst rows.

Shapes: G rows (a pair, a ranking or a labeled text), S sequences, P pairs, C labels.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.common.stats.means import accuracy_of, mean_of
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.ops import ranking
from rlhf_cli.ops.losses import ranked_pairs
from rlhf_cli.reward.model.source import MEASURES, measured
from rlhf_cli.training.run.data.inputs import TokenizerBundle, shown_text
from rlhf_cli.training.run.session import Run
from rlhf_cli.training.supervised.samples import image_column

Table = tuple[str, list[tuple[str, str]]]  # title and rows

HISTOGRAM_BINS = 40
# With more labels, tables, plots and metrics show only the most important ones; the manifest has all.
SHOWN_LABELS = 20


class RewardEvaluation(NamedTuple):
    """The evaluation of one step, the same on every rank.

    Attributes:
        report: The JSON file in evaluation/. `figures` holds the metrics without the prefix `eval_`. It may also have
            `reward` (the manifest's entry), `reliability`, `histogram`, and `tables` for the log.
        scores: One JSON line per row.
        worst: The rows with the largest errors, with arrays of token ids in place of text.
    """

    report: dict[str, Any]
    scores: list[dict[str, Any]]
    worst: list[dict[str, Any]]


def record_evaluation(evaluation: RewardEvaluation, step: int, bundle: TokenizerBundle, run: Run) -> dict[str, float]:
    """Write evaluation/ and the worst rows in samples/ on rank 0, and return the metrics to log."""

    def decoded(row: dict[str, Any]) -> dict[str, Any]:
        return {
            key: shown_text(bundle, value) if isinstance(value, np.ndarray) else value for key, value in row.items()
        }

    if run.ranks.is_main:
        write_json(_report_path(run.run_dir, step), {"step": step, **evaluation.report})
        write_rows(run.run_dir / "evaluation" / f"scores_{step:08d}.jsonl", evaluation.scores)
        if evaluation.worst:
            worst = with_kept_images(map(decoded, evaluation.worst), run.run_dir)
            write_rows(run.run_dir / "samples" / f"worst_{step:08d}.jsonl", worst)
    return {f"eval_{name}": value for name, value in evaluation.report["figures"].items()}


def recorded_report(step: int, run: Run) -> dict[str, Any]:
    """Return the report that `record_evaluation` wrote for `step` on rank 0, and {} on other ranks."""
    if not run.ranks.is_main:
        return {}
    return dict(json.loads(_report_path(run.run_dir, step).read_text(encoding="utf-8")))


def rewrite_report(report: dict[str, Any], step: int, run: Run) -> None:
    """Replace the result of `recorded_report`. Rank 0 only."""
    write_json(_report_path(run.run_dir, step), report)


def _report_path(run_dir: Path, step: int) -> Path:
    return run_dir / "evaluation" / f"step_{step:08d}.json"


def evaluate_comparisons(
    kind: str,
    rows: ComparisonRows,
    scores: np.ndarray,
    loss: float,
    num_worst: int,
    reference: str = "chosen",
    units: np.ndarray | None = None,
) -> RewardEvaluation:
    """Evaluate the scores of pairs or rankings. Every row has the same weight, however many pairs it contains.

    Args:
        kind: "pairs" or "rankings".
        scores: Shape (S,), float64.
        loss: The stage's loss on these scores.
        num_worst: The number of pairs with the lowest margins to keep.
        reference: The responses whose mean and standard deviation are reported: "chosen", "rejected" or "all".
        units: Shape (G,), from `held_out_units`. None treats the rows as independent.
    """
    pairs = ranked_pairs(torch.tensor(rows.ranks), torch.tensor(rows.owners))
    better = pairs.better.numpy()
    worse = pairs.worse.numpy()
    differences = scores[better] - scores[worse]

    def mean_per_row(pair_values: np.ndarray) -> np.ndarray:
        return np.bincount(rows.owners[better], pairs.weights.numpy() * pair_values, minlength=len(rows))

    def scores_at(extreme: np.ufunc) -> np.ndarray:
        """Return the scores of all responses that have their row's smallest or largest rank."""
        extreme_ranks = extreme.reduceat(rows.ranks, rows.groups[:-1])
        return scores[rows.ranks == extreme_ranks[rows.owners]]

    accuracies = mean_per_row(ranking.pairwise_accuracy(differences))
    bins = ranking.reliability(*ranking.pair_confidence(differences), low=0.5)
    chosen = scores_at(np.minimum)
    rejected = scores_at(np.maximum)
    response_lengths = rows.lengths - rows.common_starts[rows.owners]
    longer_wins = ranking.pairwise_accuracy(response_lengths[better] - response_lengths[worse])
    metrics = {
        "loss": loss,
        **accuracy_of(accuracies, range(len(rows)) if units is None else units).metrics("accuracy"),
        "margin": float(mean_per_row(differences).mean()),
        "mean_reward": float((np.add.reduceat(scores, rows.groups[:-1]) / rows.counts).mean()),
        "chosen_mean": float(chosen.mean()),
        "chosen_std": float(chosen.std()),
        "rejected_mean": float(rejected.mean()),
        "rejected_std": float(rejected.std()),
        "ece": ranking.expected_calibration_error(bins),
        "length_correlation": ranking.correlation(scores, response_lengths),
        "longer_wins": float(mean_per_row(longer_wins).mean()),
    }
    reference_scores = {"chosen": chosen, "rejected": rejected, "all": scores}[reference]
    reward = {
        "mean": float(reference_scores.mean()),
        "std": float(reference_scores.std()),
        "type": kind,
        "labels": [],
        "reference": reference,
    }
    lines = [_score_line(kind, rows, scores, row) for row in range(len(rows))]
    worst_pairs = np.argsort(differences, kind="stable")[:num_worst]
    worst = [_pair_line(rows, scores, better[pair], worse[pair]) for pair in worst_pairs]
    return RewardEvaluation(_report(metrics, reward, bins, {"chosen": chosen, "rejected": rejected}), lines, worst)


def _score_line(kind: str, rows: ComparisonRows, scores: np.ndarray, row: int) -> dict[str, Any]:
    row_scores = [float(scores[sequence]) for sequence in rows.sequences(row)]
    if kind == "pairs":
        return rows.place(row) | {"chosen_score": row_scores[0], "rejected_score": row_scores[1]}
    ranks = [float(rows.ranks[sequence]) for sequence in rows.sequences(row)]
    return rows.place(row) | {"scores": row_scores, "ranks": ranks}


def _pair_line(rows: ComparisonRows, scores: np.ndarray, chosen: int, rejected: int) -> dict[str, Any]:
    """Describe the pair of the sequences `chosen` and `rejected`."""
    row = rows.owners[chosen]
    start = int(rows.common_starts[row])
    return {
        **rows.place(row),
        "margin": float(scores[chosen] - scores[rejected]),
        "chosen_score": float(scores[chosen]),
        "rejected_score": float(scores[rejected]),
        "prompt": rows.ids(chosen)[:start],
        "chosen": rows.ids(chosen)[start:],
        "rejected": rows.ids(rejected)[start:],
        **image_column(rows.images_of(row)),
    }


def evaluate_labels(
    labels: tuple[str, ...], rows: ComparisonRows, logits: np.ndarray, loss: float, num_worst: int
) -> RewardEvaluation:
    """Evaluate a classifier.

    Args:
        logits: Shape (S, C), float64, with one sequence per row.
        loss: The stage's loss on these logits.
        num_worst: The number of rows with the least probable true labels to keep.
    """
    truth = np.array(rows.labels)
    predicted = logits.argmax(1)
    confidence, correct = ranking.class_confidence(logits, truth)
    bins = ranking.reliability(confidence, correct, low=1 / len(labels))
    values = {  # measure -> (C, S)
        measure: np.stack([measured(torch.from_numpy(logits), i, measure).numpy() for i in range(len(labels))])
        for measure in MEASURES
    }
    true_label = (truth, np.arange(len(truth)))
    probability = values["probability"][true_label]
    metrics = {
        "loss": loss,
        **mean_of(correct, ddof=0).metrics("accuracy"),
        "majority": float(np.bincount(truth, minlength=len(labels)).max() / len(truth)),
        "margin": float(values["margin"][true_label].mean()),
        "ece": ranking.expected_calibration_error(bins),
    }
    shown = labels if len(labels) <= SHOWN_LABELS else ()
    for i, name in enumerate(shown[: None if len(labels) > 2 else 1]):  # of two, one mirrors the other
        metrics[f"length_correlation_{name}"] = ranking.correlation(values["margin"][i], np.array(rows.lengths))
    by_label = {
        name: {measure: {"mean": float(v[i].mean()), "std": float(v[i].std())} for measure, v in values.items()}
        for i, name in enumerate(labels)
    }
    reward = {"mean": None, "std": None, "type": "labels", "labels": list(labels), "by_label": by_label}
    sides = {name: probability[truth == i] for i, name in enumerate(shown)} or {"all labels": probability}
    lines = [rows.place(i) | {"label": labels[y], "logits": logits[i].tolist()} for i, y in enumerate(truth)]
    worst = [
        {
            **rows.place(i),
            "label": labels[truth[i]],
            "predicted": labels[predicted[i]],
            "probability": float(probability[i]),
            "text": rows.ids(i),
        }
        for i in np.argsort(probability, kind="stable")[:num_worst]
    ]
    tables = [_confusion_table(labels, truth, predicted)]
    return RewardEvaluation(_report(metrics, reward, bins, sides, (0.0, 1.0), tables), lines, worst)


def _confusion_table(labels: tuple[str, ...], truth: np.ndarray, predicted: np.ndarray) -> Table:
    wrong = np.bincount(truth[predicted != truth], minlength=len(labels))
    rows = []
    for i in sorted(np.argsort(-wrong, kind="stable")[:SHOWN_LABELS]):
        predictions = np.bincount(predicted[truth == i], minlength=len(labels))
        most_frequent = [j for j in np.argsort(-predictions, kind="stable")[:SHOWN_LABELS] if predictions[j]]
        as_labels = ", ".join(f"{predictions[j]} as {labels[j]}" for j in sorted(most_frequent))
        rows.append(
            (
                labels[i],
                f"{predictions[i]} of {predictions.sum()} correct ({as_labels})" if predictions.sum() else "no rows",
            )
        )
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
    """Build `RewardEvaluation.report`.

    Args:
        sides: The values of each series of the histogram.
        limits: The range of the histogram; None covers all values.
    """
    edges = np.histogram_bin_edges(np.concatenate(list(sides.values())), HISTOGRAM_BINS, limits)
    counts = {name: np.histogram(values, edges)[0].tolist() for name, values in sides.items()}
    calibration = [
        (f"{b.low:.2f} - {b.high:.2f}", f"confidence {b.mean_confidence:.3f}, accuracy {b.accuracy:.3f} ({b.num})")
        for b in bins
    ]
    return {
        "figures": metrics,
        "reward": reward,
        "reliability": [b._asdict() for b in bins],
        "histogram": {"edges": edges.tolist(), **counts},
        "tables": [*tables, ("calibration: confidence and accuracy", calibration)],
    }

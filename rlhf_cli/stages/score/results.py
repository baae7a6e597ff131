"""The metrics that follow from scores.jsonl."""

from __future__ import annotations

import json
from array import array
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.common.stats.means import accuracy_of
from rlhf_cli.data.prepare.held_out import has_few_prompts
from rlhf_cli.data.read.scored_runs import scored_responses, source_scores
from rlhf_cli.ops.ranking import ranking_accuracy
from rlhf_cli.reward.problems import ProblemKeys
from rlhf_cli.reward.quality.accuracy_table import AccuracyTable
from rlhf_cli.stages.score.rows import OUTPUT


def read_lines(run_dir: Path) -> Iterator[dict[str, Any]]:
    with (run_dir / OUTPUT).open(encoding="utf-8") as lines:
        yield from map(json.loads, lines)


def summarise(lines: Iterable[dict[str, Any]]) -> dict[str, float]:
    """Compute the metrics of the lines of scores.jsonl in one pass, keeping only their numbers in memory."""
    stats = _ScoreStats()
    for line in lines:
        stats.add(line)
    return {name: float(value) for name, value in stats.metrics().items()}


def pass_metrics(table: AccuracyTable, ks: Sequence[int]) -> dict[str, float]:
    """pass@k and the majority vote over all benchmarks, for the manifest. Several policies have their names after them.

    The accuracy is `pass@1`, since `accuracy` is that of pairs.
    """
    totals = table.totals()
    metrics = {}
    for entry in totals:
        suffix = f"/{entry['policy']}" if len(totals) > 1 else ""
        for name, estimate in entry["metrics"].items():
            metrics[("pass@1" if name == "accuracy" else name) + suffix] = estimate["mean"]
    num_problems = sum(entry["num_problems"] for entry in totals)
    for name in (f"pass@{k}" for k in ks):
        num_skipped = num_problems - sum(entry["metrics"].get(name, {}).get("num_prompts", 0) for entry in totals)
        if num_skipped or not num_problems:
            notify("skipped_rows", f"{name}: {num_skipped} of {num_problems} problems have too few scores")
    return metrics


class _ScoreStats:
    """Collects the scores, the margins of pairs, and the accuracy of each pair or ranking.

    A row's accuracy is the fraction of its pairs of different rank that are in the right order. Ties count half.
    """

    def __init__(self) -> None:
        self._num_rows = 0
        self._num_unscored = 0
        self._scores = array("d")
        self._margins = array("d")
        self._accuracies = array("d")
        self._prompts: list[Hashable] = []  # a key for each accuracy
        self._prompt_of = ProblemKeys()
        self._by_source: defaultdict[str, array[float]] = defaultdict(lambda: array("d"))

    def add(self, line: dict[str, Any]) -> None:
        self._num_rows += 1
        scores, ranks = (np.array(column, float) for column in scored_responses(line)[1:])
        if line.get("score_margin") is not None:
            self._margins.append(line["score_margin"])
        is_scored = ~np.isnan(scores)  # null has become NaN
        self._num_unscored += int((~is_scored).sum())
        scores = scores[is_scored]
        ranks = ranks[is_scored]
        self._scores.extend(scores)
        if len(set(ranks)) > 1:
            self._accuracies.append(ranking_accuracy(scores, ranks))
            self._prompts.append(self._prompt_of({"prompt": line["prompt"]}) if line.get("prompt") else self._num_rows)
        for name in line.get("by_source", ()):
            self._by_source[name].extend(value for value in source_scores(line, name) if value is not None)

    def metrics(self) -> dict[str, float]:
        scores = np.array(self._scores)
        metrics: dict[str, float] = {"rows": self._num_rows, "texts": len(scores) + self._num_unscored}
        if self._num_unscored:
            metrics["unscored"] = self._num_unscored
        if len(scores):
            metrics |= {"mean": scores.mean(), "std": scores.std(), "min": scores.min(), "max": scores.max()}
        for name, values in self._by_source.items():
            if values:
                metrics[f"mean_{name}"] = float(np.mean(values))
                metrics[f"std_{name}"] = float(np.std(values))
        units = range(len(self._prompts)) if has_few_prompts(self._prompts) else self._prompts
        metrics |= accuracy_of(self._accuracies, units).metrics("accuracy")
        if self._margins:
            metrics["mean_margin"] = float(np.mean(self._margins))
        return metrics

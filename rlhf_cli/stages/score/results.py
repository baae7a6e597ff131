"""The metrics and the preference data that follow from scores.jsonl."""

from __future__ import annotations

import json
from array import array
from collections import Counter, defaultdict
from collections.abc import Container, Hashable, Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np

from rlhf_cli.common.files import write_rows
from rlhf_cli.common.notices import notify
from rlhf_cli.common.stats.means import accuracy_of
from rlhf_cli.data.prepare.held_out import has_few_prompts
from rlhf_cli.data.rows import template_columns
from rlhf_cli.ops.ranking import pass_at_k, ranking_accuracy
from rlhf_cli.options.schema.stages.inference import ScoreSummaryConfig
from rlhf_cli.reward.problems import ProblemKeys
from rlhf_cli.stages.score.rows import OUTPUT, scored_responses, source_scores
from rlhf_cli.store.layout import COMPARISONS


def read_lines(run_dir: Path) -> Iterator[dict[str, Any]]:
    with (run_dir / OUTPUT).open(encoding="utf-8") as lines:
        yield from map(json.loads, lines)


def write_comparisons(
    run_dir: Path, needs: Sequence[tuple[str, ...]] = (), is_relative: bool = False, skipped: Container[int] = ()
) -> int:
    """Rank the different responses of each problem, pair or ranking, unless all score the same. Returns the count.

    Args:
        is_relative: The scores include win rates within consecutive rows, which say nothing about other rows.
        skipped: The indices of lines to omit.
    """
    prompts: dict[Hashable, dict[str, Any]] = {}
    by_group: defaultdict[Hashable, dict[str, float]] = defaultdict(dict)
    lines = (line for index, line in enumerate(read_lines(run_dir)) if index not in skipped)
    for group, line in _with_groups(lines, ProblemKeys(needs), is_relative):
        responses, scores, _ = scored_responses(line)
        for response, score in zip(responses, scores, strict=True):
            if response is not None and score is not None:
                prompts.setdefault(
                    group, {"prompt": line["prompt"]} | template_columns(line) if "prompt" in line else {}
                )
                by_group[group][json.dumps(response)] = score
    rankings = [_ranking(prompts[group], scores) for group, scores in by_group.items() if len(set(scores.values())) > 1]
    write_rows(run_dir / COMPARISONS, rankings)
    return len(rankings)


def _with_groups(
    lines: Iterable[dict[str, Any]], problem_of: ProblemKeys, is_relative: bool
) -> Iterator[tuple[Hashable, dict[str, Any]]]:
    """Each line with a key that it shares with the lines whose scores it can be compared with."""
    for problem, consecutive in groupby(enumerate(lines), lambda row: "prompt" in row[1] and problem_of(row[1])):
        rows = list(consecutive)
        # A judge grades a response without a rival, and grades are comparable throughout the file.
        group = (problem, rows[0][0] if is_relative and len(rows) > 1 else None)
        for number, line in rows:
            yield group if "score" in line else number, line


def _ranking(prompt: dict[str, Any], scores: dict[str, float]) -> dict[str, Any]:
    """A row of comparisons.jsonl, from the scores of responses in JSON. Two texts without a prompt stay a pair."""
    if prompt:
        return {**prompt, "responses": list(map(json.loads, scores)), "scores": list(scores.values())}
    rejected, chosen = map(json.loads, sorted(scores, key=scores.__getitem__))
    return {"chosen": chosen, "rejected": rejected}


def summarise(
    lines: Iterable[dict[str, Any]], settings: ScoreSummaryConfig, needs: Sequence[tuple[str, ...]] = ()
) -> dict[str, float]:
    """Compute the metrics of the lines of scores.jsonl in one pass, keeping only their numbers in memory.

    For pass@k, the rows of one problem (see `problem_key`) are the samples of one task.
    """
    stats = _ScoreStats()
    passes = _PassCounts(settings, ProblemKeys(needs))
    for line in lines:
        stats.add(line)
        if settings.pass_at_k:
            passes.add(line)
    metrics = stats.metrics()
    if settings.pass_at_k:
        metrics |= passes.metrics()
    return {name: float(value) for name, value in metrics.items()}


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


class _PassCounts:
    """Counts the scored samples of each task, and how many of them pass."""

    def __init__(self, settings: ScoreSummaryConfig, problem_of: ProblemKeys):
        self._settings = settings
        self._problem_of = problem_of
        self._num_samples: Counter[bytes] = Counter()
        self._num_passed: Counter[bytes] = Counter()

    def add(self, line: dict[str, Any]) -> None:
        if line.get("score") is None or "prompt" not in line:
            return
        task = self._problem_of(line)
        self._num_samples[task] += 1
        if line["score"] > self._settings.passes_above:
            self._num_passed[task] += 1

    def metrics(self) -> dict[str, float]:
        """Average pass@k over the tasks with at least k samples, and report how many tasks have fewer."""
        num_tasks = len(self._num_samples)
        metrics: dict[str, float] = {"tasks": num_tasks}
        for k in self._settings.pass_at_k:
            rates = [pass_at_k(n, self._num_passed[task], k) for task, n in self._num_samples.items() if n >= k]
            if rates:
                metrics[f"pass@{k}"] = float(np.mean(rates))
            num_skipped = num_tasks - len(rates)
            if num_skipped or not num_tasks:
                notify("skipped_rows", f"pass@{k}: {num_skipped} of {num_tasks} problems have too few scores")
        return metrics

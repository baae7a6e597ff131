"""The metrics and the preference data that follow from scores.jsonl."""

from __future__ import annotations

import json
from array import array
from collections import defaultdict
from collections.abc import Container, Hashable, Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np

from rlhf_cli.data.rows import template_columns
from rlhf_cli.files import write_rows
from rlhf_cli.notices import notify
from rlhf_cli.ops.ranking import pass_at_k, ranking_accuracy
from rlhf_cli.reward.problems import ProblemKeys
from rlhf_cli.schema.stages.inference import ScoreSummaryConfig
from rlhf_cli.stages.score.rows import OUTPUT, scored_responses, source_scores
from rlhf_cli.stats.means import mean_of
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
    """Metrics of lines of scores.jsonl; eight bytes are kept per score. With pass_at_k, the rows of one problem (see
    `problem_key`) are samples of one task.

    rows, texts; mean, std, min, max over all scores; of pairs accuracy, its standard error and the mean margin; of
    rankings the accuracy over pairs of different rank (equal scores count half); tasks and the mean pass@k over those
    with at least k samples.
    """
    rows, all_scores, margins = 0, array("d"), array("d")
    unscored = 0
    right = array("d")  # of each pair or ranking: share of its pairs in the right order
    by_source: defaultdict[str, array[float]] = defaultdict(lambda: array("d"))
    tasks: dict[bytes, tuple[int, int]] = {}  # problem -> samples, correct ones
    problem_of = ProblemKeys(needs)
    for line in lines:
        rows += 1
        scores, ranks = (np.array(column, float) for column in scored_responses(line)[1:])
        if line.get("score_margin") is not None:
            margins.append(line["score_margin"])
        is_scored = ~np.isnan(scores)  # null has become NaN
        unscored += int((~is_scored).sum())
        scores, ranks = scores[is_scored], ranks[is_scored]
        all_scores.extend(scores)
        if len(set(ranks)) > 1:
            right.append(ranking_accuracy(scores, ranks))
        for name in line.get("by_source", ()):
            by_source[name].extend(value for value in source_scores(line, name) if value is not None)
        if settings.pass_at_k and line.get("score") is not None and "prompt" in line:
            task = problem_of(line)
            samples, correct = tasks.get(task, (0, 0))
            tasks[task] = samples + 1, correct + (line["score"] > settings.passes_above)
    found = np.array(all_scores)
    metrics: dict[str, Any] = {"rows": rows, "texts": len(found) + unscored}
    if unscored:
        metrics["unscored"] = unscored
    if len(found):
        metrics |= {"mean": found.mean(), "std": found.std(), "min": found.min(), "max": found.max()}
    for name, values in by_source.items():
        metrics |= {f"mean_{name}": np.mean(values), f"std_{name}": np.std(values)} if values else {}
    metrics |= mean_of(right, ddof=0).metrics("accuracy")
    if margins:
        metrics["mean_margin"] = np.mean(margins)
    if settings.pass_at_k:
        metrics["tasks"] = len(tasks)
    for k in settings.pass_at_k:
        passed = [pass_at_k(samples, correct, k) for samples, correct in tasks.values() if samples >= k]
        if passed:
            metrics[f"pass@{k}"] = np.mean(passed)
        if len(passed) < len(tasks) or not tasks:
            notify("skipped_rows", f"pass@{k}: {len(tasks) - len(passed)} of {len(tasks)} problems have too few scores")
    return {name: float(value) for name, value in metrics.items()}

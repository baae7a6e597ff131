"""The file of `generate`, `evaluate` or `score` as one row for each response, with only the run's own results.

A line also has the columns of the dataset, under any name that the run did not need: `score`, if it had no reward.
"""

from __future__ import annotations

import json
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from rlhf_cli.common.presence import is_file
from rlhf_cli.data.kept_images import IMAGES
from rlhf_cli.data.read.scored_runs import scored_responses, source_scores
from rlhf_cli.data.rows import PROMPT_ROW
from rlhf_cli.reporting.plots import Row
from rlhf_cli.reporting.tables import JUDGE, REWARD
from rlhf_cli.store.layout import SCORES, is_run

RESPONSES = "responses.jsonl"
OF_PROMPT = ("prompt", "prompt_messages", IMAGES, "reference")
OF_GENERATION = ("policy", PROMPT_ROW, "ending", "num_tokens")
CORRUPT = (ValueError, TypeError, LookupError, AttributeError, RecursionError)


class ResultFile:
    """`path` need not exist."""

    def __init__(self, run_dir: Path):
        self.path = run_dir / (SCORES if is_file(run_dir / SCORES) else RESPONSES)

    def rows(self, line: Row) -> list[Row]:
        """Return the responses of a line; none if it is corrupt."""
        if self.path.name == SCORES:
            with suppress(*CORRUPT):
                return _scored(line)
            return []
        results = self.results.get(str(line.get("policy")), set())
        if line.get("sample") != 0:  # the judge reads only first responses
            results = results - {JUDGE}
        row = _only(line, *OF_PROMPT, *OF_GENERATION, "response", "sample", *results)
        return [row] if isinstance(row.get("response"), str | list) else []

    @cached_property
    def results(self) -> dict[str, set[str]]:
        """By policy, the columns that an evaluation has written. `read_run` reports a corrupt evaluation.json."""
        with suppress(OSError, *CORRUPT):
            stored = json.loads(self.path.with_name("evaluation.json").read_bytes())
            metrics = {name for policy in stored["policies"].values() for name in policy}
            has_sources = any(name.startswith(f"{REWARD}/") for name in metrics)
            scores = {"score", "by_source"} if has_sources else {"score"} if REWARD in metrics else set()
            is_judged = JUDGE in stored or any(JUDGE in rates for rates in stored["win_rates"].values())
            first, *others = stored["policies"]
            return {first: scores} | dict.fromkeys(others, scores | {JUDGE} if is_judged else scores)
        return {}


def has_foreign_scores(file: Path) -> bool:
    """Whether a file has the responses of a run without a reward, so that a column `score` is the dataset's."""
    if file.name != RESPONSES or not is_run(file.parent):
        return False
    return not any("score" in columns for columns in ResultFile(file.parent).results.values())


def _scored(line: Row) -> list[Row]:
    """The sides of a pair and the places of a ranking stand in for policies. `group` keeps them with their line."""
    responses, scores, ranks = scored_responses(line)
    by_source = {name: source_scores(line, name) for name in line.get("by_source", ())}
    rows = []
    for place, (response, score, rank) in enumerate(zip(responses, scores, ranks, strict=True)):
        row = _only(line, *OF_PROMPT) | {"sample": 0, "score": score}
        row["response"] = line["text"] if response is None else response
        row["by_source"] = {name: values[place] for name, values in by_source.items()}
        if "scores" in line:
            row |= {"policy": f"response {place + 1}", "given_rank": rank, "group": line["source"]}
        elif "score" not in line:
            row |= {"policy": ("chosen", "rejected")[place], "group": line["source"]}
        elif response is None:  # texts have no prompt in common
            row["group"] = line["source"]
        elif PROMPT_ROW in line:
            row |= _only(line, *OF_GENERATION)
        rows.append(row)
    return rows


def _only(line: Row, *names: str) -> Row:
    return {name: line[name] for name in names if name in line}

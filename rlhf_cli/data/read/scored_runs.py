"""Read a run of `rlhf score`. SFT takes the correct responses, or without a verifier the best of each ranking."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.data.parse.samples import PROBLEM_NUMBER, has_verdict
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.store.layout import COMPARISONS, SCORES, is_run
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.store.run_files import read_run_config


def rows_to_imitate(output: Path) -> Path:
    """Return the file that SFT reads for a run's output. Comparisons lack the problems that are always solved."""
    return output.with_name(SCORES) if _has_verdicts(_first_score(output.parent)) else output


def selection_problem(file: Path) -> str | None:
    """Describe the problem if a file has the rows of a run of `rlhf score`, and SFT would train on bad ones too."""
    run_dir = file.parent
    first = _first_score(run_dir) if file.name in (SCORES, COMPARISONS) else {}
    if "score" not in first or _has_verdicts(first):  # a pair or a ranking has its own best response
        return None
    sources = read_run_config(run_dir)["reward"]["sources"]
    if any(RewardSourceConfig(type=each["type"], verifier=each.get("verifier")).is_verifier for each in sources):
        return (
            f"{run_dir} has not stored which responses are correct, so SFT would train on wrong ones. Run its"
            " `rlhf score` command again, with another run_dir"
        )
    if file.name == SCORES:
        return (
            f"{run_dir} has scores, but has not stored which responses are correct, so SFT would train on the worst"
            " too. Score them again with a verifier, or with score.comparisons=true to train on the best of each"
            " problem. To train on all, name the data that was scored"
        )
    return None


def scored_responses(line: Mapping[str, Any]) -> tuple[list[Any], list[Any], list[int]]:
    """Read the responses of a line of scores.jsonl, their scores and their ranks. A plain text has no response."""
    if "scores" in line:
        return line["responses"], line["scores"], line["ranks"]
    if "score" in line:
        return [line.get("response") if "prompt" in line else None], [line["score"]], [1]
    return [line["chosen"], line["rejected"]], [line["chosen_score"], line["rejected_score"]], [1, 2]


def source_scores(line: Mapping[str, Any], name: str) -> list[Any]:
    """Read one source's scores of the same responses."""
    scores = line["by_source"][name]
    if isinstance(scores, dict):
        return [scores["chosen"], scores["rejected"]]
    return scores if isinstance(scores, list) else [scores]


def _has_verdicts(line: dict[str, Any]) -> bool:
    """The verdict on a response comes with the number of its problem. A column `correct` alone is that of the data."""
    return has_verdict(line) and (PROBLEM_NUMBER in line or "prompt" not in line)


def _first_score(run_dir: Path) -> dict[str, Any]:
    """Return the first line of scores.jsonl; {} for any other folder, or a corrupt file, which its reader reports."""
    if is_run(run_dir) and read_manifest(run_dir).get("stage") == "score":
        with suppress(OSError, ValueError, TypeError), (run_dir / SCORES).open("rb") as lines:
            return dict(json.loads(lines.readline()))
    return {}

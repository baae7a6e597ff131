"""Read the responses that a run of any release has stored, also while it trains. See docs/reference/runs.md."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rlhf_cli.common.lines import scan_lines
from rlhf_cli.common.presence import entries
from rlhf_cli.data.kept_images import image_paths

ROLLOUTS = "rollouts"  # the folder in a run directory
SOURCE_PREFIX = "reward/"


@dataclass(frozen=True)
class StoredResponse:
    """One response. A value that its file does not have is None.

    Attributes:
        group: Equal for the responses of a file that were sampled for one prompt and compared with each other.
        prompt_row: Identifies the prompt throughout the run.
        images: The paths of the prompt's images.
        text: What the policy generated, without tool results. `reward.rules` are matched against it.
        score: The reward after normalization, penalties and rules.
        by_source: Each reward source's own score, where the source applies.
        row: All columns, such as `response` with the messages of an episode.
    """

    text: str
    group: int = 0
    prompt: str = ""
    prompt_row: int | None = None
    ending: str | None = None
    num_tokens: int | None = None
    score: float | None = None
    advantage: float | None = None
    reference: Any = None
    by_source: Mapping[str, float] = field(default_factory=dict)
    row: Mapping[str, Any] = field(default_factory=dict)
    images: tuple[str, ...] = ()


def rollout_path(run_dir: Path, iteration: int) -> Path:
    return run_dir / ROLLOUTS / f"iteration_{iteration:08d}.jsonl"


def rollout_files(run_dir: Path) -> dict[int, Path]:
    """The files in rollouts/ by iteration, in order."""
    return numbered_files(run_dir / ROLLOUTS, r"iteration_([0-9]+)\.jsonl")


def training_files(run_dir: Path) -> dict[int, Path]:
    """The file of each iteration whose responses are stored, in order, by its `step` in metrics.jsonl.

    An iteration without a file in rollouts/ may have one in samples/.
    """
    samples = run_dir / "samples"
    # These files are numbered by the iterations before theirs.
    files = {number + 1: path for number, path in numbered_files(samples, r"iteration_([0-9]+)\.jsonl").items()}
    files |= {
        number: path / "generated.jsonl" for number, path in numbered_files(samples, r"iteration_([0-9]+)").items()
    }
    return dict(sorted((files | rollout_files(run_dir)).items()))


def evaluation_files(run_dir: Path) -> dict[int, Path]:
    """The responses to held-out prompts, in order, by the number of iterations that precede the evaluation."""
    return numbered_files(run_dir / "samples", r"eval_([0-9]+)\.jsonl")


def step_files(run_dir: Path) -> dict[int, Path]:
    """The samples of a supervised stage, in order, by step."""
    return numbered_files(run_dir / "samples", r"step_([0-9]+)\.jsonl")


def stored_prompt(row: Mapping[str, Any]) -> Any:
    """A row's prompt: its messages if the row has them, and otherwise its text."""
    messages = row.get("prompt_messages")
    return messages if isinstance(messages, list) else row.get("prompt")


def stream_responses(
    path: Path,
    on_corrupt: Callable[[int], None] = lambda number: None,
    rows_of: Callable[[dict[str, Any]], list[dict[str, Any]]] = lambda line: [line],
) -> Iterator[StoredResponse]:
    """Read one of these files, which is empty if a resumed run has just removed it. Raises OSError.

    Args:
        rows_of: Gives the responses of a line, for a file of another layout.
    """
    group = -1
    last_key = None
    with suppress(FileNotFoundError):
        for number, _, line in scan_lines(path):
            rows = [] if line is None else rows_of(line)
            if not rows or not all(isinstance(row.get("response"), str | list) for row in rows):
                on_corrupt(number)
                continue
            key = (rows[0].get("group"), rows[0].get("prompt_row"), rows[0].get("prompt"))
            if key != last_key:  # files in samples/ have no column `group`, but a group's rows are consecutive
                group += 1
            last_key = key
            yield from (response_of(row, group) for row in rows)


def response_of(row: Mapping[str, Any], default_group: int = 0) -> StoredResponse:
    """Interpret a row. A value of the wrong type counts as missing."""
    scores = {name: _number(value) for name, value in row.items() if name.startswith(SOURCE_PREFIX)}
    scores |= {name: _number(value) for name, value in (_typed(row.get("by_source"), dict) or {}).items()}
    group = _typed(row.get("group"), int)
    return StoredResponse(
        text=_sampled_text(row),
        group=default_group if group is None else group,
        prompt=_typed(row.get("prompt"), str) or "",
        prompt_row=_typed(row.get("prompt_row"), int),
        ending=_typed(row.get("ending"), str),
        num_tokens=_typed(row.get("tokens"), int),
        score=_number(row.get("score")),
        advantage=_number(row.get("advantage")),
        reference=row.get("reference"),
        by_source={name.removeprefix(SOURCE_PREFIX): score for name, score in scores.items() if score is not None},
        row=row,
        images=tuple(image_paths(row.get("prompt_messages"))),
    )


def _sampled_text(row: Mapping[str, Any]) -> str:
    episode = _typed(row.get("episode"), dict) or {}
    for text in (row.get("sampled_text"), episode.get("text"), row["response"]):
        if isinstance(text, str):
            return text
    turns = [message for message in row["response"] if isinstance(message, dict) and message.get("role") == "assistant"]
    return "\n\n".join(_typed(turn.get("content"), str) or "" for turn in turns)


def _typed(value: Any, kind: type) -> Any:
    return value if type(value) is kind else None


def _number(value: Any) -> float | None:
    is_number = type(value) in (int, float) and abs(value) < 1e300  # false for NaN
    return float(value) if is_number else None


def numbered_files(folder: Path, pattern: str) -> dict[int, Path]:
    """The entries of a folder whose names match the pattern, by the number in its first group, in order."""
    matches = ((re.fullmatch(pattern, path.name), path) for path in entries(folder, "*"))
    return dict(sorted((int(match[1]), path) for match, path in matches if match))

"""Stored responses by their prompt. Of a responses.jsonl, which may be large, only scores and offsets are kept."""

from __future__ import annotations

import math
from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable
from hashlib import blake2b
from pathlib import Path
from statistics import fmean
from typing import Any

from rlhf_cli.commands.report.images import image_key, row_images
from rlhf_cli.common.lines import row_at
from rlhf_cli.data.kept_images import IMAGES, with_text
from rlhf_cli.data.rows import Message, plain_prompt
from rlhf_cli.reporting.analysis.result_file import RESPONSES, ResultFile
from rlhf_cli.reporting.plots import Row, as_number
from rlhf_cli.reporting.tables import JUDGE

Prompt = bytes  # a digest of its text, its images, and how often it has occurred in the file before
Responses = dict[Prompt, Row]  # stored rows, with the paths of the images and perhaps a score


class ResponseIndex:
    """The responses of a run of `generate`, `evaluate` or `score`.

    Attributes:
        offsets: By policy and prompt, where the first response is stored.
        sources: The reward sources whose scores the rows have apart from the total.
        verdicts: By policy, the judge's verdict on each first response.
    """

    def __init__(self, run_dir: Path):
        self.run_dir = run_dir
        self.file = ResultFile(run_dir)
        self.offsets: dict[str, dict[Prompt, int]] = {}
        self.sources: set[str] = set()
        self.verdicts: defaultdict[str, list[Any]] = defaultdict(list)
        self.has_scores = False
        self._scores: defaultdict[tuple[str, str | None], array[float]] = defaultdict(lambda: array("d"))
        self._keys: defaultdict[str, _PromptKeys] = defaultdict(_PromptKeys)

    def add(self, offset: int, line: Row) -> None:
        for row in self.file.rows(line):
            self._add(offset, row)

    def _add(self, offset: int, row: Row) -> None:
        policy = _policy(row)
        if row.get("sample") == 0:
            prompt = b"%d" % offset if "group" in row else self._keys[policy].of(_shown(row, self.run_dir))
            self.offsets.setdefault(policy, {})[prompt] = offset
            self.verdicts[policy].append(as_number(row.get(JUDGE)))
        by_source = row["by_source"] if isinstance(row.get("by_source"), dict) else {}
        self.sources.update(by_source)
        self.has_scores |= row.get("score") is not None
        for source, score in (by_source | ({None: row["score"]} if "score" in row else {})).items():
            number = as_number(score)
            self._scores[policy, source].append(math.nan if number is None else number)

    def read(self, policy: str, prompts: Iterable[Prompt]) -> Responses:
        """Read a policy's first response to each of these prompts, as far as it has one."""
        offsets = self.offsets[policy]
        with self.file.path.open("rb") as file:
            lines = {key: self.file.rows(row_at(file, offsets[key])) for key in prompts if key in offsets}
        return {key: _shown(row, self.run_dir) for key, rows in lines.items() for row in rows if _policy(row) == policy}

    def prompt_means(self, policy: str, source: str | None, num_prompts: int, per_prompt: int) -> list[float | None]:
        """Average a policy's scores on each prompt. Without a source, the total."""
        scores = self._scores[policy, source]
        if len(scores) != num_prompts * per_prompt:
            raise ValueError(f"{RESPONSES} lacks responses of {policy}")
        groups = (scores[start : start + per_prompt] for start in range(0, len(scores), per_prompt))
        known = ([score for score in group if not math.isnan(score)] for group in groups)
        return [fmean(group) if group else None for group in known]


def by_prompt(rows: Iterable[Row], run_dir: Path) -> Responses:
    keys = _PromptKeys()
    return {keys.of(row): row for row in (_shown(row, run_dir) for row in rows)}


class _PromptKeys:
    """Evaluations ask in the same order, so the same prompt twice is told apart by its turn."""

    def __init__(self) -> None:
        self._seen = Counter[bytes]()

    def of(self, shown: Row) -> Prompt:
        content = ascii([_prompt_text(shown.get("prompt")), *map(image_key, shown[IMAGES])])
        digest = blake2b(content.encode(), digest_size=16).digest()
        turn = self._seen[digest]
        self._seen[digest] += 1
        return digest + str(turn).encode() if turn else digest


def _policy(row: Row) -> str:
    return str(row.get("policy", "response"))


def _shown(row: Row, run_dir: Path) -> Row:
    return row | {IMAGES: row_images(row, run_dir)}


def _prompt_text(prompt: Any) -> str:
    """A prompt of responses.jsonl, text or messages, without a template."""
    if not isinstance(prompt, list):
        return str(prompt)
    messages = (message if isinstance(message, dict) else {} for message in with_text(prompt))
    return plain_prompt([Message(str(message.get("role")), str(message.get("content"))) for message in messages])

"""Choose the stored responses to analyze, so that time and memory do not grow with the run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import groupby
from pathlib import Path

from rlhf_cli.reporting.analysis.stored import StoredResponse, stream_responses

MAX_RESPONSES = 20_000
MAX_BYTES = 12_000_000  # of their text
MAX_FILES = 1000
PROMPT_CHARS = 500  # of a prompt's start, and of its end
MIN_END_GROUPS = 32  # at each end of a run; fewer prompts cannot show a significant change
MAX_END_RESPONSES = 512

ByIteration = dict[int, list[StoredResponse]]


def cost(responses: Iterable[StoredResponse]) -> float:
    """The fraction of the limits that these responses use."""
    sizes = (len(response.text.encode("utf-8", "replace")) for response in responses)
    return sum(max(size / MAX_BYTES, 1 / MAX_RESPONSES) for size in sizes)


def whole_run(files: Mapping[int, Path]) -> ByIteration:
    """All responses if they are within the limits, else the first groups of iterations all over the run."""
    numbers = list(files)
    if len(numbers) > MAX_FILES:
        numbers = [numbers[i * len(numbers) // MAX_FILES] for i in range(MAX_FILES)]
    chosen: ByIteration = {}
    used = 0.0
    for position, number in enumerate(numbers, start=1):
        for group in _groups(files[number]):
            if used >= position / len(numbers):
                break
            chosen.setdefault(number, []).extend(group)
            used += cost(group)
    return chosen


def one_end(files: Mapping[int, Path], is_start: bool) -> ByIteration:
    """The responses of the first or last tenth of a run; of up to a third if that has too few prompts."""
    numbers = sorted(files, reverse=not is_start)
    chosen: ByIteration = {}
    num_groups = 0
    num_responses = 0
    used = 0.0
    for position, number in enumerate(numbers[: max(1, len(numbers) // 3)]):
        if position >= len(numbers) / 10 and num_groups >= MIN_END_GROUPS:
            break
        for group in _groups(files[number]):
            if used >= 0.25 or (num_responses >= MAX_END_RESPONSES and num_groups >= 2 * MIN_END_GROUPS):
                return chosen
            chosen.setdefault(number, []).extend(group)
            num_groups += 1
            num_responses += len(group)
            used += cost(group)
    return chosen


def _groups(path: Path) -> Iterator[list[StoredResponse]]:
    for _, group in groupby(stream_responses(path), lambda response: response.group):
        yield [
            replace(each, prompt=_shortened(each.prompt), reference=_shortened_repr(each.reference), row={})
            for each in group
        ]


def _shortened(prompt: str) -> str:
    return prompt if len(prompt) <= 2 * PROMPT_CHARS else f"{prompt[:PROMPT_CHARS]} {prompt[-PROMPT_CHARS:]}"


def _shortened_repr(value: object) -> str | None:
    return None if value is None else _shortened(repr(value))

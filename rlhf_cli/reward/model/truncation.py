"""Shorten a reward model's input, so that it still has its template, its question and its response."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from rlhf_cli.data.render.images import ImageSpans
from rlhf_cli.data.rows import Message
from rlhf_cli.errors import DataError
from rlhf_cli.reward.source import ScoredText

PLACEHOLDER = "."
# The ranks of tokens that are kept before any content: images and both ends of the input, then the template's text.
REQUIRED = -2
TEMPLATE = -1


class ImagesTooLong(DataError):
    """The tokens of a prompt's images alone reach the maximum length."""


class Kept(NamedTuple):
    """The positions that remain of an input. is_refused: its response had to be whole, and is not."""

    positions: Sequence[int]
    is_refused: bool = False


def kept_positions(
    text: ScoredText,
    ids: list[int],
    encode: Callable[[ScoredText], list[int]],
    max_length: int,
    keeps_response: bool,
    images: ImageSpans = (),
    has_system_prompt: bool = False,
) -> Kept:
    """Choose at most `max_length` positions of an input.

    The response, the last user message and the earlier conversation share the room equally, and a part that needs less
    leaves it to the others. Each loses its middle, since a question or an answer may be at either end.

    Args:
        ids: The tokens of `text`.
        encode: Gives the tokens of any other text, without truncation.
        keeps_response: The prompt's parts share only the room that the response leaves.
        has_system_prompt: The template has a default one, which then counts as a part of the earlier conversation.

    Raises:
        ImagesTooLong: The images leave no room for text.
    """
    if len(ids) <= max_length:
        return Kept(range(len(ids)))
    ranks = np.full(len(ids), TEMPLATE)
    ranks[[0, -1]] = REQUIRED
    for span in images:
        ranks[span.start : span.end] = REQUIRED
    limit = len(ids)
    shortened = _without_parts(text, has_system_prompt and keeps_response)
    for number, (longer, shorter) in enumerate(pairwise([ids, *map(encode, shortened)])):
        start = min(common_length(longer, shorter), limit)
        end = min(len(longer) - common_length(longer[start:][::-1], shorter[start:][::-1]), limit)
        part = start + np.flatnonzero(ranks[start:end] != REQUIRED)
        distances = np.arange(len(part))
        if number or not keeps_response:
            ranks[part] = np.minimum(distances, distances[::-1])
        limit = start
    if (ranks == REQUIRED).sum() > max_length:
        num_tokens = sum(span.end - span.start for span in images)
        raise ImagesTooLong(
            f"{text.source or 'a prompt'}: its images take {num_tokens} tokens, and the reward model reads {max_length}"
        )
    positions = sorted(np.lexsort((-np.arange(len(ids)), ranks))[:max_length].tolist())  # a tie goes to the later token
    return Kept(positions, keeps_response and bool((ranks <= TEMPLATE).sum() > max_length))


def _without_parts(text: ScoredText, has_system_prompt: bool) -> Iterator[ScoredText]:
    """Remove one part after the other, from the last. The tokens that change show where it is, in any template."""
    text = replace(text, response=PLACEHOLDER, opening="", message=None, steps=(), episode=None)
    yield text
    if isinstance(text.prompt, str):
        yield replace(text, prompt="")
        return
    question = Message("user", PLACEHOLDER)
    last = max((index for index, message in enumerate(text.prompt) if message.role == "user"), default=0)
    yield replace(text, prompt=(*text.prompt[:last], question))
    system = (Message("system", PLACEHOLDER),) if has_system_prompt else ()
    yield ScoredText((*system, question), PLACEHOLDER)


def common_length(first: Sequence[int], second: Sequence[int]) -> int:
    return next(
        (i for i, (a, b) in enumerate(zip(first, second, strict=False)) if a != b), min(len(first), len(second))
    )

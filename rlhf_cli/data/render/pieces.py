"""Encode the pieces of a text separately, with the tokens that they have within it and in bounded memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any

import numpy as np

from rlhf_cli.data.render.loss_mask import BoundaryCheck

PIECE_CHARS = 1 << 20  # longer texts are tokenised in pieces: a fast tokenizer needs about 100 bytes per character
BATCH_CHARS = 1 << 22
BOUNDARY_CHARS = 8  # on each side of a position, to find out whether a token spans it
CONTEXT_CHARS = 48  # enough to hold the last special token before a segment
# Two Unicode noncharacters, which stand where no token may span, and are not encoded themselves.
TOKEN_BREAK = "\ufdd0\ufdef"


def text_encoder(tokenizer: Any) -> Callable[[list[str]], list[list[int]]]:
    """A function from texts to token ids without BOS and EOS. It skips the offsets that transformers would compute."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    tokenizer("", add_special_tokens=False)  # resets the padding and truncation that an earlier call left behind

    def encode(texts: list[str]) -> list[list[int]]:
        if backend is None:
            return list(tokenizer(texts, add_special_tokens=False, verbose=False).input_ids)
        return [encoding.ids for encoding in backend.encode_batch_fast(texts, add_special_tokens=False)]

    return encode


def encode_in_context(tokenizer: Any, needs_context: bool, texts: Iterable[tuple[str, str]]) -> Iterator[np.ndarray]:
    """Token ids (T,) int32 of each text, with a bounded number of characters in work at a time.

    texts: each with the end of the text before it, "" at the start of a row. Where that matters to the tokenizer, both
    are encoded together and the tokens of the earlier text are removed.
    """
    encode = text_encoder(tokenizer)
    for part in in_parts(texts, lambda text: len(text[0]), BATCH_CHARS):
        if not needs_context:
            part = [(text, "") for text, _ in part]
        # The responses to one prompt repeat it.
        different = list(dict.fromkeys(piece for text, before in part for piece in (before + text, before)))
        found = dict(zip(different, encode(different), strict=True))
        for text, before in part:
            ids = _after(found[before], found[before + text])
            if ids is None:  # a token spans both texts
                line_break, joined, alone = encode(["\n", "\n" + text, text])
                ids = _after(line_break, joined) or alone
            yield np.array(ids, np.int32)


def _after(start: list[int], ids: list[int]) -> list[int] | None:
    """`ids` without `start`, or None if they do not begin with it."""
    if not start:
        return ids
    return ids[len(start) :] if ids[: len(start)] == start else None


def pieces_of(text: str) -> list[str]:
    """The parts of a text that are encoded separately."""
    return [piece for part in text.split(TOKEN_BREAK) for piece in cut_long_text(part)]


def cut_long_text(text: str) -> list[str]:
    """A long text in pieces that end after a line break before a word, where tokenizers part words anyway."""
    pieces, start = [], 0
    while len(text) - start > PIECE_CHARS:
        end = start + PIECE_CHARS
        at = text.rfind("\n", start, end - 1)
        while at > start and text[at + 1].isspace():
            at = text.rfind("\n", start, at)
        end = at + 1 if at > start else end
        pieces.append(text[start:end])
        start = end
    return [*pieces, text[start:]]


def boundary_check(tokenizer: Any, jinja: str) -> BoundaryCheck:
    encode = text_encoder(tokenizer)
    # An added token is never merged with its neighbors, but it may absorb the whitespace next to it.
    added = tokenizer.added_tokens_decoder.values()
    source = jinja + tokenizer.eos_token
    marks = tuple(t.content for t in added if t.content.strip() and t.content in source and not (t.lstrip or t.rstrip))

    @cache  # the text on one side is the template's, and that on the other side is short
    def is_apart(before: str, after: str) -> bool:
        alone, joined = encode([before, before + after])
        return joined[: len(alone)] == alone

    def is_token_boundary(text: str, position: int) -> bool:
        if text.endswith(marks, 0, position) or text.startswith(marks, position):
            return True
        width = BOUNDARY_CHARS
        if text[position : position + 1].isspace():
            width = CONTEXT_CHARS  # a mark may follow
        elif text[position - 1 : position] == "\n" and text[position : position + 1].isalnum():
            width = 1  # the usual case; a merge would show at the first letter, and the cache stays small
        return is_apart(text[max(0, position - BOUNDARY_CHARS) : position], text[position : position + width])

    return is_token_boundary


def in_parts[T](items: Iterable[T], size: Callable[[T], int], enough: int) -> Iterator[list[T]]:
    """All items in their order, so many at a time that their sizes together are enough."""
    part: list[T] = []
    total = 0
    for item in items:
        part.append(item)
        total += size(item)
        if total >= enough:
            yield part
            part, total = [], 0
    if part:
        yield part

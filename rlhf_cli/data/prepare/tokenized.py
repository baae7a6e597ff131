"""Decide whether SFT trains on the `input_ids` of a file, and check them against the model's tokenizer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np

from rlhf_cli.data.arrays import Tokens
from rlhf_cli.data.parse.fields import Fields
from rlhf_cli.data.parse.formats import fitting_formats
from rlhf_cli.data.parse.layouts import CONTENT_COLUMNS
from rlhf_cli.data.parse.tokenized import has_loss_mask, parse_tokenized
from rlhf_cli.data.read.sources import Source
from rlhf_cli.data.render.tokenize import Encoder
from rlhf_cli.data.rows import INPUT_IDS, NO_FILTERS, ParsedRow, Row, RowError, TokenizedRow, half_character
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema.data import TextDataConfig

MATCHED_CHARS = 16  # too many for the ids of another tokenizer to spell by chance


def trains_on_ids(source: Source, first: Row, tokenizer: Any | None) -> bool:
    """Return whether a file is read as tokenized, given its first row.

    If the row also has text that SFT can train on, its ids are used only if they have a loss mask.

    Args:
        tokenizer: Checks the ids against the row's text; None if there is none yet.

    Raises:
        DataError: The ids would be used, but are invalid or those of another tokenizer.
    """
    if not isinstance(source.data, TextDataConfig) or INPUT_IDS not in Fields(*first):
        return False
    formats = fitting_formats(first.values)
    text_formats = [name for name in formats if name != "prompts"]
    is_masked = has_loss_mask(first.values)
    if text_formats and not is_masked:
        return False
    if formats and tokenizer is not None:
        _check_against_text(source, first, text_formats, tokenizer)
    if formats and not is_masked and source.data.loss_on == "auto":
        source.warn(f"{source.path}: input_ids have no labels or completion_mask, so the prompts are trained too")
    return True


def reject_unread_mask(row: ParsedRow) -> None:
    """Raise RowError for a row that would be read as text although it has ids with a loss mask."""
    if row.columns.get(INPUT_IDS) is not None and has_loss_mask(row.columns):
        advice = "put the tokenized rows into a file of their own, or set data.format to train on the text of all"
        raise RowError(row.source, "input_ids with a loss mask, which the file's first row lacks", advice)


def _check_against_text(source: Source, row: Row, text_formats: list[str], tokenizer: Any) -> None:
    """Raise DataError if the ids cannot stand for the row's text."""
    as_text = (
        f". To train on the text without the loss mask, set data.format={text_formats[-1]}" if text_formats else ""
    )
    try:
        parsed = parse_tokenized(Fields(*row))
    except RowError as error:
        if text_formats and source.data.on_bad_row == "error":
            raise DataError(f"{error}{as_text}") from None
        return  # it is reported when the row is read
    if not _decodes_to_own_text(row, parsed, tokenizer):
        raise DataError(
            f"{row.source}: input_ids do not decode to the row's text, so they may come from another tokenizer. Use"
            f" this model's tokenizer, or train on the ids as they are with data.format=tokenized{as_text}"
        )


def _decodes_to_own_text(row: Row, parsed: TokenizedRow, tokenizer: Any) -> bool:
    """Return whether the ids share a passage with the text. They may be truncated, and may include a template."""
    ids = [token for tokens in parsed.sequences for token in tokens.input_ids.tolist()]
    if not set(ids) <= set(tokenizer.get_vocab().values()):
        return False

    def spelled(token_ids: list[int]) -> str:
        return "".join(tokenizer.decode(token_ids, skip_special_tokens=True).split())

    contents = _strings([value for name, value in row.values.items() if name in CONTENT_COLUMNS])
    texts = [spelled(tokenizer.encode(text, add_special_tokens=False, verbose=False)) for text in contents]
    decoded = spelled(ids)
    size = min(MATCHED_CHARS, len(decoded), max(map(len, texts), default=0))
    passages = {decoded[start : start + size] for start in range(len(decoded) - size + 1)}
    return not size or any(text[start : start + size] in passages for text in texts for start in range(len(text)))


def _strings(value: Any) -> Iterator[str]:
    """Yield the texts within a value, without the roles of messages."""
    if isinstance(value, dict):
        value = [item for key, item in value.items() if key not in ("role", "from", "type")]
    if isinstance(value, list):
        for item in value:
            yield from _strings(item)
    elif isinstance(value, str) and half_character(value) is None:
        yield value


class TokenCheck:
    """Checks tokenized rows against a tokenizer, and applies the data options that concern them."""

    def __init__(self, data: TextDataConfig, encoder: Encoder):
        self._data = data
        self._tokenizer = encoder.tokenizer
        self._processor = encoder.processor
        self._first_places: dict[int, dict[bool, str]] = {}  # by source, of a row with and one without a mask

    @cached_property
    def _last_id(self) -> int:
        return int(max(self._tokenizer.get_vocab().values()))

    def for_training(self, source: Source, row: TokenizedRow) -> TokenizedRow:
        """Return the row with int32 ids, the mask of `data.loss_on`, and a text for any filters. Raises DataError."""
        loss_on = self._data.loss_on
        if loss_on == "completion" and not row.has_mask:
            raise DataError(f"{row.source}: data.loss_on=completion needs labels or a completion_mask beside input_ids")
        if loss_on == "auto":
            self._warn_of_missing_mask(source, row)
        sequences = []
        for ids, mask in row.sequences:
            self._check_ids(ids, row.source)
            sequences.append(self._without_padding(ids.astype(np.int32), mask | (loss_on == "all"), row.source))
        if self._data.filters != NO_FILTERS:
            texts = (self._tokenizer.decode(ids.tolist(), skip_special_tokens=True) for ids, _ in sequences)
            row = replace(row, text="\n".join(texts))
        return replace(row, sequences=tuple(sequences))

    def _warn_of_missing_mask(self, source: Source, row: TokenizedRow) -> None:
        places = self._first_places.setdefault(source.number, {})
        places.setdefault(row.has_mask, row.source)
        if len(places) > 1:
            problem = f"has no loss mask, unlike {places[True]}, so all its tokens are trained"
            source.warn(f"{places[False]}: {problem}; give every row labels or a completion_mask")

    def _check_ids(self, ids: np.ndarray, place: str) -> None:
        if len(unknown := ids[(ids < 0) | (ids > self._last_id)]):
            detail = f"got {unknown[0]}, but the model's tokenizer has the ids 0 to {self._last_id}"
            raise RowError(place, "field 'input_ids' has an id outside the vocabulary", detail)
        if self._processor is not None and np.isin(ids, list(self._processor.reserved_ids())).any():
            raise RowError(place, "field 'input_ids' has image tokens", "give the messages and image files instead")

    def _without_padding(self, ids: np.ndarray, trained: np.ndarray, place: str) -> Tokens:
        """Cut the pad tokens off an end that has three in the loss. Up to two may be the marks that end a text."""
        pad_id = self._tokenizer.pad_token_id
        is_trained_pad = trained & (ids == pad_id)
        pads_left = is_trained_pad[1:3].sum() == 2 and ids[0] == pad_id
        pads_right = is_trained_pad[-3:].sum() == 3
        if not (pads_left or pads_right):
            return Tokens(ids, trained)
        text = np.flatnonzero(ids != pad_id)
        if not len(text):
            raise RowError(place, "field 'input_ids' has only padding")
        start = text[0] - (pad_id == self._tokenizer.bos_token_id) if pads_left else 0
        end = text[-1] + 1 + (pad_id == self._tokenizer.eos_token_id) if pads_right else len(ids)
        return Tokens(ids[start:end], np.append(False, trained[start + 1 : end]))

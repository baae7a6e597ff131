"""From scored texts to the tokens of a reward model."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.data.arrays import response_start
from rlhf_cli.data.images import Images
from rlhf_cli.data.parse.fields import is_hh
from rlhf_cli.data.parse.transcripts import as_prompt, parse_transcript
from rlhf_cli.data.render.pieces import TOKEN_BREAK
from rlhf_cli.data.render.score_token import (
    OWN_TOKEN,
    ScoreToken,
    tokenize_for_training,
    tokenize_scored,
)
from rlhf_cli.data.render.templates import Template
from rlhf_cli.data.render.tokenize import (
    EncodedRow,
    Encoder,
    rendered_text,
    tokenize_rows,
)
from rlhf_cli.data.render.turns import RENDERED
from rlhf_cli.data.rows import Message, RowError, TextRow, TrainingRow, contents, plain_prompt, written_turns
from rlhf_cli.data.trained_format import is_rendered
from rlhf_cli.reward.model.truncation import common_length, kept_positions
from rlhf_cli.reward.source import ScoredText


class Inputs(NamedTuple):
    """token_ids: of each text; type_ids: the segment of each token, from tokenizers that number them (BERT);
    truncated: how many texts were too long; images: by index, of the texts that have some; response_lengths: for a
    pooled head, the tokens of each last response; refused: the texts whose response must be whole, and is not."""

    token_ids: list[list[int]]
    type_ids: list[list[int]] | None
    truncated: int
    images: Mapping[int, Images] = {}
    response_lengths: Sequence[int] = ()
    refused: Sequence[int] = ()


def as_conversation(text: ScoredText, marks: set[str]) -> ScoredText:
    """Make a plain-text prompt the user's message, unless it is empty or already in a chat format."""
    prompt = text.prompt
    if not (marks and isinstance(prompt, str) and prompt.strip()):
        return text
    if is_rendered(prompt, marks) or RENDERED.match(prompt):
        return text
    messages = as_prompt(parse_transcript(prompt)) if is_hh(prompt) else (Message("user", prompt),)
    return replace(text, prompt=messages, response=text.response.removeprefix(" "))


def decoder_inputs(
    encoder: Encoder,
    template: Template,
    texts: Sequence[ScoredText],
    max_length: int,
    score_token: ScoreToken = OWN_TOKEN,
    is_pooled: bool = False,
    keeps_response: bool = False,
) -> Inputs:
    """Tokenize texts with the function that makes the training rows of `rlhf rm`.

    A policy's own tokens are never used: it may split words differently, or add whitespace that the template removes.
    An unfinished response gets the template's ending, too. Truncation keeps a prompt's images.

    Args:
        is_pooled: The model has a pooled head, which needs to know where each response starts.
        keeps_response: See `kept_positions`.

    Raises:
        DataError: The template rejects a conversation.
        ImagesTooLong: Its images leave no room for text.
    """

    def as_row(text: ScoredText) -> TrainingRow:
        if isinstance(text.prompt, str):
            return TextRow(text.prompt + text.response.removeprefix(text.opening), text.source)
        return text.conversation if any(contents(text.conversation)) else TextRow("", text.source)

    def first_response_token(text: ScoredText, row: EncodedRow) -> int:
        ids, trained = row.sequences[0]
        if isinstance(text.prompt, str) and text.prompt:
            (prompt,) = _checked(tokenize_rows(encoder, template, [TextRow(text.prompt, text.source)], "prompt"))
            trained = np.arange(len(ids)) >= common_length(ids.tolist(), prompt.sequences[0].input_ids.tolist())
        return response_start(trained)

    def encode(batch: Sequence[ScoredText]) -> Iterator[EncodedRow]:
        tokenize = tokenize_for_training if is_pooled else tokenize_scored
        return _checked(tokenize(encoder, template, score_token, list(map(as_row, batch))))

    def untruncated(text: ScoredText) -> list[int]:
        return list(next(encode([text])).sequences[0].input_ids.tolist())

    token_ids = []
    truncated = 0
    response_lengths = []
    refused = []
    for index, (text, row) in enumerate(zip(texts, encode(texts), strict=True)):
        ids = row.sequences[0].input_ids.tolist()
        spans = row.spans[0] if row.spans else ()
        kept, is_refused = kept_positions(
            text, ids, untruncated, max_length, keeps_response, spans, bool(template.system_prompt)
        )
        if len(kept) < len(ids):
            truncated += 1
            ids = [ids[position] for position in kept]
        if is_refused:
            refused.append(index)
        token_ids.append(ids)
        if is_pooled:
            response_lengths.append(max(1, len(kept) - bisect_left(kept, first_response_token(text, row))))
    images = {i: text.images for i, text in enumerate(texts) if text.images}
    return Inputs(token_ids, None, truncated, images, tuple(response_lengths), tuple(refused))


def _checked(rows: Sequence[EncodedRow | RowError]) -> Iterator[EncodedRow]:
    for row in rows:
        if isinstance(row, RowError):
            raise row
        for note in row.notes:
            notify("reward_input", f"reward model: {note}")
        yield row


def encoder_inputs(
    tokenizer: Any,
    template: Template,
    texts: Sequence[ScoredText],
    max_length: int,
    as_pair: bool,
    keeps_response: bool,
) -> Inputs:
    """The tokens for a model that pools by itself: an encoder, or a decoder with its own head.

    A conversation has the tokens of `apply_chat_template`.

    Args:
        as_pair: Without a template, prompt and response are a pair of texts, which is how encoders are trained to judge
            a response. Otherwise they are one text, as a classifier has read in its training.
        keeps_response: See `kept_positions`.
    """

    def encode(*parts: str, **options: bool) -> Any:
        return tokenizer(*(part.replace(TOKEN_BREAK, " ") for part in parts), verbose=False, **options)

    def tokenize(text: ScoredText) -> Any:
        adds_special_tokens = True
        if isinstance(text.prompt, str):
            whole = text.prompt + text.response.removeprefix(text.opening)
        elif template.name == "none" and as_pair:
            return encode(_as_text(text.prompt), text.transcript)
        elif template.name == "none":
            whole = _joined(text.prompt, text.transcript)
        else:
            whole = rendered_text(text.conversation, template, tokenizer.special_tokens_map)
            adds_special_tokens = template.add_special_tokens and template.name != "tokenizer"
        has_bos = tokenizer.bos_token is not None and whole.startswith(tokenizer.bos_token)
        return encode(whole, add_special_tokens=adds_special_tokens and not has_bos)

    token_ids = []
    type_ids = []
    truncated = 0
    refused = []
    for index, text in enumerate(texts):
        found = tokenize(text)
        ids = found["input_ids"]
        kept, is_refused = kept_positions(
            text,
            ids,
            lambda other: tokenize(other)["input_ids"],
            max_length,
            keeps_response,
            has_system_prompt=bool(template.system_prompt),
        )
        truncated += len(kept) < len(ids)
        if is_refused:
            refused.append(index)
        token_ids.append([ids[position] for position in kept])
        if types := found.get("token_type_ids"):
            type_ids.append([types[position] for position in kept])
    return Inputs(token_ids, type_ids or None, truncated, refused=tuple(refused))


def _as_text(messages: Sequence[Message]) -> str:
    is_transcript = any(message.written for message in messages)
    return "".join(written_turns(messages)) if is_transcript else plain_prompt(messages)


def _joined(prompt: Sequence[Message], response: str) -> str:
    """A response continues a lone prompt or a prefill. In a conversation with marked turns, it gets a mark, too."""
    is_lone = len(prompt) == 1 and prompt[0].role == "user" and not prompt[0].written
    if is_lone or not prompt or prompt[-1].is_prefill:
        return _as_text(prompt) + response
    return _as_text((*prompt, Message("assistant", response)))

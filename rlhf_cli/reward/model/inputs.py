"""From scored texts to the tokens of a reward model."""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.data.arrays import response_start
from rlhf_cli.data.images import Images
from rlhf_cli.data.render.images import ImageSpans
from rlhf_cli.data.render.score_token import (
    OWN_TOKEN,
    ScoreToken,
    tokenize_scored,
)
from rlhf_cli.data.render.templates import Template
from rlhf_cli.data.render.tokenize import (
    EncodedRow,
    Encoder,
    Purpose,
    rendered_text,
    renders_as_generated,
    response_end,
    tokenize_rows,
)
from rlhf_cli.data.rows import DialogueRow, RowError, TextRow, TrainingRow, contents, plain_prompt
from rlhf_cli.notices import notify
from rlhf_cli.reward.model.truncation import common_length, kept_positions
from rlhf_cli.reward.source import ScoredText


class Inputs(NamedTuple):
    """token_ids: of each text; type_ids: the segment of each token, from tokenizers that number them (BERT);
    truncated: how many texts were too long; images: by index, of the texts that have some; response_lengths: for a
    pooled head, the tokens of each last response."""

    token_ids: list[list[int]]
    type_ids: list[list[int]] | None
    truncated: int
    images: Mapping[int, Images] = {}
    response_lengths: Sequence[int] = ()


def decoder_inputs(
    encoder: Encoder,
    template: Template,
    tokenizer_digest: str,
    texts: Sequence[ScoredText],
    max_length: int,
    score_token: ScoreToken = OWN_TOKEN,
    is_pooled: bool = False,
) -> Inputs:
    """The tokens that the reward model was trained on, whether or not the response has ended.

    A policy's own tokens are used if it has the same tokenizer and template, and rendering would not change its text.
    A prompt with images is always tokenized again, since the two processors may differ. Truncation keeps its images.

    Args:
        tokenizer_digest: Of the reward model's tokenizer.
        score_token: A head that was made elsewhere always gets the tokens of the text, as in its own tool.
        is_pooled: The model has a pooled head. All texts are then tokenized again, which shows where a response starts.

    Raises:
        DataError: The template rejects a conversation.
        ImagesTooLong: Its images leave no room for text.
    """
    special = encoder.tokenizer.special_tokens_map
    num_tokens = len(encoder.tokenizer)
    reserved = set(() if encoder.processor is None else encoder.processor.reserved_ids())
    end = cache(partial(response_end, encoder, template, "reward"))

    def known_tokens(text: ScoredText) -> list[int] | None:
        if text.token_ids is None or text.format is None or text.format.tokenizer_digest != tokenizer_digest:
            return None
        ids = list(text.token_ids)
        if max(ids) >= num_tokens:  # a padding row of the policy, which has no text
            return None
        if text.response_ids is not None and not reserved.isdisjoint(text.response_ids.tolist()):
            return None
        if isinstance(text.prompt, str):  # raw text has no template
            return ids if ids[-1] == encoder.eos_id else [*ids, encoder.eos_id]
        if not text.format.template.renders_like(template):
            return None
        generated = replace(text, response=text.response.removeprefix(text.opening))
        return [*ids, *end().tolist()] if renders_as_generated(template, special, generated.conversation) else None

    def as_row(text: ScoredText) -> TrainingRow:
        if isinstance(text.prompt, str):
            return TextRow(text.prompt + text.response.removeprefix(text.opening), text.source)
        return text.conversation if any(contents(text.conversation)) else TextRow("", text.source)

    def with_own_prompt(text: ScoredText, ids: list[int]) -> tuple[list[int], ImageSpans]:
        assert text.prompt_ids is not None
        assert not isinstance(text.prompt, str)
        key = (text.prompt, id(text.columns))
        if key not in prompts:
            (prompts[key],) = encode([DialogueRow(text.prompt, text.source, text.columns)], "prompt")
        return prompts[key].sequences[0].input_ids.tolist() + ids[len(text.prompt_ids) :], prompts[key].spans[0]

    def first_response_token(text: ScoredText, row: EncodedRow) -> int:
        ids, trained = row.sequences[0]
        if isinstance(text.prompt, str) and text.prompt:
            (prompt,) = encode([TextRow(text.prompt, text.source)], "prompt")
            trained = np.arange(len(ids)) >= common_length(ids.tolist(), prompt.sequences[0].input_ids.tolist())
        return response_start(trained)

    def untruncated(text: ScoredText) -> list[int]:
        return decoder_inputs(encoder, template, tokenizer_digest, [text], sys.maxsize, score_token).token_ids[0]

    def encode(rows: Sequence[TrainingRow], purpose: Purpose) -> Iterator[EncodedRow]:
        return _checked(tokenize_rows(encoder, template, rows, purpose))

    prompts: dict[Any, EncodedRow] = {}
    reuses_tokens = score_token == OWN_TOKEN and not is_pooled
    known = [known_tokens(text) if reuses_tokens else None for text in texts]
    rows = [as_row(text) for text, ids in zip(texts, known, strict=True) if ids is None]
    encoded = _checked(tokenize_scored(encoder, template, score_token, rows))
    token_ids, truncated = [], 0
    response_lengths = []
    for text, ids in zip(texts, known, strict=True):
        spans: ImageSpans = ()
        if ids is None:
            row = next(encoded)
            ids = row.sequences[0].input_ids.tolist()
            spans = row.spans[0] if row.spans else ()
        elif text.images:
            ids, spans = with_own_prompt(text, ids)
        kept: Sequence[int] = range(len(ids))
        if len(ids) > max_length:
            truncated += 1
            kept = kept_positions(text, ids, untruncated, max_length, spans)
            ids = [ids[position] for position in kept]
        token_ids.append(ids)
        if is_pooled:
            response_lengths.append(max(1, len(kept) - bisect_left(kept, first_response_token(text, row))))
    images = {i: text.images for i, text in enumerate(texts) if text.images}
    return Inputs(token_ids, None, truncated, images, tuple(response_lengths))


def _checked(rows: Sequence[EncodedRow | RowError]) -> Iterator[EncodedRow]:
    for row in rows:
        if isinstance(row, RowError):
            raise row
        for note in row.notes:
            notify("reward_input", f"reward model: {note}")
        yield row


def encoder_inputs(tokenizer: Any, template: Template, texts: Sequence[ScoredText], max_length: int) -> Inputs:
    """The tokens for a model that pools by itself: an encoder, or a decoder with its own head.

    A conversation has the tokens of `apply_chat_template`. Without a template, prompt and response are a pair of texts,
    which is how encoders are trained to judge a response.
    """

    def tokenize(text: ScoredText) -> Any:
        adds_special_tokens = True
        if isinstance(text.prompt, str):
            whole = text.prompt + text.response.removeprefix(text.opening)
        elif template.name == "none":
            return tokenizer(plain_prompt(text.prompt), text.transcript, verbose=False)
        else:
            whole = rendered_text(text.conversation, template, tokenizer.special_tokens_map)
            adds_special_tokens = template.add_special_tokens and template.name != "tokenizer"
        has_bos = tokenizer.bos_token is not None and whole.startswith(tokenizer.bos_token)
        return tokenizer(whole, add_special_tokens=adds_special_tokens and not has_bos, verbose=False)

    token_ids = []
    type_ids = []
    truncated = 0
    for text in texts:
        found = tokenize(text)
        ids = found["input_ids"]
        kept: Sequence[int] = range(len(ids))
        if len(ids) > max_length:
            truncated += 1
            kept = kept_positions(text, ids, lambda other: tokenize(other)["input_ids"], max_length)
        token_ids.append([ids[position] for position in kept])
        if types := found.get("token_type_ids"):
            type_ids.append([types[position] for position in kept])
    return Inputs(token_ids, type_ids or None, truncated)

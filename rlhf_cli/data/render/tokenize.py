"""Rows -> token sequences with their loss mask."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from rlhf_cli.data.arrays import Tokens
from rlhf_cli.data.images import PLACEHOLDER, ImageTokens
from rlhf_cli.data.parse.messages import template_inputs
from rlhf_cli.data.render.builtin_templates import Template
from rlhf_cli.data.render.images import (
    RESERVED,
    WITHOUT_IMAGE,
    ImageExpander,
    ImageSpans,
    has_placeholder,
    sequence_images,
    without_image_loss,
)
from rlhf_cli.data.render.loss_mask import (
    BoundaryCheck,
    Rendered,
    Segment,
    prompt_segments,
    scored_segments,
    training_segments,
)
from rlhf_cli.data.render.pieces import CONTEXT_CHARS, boundary_check, encode_in_context, pieces_of, text_encoder
from rlhf_cli.data.render.renderer import TemplateRefusal, renderer_for
from rlhf_cli.data.render.templates import reply_frame
from rlhf_cli.data.render.turns import join_prefills, rendered_prompt
from rlhf_cli.data.rows import DialogueRow, Message, RowError, TextRow, TrainingRow, images_in
from rlhf_cli.errors import DataError, ModelError

OVERLONG, NOTHING_TRAINED = "overlong", "no trained token left"

Purpose = Literal["sft", "dpo", "reward", "published_reward", "published_text", "prompt"]
PUBLISHED = ("published_reward", "published_text")
Part = tuple[np.ndarray, bool]  # the tokens of a segment, and whether they are trained


class EncodedRow(NamedTuple):
    """The token sequences of one row, and warnings about it in fixed words, so that they can be counted.

    `spans` has the images of each sequence, or is empty for a row without images.
    """

    sequences: list[Tokens]
    notes: tuple[str, ...] = ()
    spans: tuple[ImageSpans, ...] = ()


class Encoder(NamedTuple):
    """A tokenizer and its properties.

    Attributes:
        bos_id: None unless the tokenizer adds BOS itself.
        needs_context: The first tokens of a text depend on the text before it, as with SentencePiece.
        added_ids: The tokens that are matched before all others, such as the marks of a chat template.
        affixes: The tokens that `tokenizer(text)` puts before and after the text.
        processor: None where images are not supported.
        has_images: Some row of the data has images, so the text of no row may have an image token.
    """

    tokenizer: Any
    bos_id: int | None
    eos_id: int
    needs_context: bool
    added_ids: frozenset[int]
    affixes: tuple[list[int], list[int]]
    processor: ImageTokens | None = None
    has_images: bool = False


def make_encoder(tokenizer: Any, processor: ImageTokens | None = None, has_images: bool = False) -> Encoder:
    """Look at a tokenizer once. Raises ModelError if it has no EOS, which every trained sample needs."""
    if tokenizer.eos_token_id is None:
        raise ModelError("the tokenizer has no end-of-sequence token; set eos_token in its tokenizer_config.json")
    start = tokenizer("").input_ids[:1]
    joined, line_break, letter = text_encoder(tokenizer)(["\nx", "\n", "x"])
    adds_prefix = joined != line_break + letter
    added = tokenizer.added_tokens_decoder
    whole = tokenizer("x").input_ids
    first = next((i for i in range(len(whole)) if whole[i : i + len(letter)] == letter), 0)
    return Encoder(
        tokenizer,
        bos_id=start[0] if start and start[0] == tokenizer.bos_token_id else None,
        eos_id=tokenizer.eos_token_id,
        needs_context=adds_prefix or any(token.rstrip for token in added.values()),
        added_ids=frozenset(added),
        affixes=(whole[:first], whole[first + len(letter) :]),
        processor=processor,
        has_images=has_images,
    )


def tokenize_rows(
    encoder: Encoder, template: Template, rows: Sequence[TrainingRow], purpose: Purpose, loss_on: str = "auto"
) -> list[EncodedRow | RowError]:
    """The tokens of each row, or the reason why the template cannot render it.

    Args:
        purpose: "sft" may give several sequences for a row; the others give one. "prompt" ends where the response
            starts, and "reward" with the EOS at which a reward model reads its score. "published_reward" is for
            a reward model trained elsewhere, which reads the output of `apply_chat_template` as it is.
            "published_text" gives the same text, or a plain one, the special tokens of `tokenizer(text)`.
        loss_on: "auto" trains all of a plain text and the responses of a conversation; see `data.loss_on`.
    """
    special_tokens = encoder.tokenizer.special_tokens_map
    is_token_boundary = boundary_check(encoder.tokenizer, template.jinja) if purpose == "sft" else None
    expander = None if encoder.processor is None else ImageExpander(encoder.processor, text_encoder(encoder.tokenizer))

    def render(row: TrainingRow) -> Rendered:
        if not (isinstance(row, DialogueRow) and images_in(row.messages)):
            return row_sequences(row, template, special_tokens, purpose, loss_on, is_token_boundary)
        if expander is None:
            raise DataError(f"{row.source}: has images, which are not supported here")
        expander.prepare(row, renderer_for(template, special_tokens, template_inputs(row.columns, row.source)[1]))
        return expander.expand(row, row_sequences(row, template, special_tokens, purpose, loss_on, is_token_boundary))

    rendered: list[Rendered | RowError] = []
    for row in rows:
        try:
            rendered.append(render(row))
        except RowError as error:
            rendered.append(error)
    sequences = [sequence for found in rendered if not isinstance(found, RowError) for sequence in found.sequences]
    encoded = _encode_segments(encoder, sequences)
    results: list[EncodedRow | RowError] = []
    for row, found in zip(rows, rendered, strict=True):
        if isinstance(found, RowError):
            results.append(found)
            continue
        cut = found.sequences[-1] if _ends_cut(row, found) else None
        tokens = [
            _with_ends(encoder, template, row, purpose, each, next(encoded), each is cut) for each in found.sequences
        ]
        try:
            if expander is not None and isinstance(row, DialogueRow) and images_in(row.messages):
                results.append(_with_images(encoder, expander, row, found, tokens, purpose))
            else:
                results.append(EncodedRow(tokens, found.notes + _stray_image_notes(encoder, template, row, tokens)))
        except RowError as error:
            results.append(error)
    return results


def _ends_cut(row: TrainingRow, rendered: Rendered) -> bool:
    """Whether the last sequence trains a response that has no end. Those of a reward model end at the scored token."""
    return isinstance(row, DialogueRow) and row.is_cut and rendered.ends[-1:] == (len(row.messages),)


def _with_ends(
    encoder: Encoder,
    template: Template,
    row: TrainingRow,
    purpose: Purpose,
    sequence: list[Segment],
    parts: list[Part],
    is_cut: bool,
) -> Tokens:
    """Join the tokens of a sequence's segments, with the special tokens that the purpose adds at both ends."""
    is_conversation = isinstance(row, DialogueRow)
    if purpose == "published_reward" and is_conversation:
        return _join(encoder, parts, bos=bool(template.bos_text), eos=False)
    if purpose == "published_text":
        before, after = (np.array(ids, np.int32) for ids in encoder.affixes)
        if np.array_equal(parts[0][0][: len(before)], before):  # a template has rendered BOS
            before = before[:0]
        parts = [(before, False), *parts, (after, True)]
        return _join(encoder, parts, bos=False, eos=not any(len(ids) for ids, _ in parts))  # a model needs one token
    has_end = purpose in ("sft", "dpo") and _ends_turn(encoder, template, sequence[-1].text, parts[-1][0])
    needs_eos = purpose != "prompt" and not (has_end or is_cut)
    needs_bos = template.add_special_tokens or bool(template.bos_text) or not is_conversation
    return _join(encoder, parts, bos=needs_bos, eos=needs_eos)


def _with_images(
    encoder: Encoder,
    expander: ImageExpander,
    row: DialogueRow,
    rendered: Rendered,
    sequences: list[Tokens],
    purpose: Purpose,
) -> EncodedRow:
    """Locate the images in the sequences of a row, and take them out of the loss. Raises RowError."""
    assert encoder.processor is not None
    masked = []
    spans = []
    for tokens, images in zip(sequences, sequence_images(row, rendered), strict=True):
        own = expander.locate(tokens.input_ids, images, row.source)
        ids, trained = without_image_loss(tokens, own)
        if purpose in ("dpo", "reward", "prompt"):  # the sides of a comparison share all tokens up to their last image
            if len(own) < len(images_in(row.messages)) or (purpose == "dpo" and trained[: own[-1].end].any()):
                raise RowError(row.source, "an image in a response", "only the prompt may have images")
            trained[: own[-1].end] = False
            last = len(ids) - 1 if purpose == "prompt" else int(trained.argmax()) - 1
            if ids[last] == encoder.processor.token_id:
                raise RowError(row.source, "a prompt that ends with an image token", "add text after the image")
        masked.append(Tokens(ids, trained))
        spans.append(own)
    return EncodedRow(masked, rendered.notes, tuple(spans))


def _stray_image_notes(
    encoder: Encoder, template: Template, row: TrainingRow, sequences: list[Tokens]
) -> tuple[str, ...]:
    """Raise RowError for image tokens in a row without images, or return a note if the user accepts them."""
    reserved = () if encoder.processor is None else encoder.processor.reserved_ids()
    if not reserved:
        return ()
    is_missing = has_placeholder(row)
    if not (is_missing or any((ids == token).any() for ids, _ in sequences for token in reserved)):
        return ()
    if not encoder.has_images and template.strict_option:
        advice = f"{WITHOUT_IMAGE}. To read it as text, set {template.strict_option}=false"
        raise RowError(row.source, "an image mark without an image", advice)
    if not encoder.has_images:
        return (WITHOUT_IMAGE,)
    if is_missing:
        raise RowError(row.source, "a placeholder without an image", f"add the image, or remove {PLACEHOLDER}")
    raise RowError(row.source, RESERVED, "remove it")


def row_sequences(
    row: TrainingRow,
    template: Template,
    special_tokens: Mapping[str, str],
    purpose: Purpose,
    loss_on: str = "auto",
    is_token_boundary: BoundaryCheck | None = None,
) -> Rendered:
    """The text sequences of a row; see `tokenize_rows`. Raises RowError."""
    if isinstance(row, TextRow):
        if loss_on == "completion":
            raise DataError(
                f"{row.source}: plain text has no completion to put the loss on; use data.loss_on=all or auto,"
                " or data with prompt and response"
            )
        # A rendered conversation has a line break after its last end mark; another EOS would follow that.
        stripped = row.text.rstrip()
        marks = (special_tokens.get("eos_token"), *(() if template.add_special_tokens else template.stop))
        is_ended = purpose not in ("prompt", "published_text") and any(
            mark and stripped.endswith(mark) for mark in marks
        )
        return Rendered([[Segment(stripped if is_ended else row.text, True)]], ())
    tools, arguments = template_inputs(row.columns, row.source)
    renderer = renderer_for(template, special_tokens, arguments)
    try:
        if purpose == "prompt":
            return prompt_segments(renderer, row.messages, tools)
        if purpose in PUBLISHED and rendered_prompt(renderer, row.messages[:-1]) is None:
            notes = renderer.check(row.messages, tools)
            text = template.bos_text + renderer.text(join_prefills(row.messages), tools)
            return Rendered([[Segment(text, True)]], tuple(notes))
        if purpose in ("reward", *PUBLISHED):
            return scored_segments(renderer, row.messages, tools, row.num_context)
        found = training_segments(
            renderer, row.messages, tools, row.num_context, loss_on == "all", is_token_boundary, row.is_cut
        )
    except TemplateRefusal as error:
        raise RowError(row.source, "rejected by the chat template", str(error)) from error
    if purpose == "dpo" and len(found.sequences) > 1:
        raise RowError(
            row.source,
            "a side with several responses does not fit one sequence",
            f"the chat template ({template.name}) renders earlier turns differently from the last. Let the sides differ"
            " in their last response only",
        )
    return found


def rendered_text(row: DialogueRow, template: Template, special_tokens: Mapping[str, str]) -> str:
    """What `apply_chat_template` returns for a conversation with its tools and arguments. Raises RowError."""
    (segments,) = row_sequences(row, template, special_tokens, "published_reward").sequences
    return "".join(segment.text for segment in segments)


def encode_prompt(
    encoder: Encoder, template: Template, messages: Sequence[Message], columns: Mapping[str, Any] | None = None
) -> np.ndarray:
    """Tokens (T,) of one prompt. `columns` may hold tools and template arguments. Raises DataError."""
    (found,) = tokenize_rows(encoder, template, [DialogueRow(tuple(messages), "prompt", columns or {})], "prompt")
    if isinstance(found, RowError):
        raise DataError(found.detail or found.reason) from found
    return found.sequences[0].input_ids


def response_end(encoder: Encoder, template: Template, purpose: Literal["sft", "reward"]) -> np.ndarray:
    """The tokens (T,) that `tokenize_rows` puts after the text of a last response."""
    if purpose == "reward":
        template = template._replace(add_special_tokens=True)
    closing = reply_frame(template, encoder.tokenizer.special_tokens_map).closing
    (ids,) = encode_pieces(encoder, [closing], first=False)
    return _join(encoder, [(ids, True)], bos=False, eos=not _ends_turn(encoder, template, closing, ids)).input_ids


def encode_pieces(encoder: Encoder, texts: Sequence[str], first: bool) -> list[np.ndarray]:
    """Tokens (T,) int32 of each text, without BOS and EOS. first: each begins a text; else each goes on within one."""
    return list(
        encode_in_context(encoder.tokenizer, encoder.needs_context, ((text, "" if first else "\n") for text in texts))
    )


def _encode_segments(encoder: Encoder, rows: Sequence[Sequence[Segment]]) -> Iterator[list[Part]]:
    """The tokens of each row's segments. No token spans two segments, so a prompt has the tokens of generation."""
    rows = [[Segment(piece, trained) for text, trained in row for piece in pieces_of(text)] for row in rows]
    texts = (
        (segment.text, row[number - 1].text[-CONTEXT_CHARS:] if number else "")
        for row in rows
        for number, segment in enumerate(row)
    )
    encoded = encode_in_context(encoder.tokenizer, encoder.needs_context, texts)
    for row in rows:
        yield [(next(encoded), trained) for _, trained in row]


def _ends_turn(encoder: Encoder, template: Template, text: str, ids: np.ndarray) -> bool:
    """Whether a text with these tokens ends with the template's end-of-turn token, so that it needs no EOS."""
    if template.add_special_tokens or not text.endswith(template.stop):
        return False
    return len(ids) > 0 and int(ids[-1]) in encoder.added_ids


def _join(encoder: Encoder, parts: list[Part], bos: bool, eos: bool) -> Tokens:
    """One sequence. BOS and EOS are added if they are asked for and the text does not have them already."""
    written = [ids for ids, _ in parts if len(ids)]
    if bos and encoder.bos_id is not None and not (written and written[0][0] == encoder.bos_id):
        parts = [(np.array([encoder.bos_id], np.int32), False), *parts]
    if eos and not (written and written[-1][-1] == encoder.eos_id):
        parts = [*parts, (np.array([encoder.eos_id], np.int32), parts[-1][1])]
    trained = np.array([trained for _, trained in parts]).repeat([len(ids) for ids, _ in parts])
    return Tokens(np.concatenate([ids for ids, _ in parts]), trained)


def fit_length(tokens: Tokens, max_length: int, overlong: str) -> list[Tokens] | str:
    """The sequences of one row, each at most max_length long; or the reason why there is none.

    drop: none. truncate: the start (so without EOS). split: windows of max_length that overlap by one token: the first
    token of a later window is context only, so that each token is predicted exactly once; windows without a trained
    token are left out.
    """
    ids, trained = tokens
    if len(ids) <= max_length:
        found = [tokens]
    elif overlong == "drop":
        return OVERLONG
    elif overlong == "truncate":
        found = [Tokens(ids[:max_length], trained[:max_length])]
    else:
        starts = range(0, len(ids) - 1, max_length - 1)
        found = [Tokens(ids[s : s + max_length], trained[s : s + max_length]) for s in starts]
    found = [Tokens(i, t.copy()) for i, t in found if np.count_nonzero(t[1:])]
    for _, mask in found:
        mask[0] = False  # nothing predicts the first token of a sequence
    return found or NOTHING_TRAINED

"""Rows -> tokens with a loss mask, and what becomes of long rows."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rlhf_cli.data.arrays import Tokens
from rlhf_cli.data.render import pieces
from rlhf_cli.data.render.templates import TEMPLATES, Template
from rlhf_cli.data.render.tokenize import NOTHING_TRAINED, OVERLONG, fit_length, make_encoder, tokenize_rows
from rlhf_cli.data.rows import DialogueRow, Message, TextRow, TrainingRow
from rlhf_cli.errors import DataError, ModelError
from tests.support.data_tokenizers import byte_bpe, sentencepiece_like

TALK = (
    Message("user", "What is a floor?"),
    Message("assistant", "It is so."),
    Message("user", "Say it."),
    Message("assistant", "A room."),
)
QUESTIONS = "###Human: What is a floor?###Assistant:", "###Human: Say it.###Assistant:"


def encode(tokenizer: Any, row: TrainingRow, template: Template | str = "hh", loss_on: str = "auto") -> Tokens:
    template = TEMPLATES[template] if isinstance(template, str) else template
    (encoded,) = tokenize_rows(make_encoder(tokenizer), template, [row], "sft", loss_on)
    return encoded.sequences[0]


def runs(tokenizer: Any, tokens: Tokens) -> list[tuple[str, bool]]:
    """The tokens decoded in stretches of equal mask."""
    ids, trained = tokens
    edges = [0, *(np.flatnonzero(np.diff(trained.astype(int))) + 1), len(ids)]
    return [
        (tokenizer.decode(ids[a:b], clean_up_tokenization_spaces=False), bool(trained[a])) for a, b in pairwise(edges)
    ]


def test_what_is_trained_by_hand() -> None:
    tokenizer = byte_bpe()
    tokens = encode(tokenizer, DialogueRow(TALK))
    pieces = [(QUESTIONS[0], False), (" It is so.", True), (QUESTIONS[1], False), (" A room.<|end|>", True)]
    assert runs(tokenizer, tokens) == pieces
    ids = [i for text, _ in pieces for i in tokenizer(text, add_special_tokens=False).input_ids]
    assert tokens.input_ids.tolist() == ids  # each piece by itself
    assert (tokens.input_ids.dtype, tokens.trained.dtype) == (np.int32, bool)
    in_context = encode(tokenizer, DialogueRow(TALK, num_context=3))
    assert runs(tokenizer, in_context) == [("".join(text for text, _ in pieces[:3]), False), pieces[3]]
    everything = encode(tokenizer, DialogueRow(TALK), loss_on="all")
    assert everything.trained.all()
    assert everything.input_ids.tolist() == ids  # what is learned does not change the tokens
    assert runs(tokenizer, encode(tokenizer, TextRow("Say it."))) == [("Say it.<|end|>", True)]
    with pytest.raises(DataError, match=r"a:1: plain text has no completion .* data\.loss_on=all"):
        encode(tokenizer, TextRow("Say it.", "a:1"), loss_on="completion")


def test_a_text_ends_with_one_eos() -> None:
    tokenizer = byte_bpe()
    assert runs(tokenizer, encode(tokenizer, TextRow("so<|end|>"))) == [("so<|end|>", True)]
    assert runs(tokenizer, encode(tokenizer, DialogueRow(TALK), "chatml"))[-1] == ("A room.<|im_end|><|end|>", True)
    tokenizer.eos_token = "<|im_end|>"  # as Qwen has it
    assert runs(tokenizer, encode(tokenizer, DialogueRow(TALK), "chatml"))[-1] == ("A room.<|im_end|>", True)
    tokenizer.eos_token = None
    with pytest.raises(ModelError, match="no end-of-sequence token"):
        make_encoder(tokenizer)


def test_blank_prefix_tokenizer_gets_bos_once_and_no_blank_inside() -> None:
    tokenizer = sentencepiece_like()
    for template in (TEMPLATES["hh"], Template("tokenizer", "{{ bos_token }}" + TEMPLATES["hh"].jinja)):
        tokens = encode(tokenizer, DialogueRow(TALK), template)
        assert np.flatnonzero(tokens.input_ids == tokenizer.bos_token_id).tolist() == [0]
        assert not tokens.trained[0]
    text = "###Human: What is a floor?###Assistant: It is so.###Human: Say it.###Assistant: A room."
    assert tokenizer.decode(tokens.input_ids, skip_special_tokens=True) == text
    # no segment is encoded with a blank of its own in front, as encoding it alone would do
    alone = tokenizer(" It is so.", add_special_tokens=False).input_ids
    assert tokenizer.convert_ids_to_tokens(alone)[0] in ("▁", "▁▁")
    assert tokens.input_ids[np.flatnonzero(tokens.trained)[0] :][: len(alone)].tolist() != alone


@pytest.mark.parametrize("make", [byte_bpe, sentencepiece_like])
def test_long_texts_in_pieces_give_the_same_tokens(make: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    tokenizer = make()
    text = "Say it.\n\n  It is so.\nA floor of a room.\n" * 9
    whole = encode(tokenizer, TextRow(text))
    monkeypatch.setattr(pieces, "PIECE_CHARS", 50)
    monkeypatch.setattr(pieces, "BATCH_CHARS", 80)
    assert len(pieces.cut_long_text(text)) > 5
    assert encode(tokenizer, TextRow(text)).input_ids.tolist() == whole.input_ids.tolist()
    assert "".join(pieces.cut_long_text("x" * 120)) == "x" * 120  # nowhere to cut well


def tokens_of(trained: str) -> Tokens:
    """Tokens 0, 1, 2 ...; x = trained."""
    return Tokens(np.arange(len(trained), dtype=np.int32), np.array([t == "x" for t in trained]))


def test_what_becomes_of_long_rows() -> None:
    """Windows are looked at below."""
    assert fit_length(tokens_of("--xxx"), 4, "drop") == OVERLONG
    ((ids, trained),) = fit_length(tokens_of("--xxx"), 3, "truncate")
    assert (ids.tolist(), trained.tolist()) == ([0, 1, 2], [False, False, True])
    assert fit_length(tokens_of("--xxx"), 2, "truncate") == NOTHING_TRAINED
    assert fit_length(tokens_of("x"), 4, "drop") == NOTHING_TRAINED  # nothing predicts a first token


@settings(max_examples=100)
@given(st.text("x-", min_size=2, max_size=60), st.integers(2, 20))
def test_windows_predict_every_token_exactly_once(trained: str, max_length: int) -> None:
    windows = fit_length(tokens_of(trained), max_length, "split")
    wanted = [i for i in range(1, len(trained)) if trained[i] == "x"]  # the first token is never predicted
    if isinstance(windows, str):
        assert (windows, wanted) == (NOTHING_TRAINED, [])
        return
    assert [int(i) for ids, mask in windows for i, t in zip(ids, mask, strict=True) if t] == wanted
    assert all(2 <= len(ids) <= max_length and not mask[0] and (np.diff(ids) == 1).all() for ids, mask in windows)

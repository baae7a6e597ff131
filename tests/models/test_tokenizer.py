"""Trained and loaded tokenizers: exact round trips, special tokens, files that other programs read the same way."""

from __future__ import annotations

from pathlib import Path

import pytest
from tokenizers import Tokenizer, models
from transformers import AutoTokenizer, PreTrainedTokenizerFast

from rlhf_cli.errors import ModelError
from rlhf_cli.models.tokenizer import add_extra_tokens, ensure_pad, load_tokenizer, tokenizer_digest, train_tokenizer
from tests.support.data_tokenizers import chat_bpe
from tests.support.tiny_models import ARCHS, PLAY, tiny_config, tiny_tokenizer

KINDS = ["bpe", "word", "char"]


@pytest.mark.parametrize(("kind", "size"), [("bpe", 270), ("word", 16), ("char", 16)])
def test_the_vocabulary_is_bounded(kind: str, size: int) -> None:
    small = train_tokenizer(kind, [PLAY], size)  # type: ignore[arg-type]
    assert len(small) == size
    assert len({small.pad_token_id, small.eos_token_id, small.unk_token_id} - {None}) == 3


def test_bpe_brings_any_text_back() -> None:
    tokenizer = tiny_tokenizer("bpe")
    text = "".join(map(chr, [*range(0xD800), *range(0xE000, 0x110000, 99)]))  # surrogates are no text
    assert tokenizer.decode(tokenizer(text).input_ids) == text


def test_words_and_characters() -> None:
    tokenizer = tiny_tokenizer("word")
    assert tokenizer.tokenize("Don't  stop!\nzebra") == ["Don't", " ", " ", "stop", "!", "\n", "<unk>"]
    assert tiny_tokenizer("char").tokenize("aßc") == ["a", "<unk>", "c"]


@pytest.mark.parametrize("arch", ARCHS)
@pytest.mark.parametrize("kind", KINDS)
def test_auto_tokenizer_beside_a_model_config_is_the_same(kind: str, arch: str, tmp_path: Path) -> None:
    # transformers picks some tokenizer classes by config.model_type and then ignores parts of tokenizer.json.
    tokenizer = tiny_tokenizer(kind)
    config = tiny_config(arch)
    config.architectures = ["AnythingForCausalLM"]
    config.save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)
    loaded = AutoTokenizer.from_pretrained(tmp_path)
    text = PLAY + "  e\u0301 12345 \u00a0x  , 's\r\n"
    assert loaded(text).input_ids == tokenizer(text).input_ids
    assert loaded.decode(loaded(PLAY).input_ids) == PLAY
    assert tokenizer_digest(load_tokenizer(tmp_path)) == tokenizer_digest(loaded) == tokenizer_digest(tokenizer)


def test_digest_tells_tokenizers_apart_and_ignores_padding_state() -> None:
    tokenizer = tiny_tokenizer("bpe")
    before = tokenizer_digest(tokenizer)
    tokenizer(["a", "long one"], padding=True, truncation=True, max_length=3)
    assert tokenizer_digest(tokenizer) == before
    tokenizer.add_tokens(["    "])
    assert len({before, *(tokenizer_digest(t) for t in (tokenizer, *map(tiny_tokenizer, KINDS[1:])))}) == 4


def test_padding_leaves_the_vocabulary_alone_where_it_can() -> None:
    chat, spare = (chat_bpe("<|tool|>", "<|endoftext|>", name) for name in ("<|reserved|>", "<|right_pad|>"))
    chat.chat_template += "<|tool|>"
    size, digest = len(chat), tokenizer_digest(chat, with_pad=False)
    assert not ensure_pad(chat)
    assert chat.pad_token == "<|im_end|>", "lengths tell padding from an end"
    # the first special token that nothing needs, or one that is for padding
    for tokenizer, pad in ((chat, "<|endoftext|>"), (spare, "<|right_pad|>")):
        assert not ensure_pad(tokenizer, apart=True)
        assert tokenizer.pad_token == pad
    assert len(chat) == len(spare) == size
    assert tokenizer_digest(chat, with_pad=False) == digest != tokenizer_digest(spare, with_pad=False)


def test_an_ordinary_token_pads_where_only_eos_is_special(tmp_path: Path) -> None:
    bare, text = chat_bpe(), "What is a floor? It is the lower side."
    size, digest, ids = len(bare), tokenizer_digest(bare, with_pad=False), bare(text).input_ids
    bare.pad_token = None
    assert not ensure_pad(bare)
    assert bare.pad_token == bare.eos_token
    assert not ensure_pad(bare, apart=True)
    bare.save_pretrained(tmp_path)
    read = load_tokenizer(tmp_path)
    assert read.pad_token_id not in (None, read.eos_token_id)
    assert (len(read), tokenizer_digest(read, with_pad=False)) == (size, digest), "the two read each other's tokens"
    word = read.decode([read.pad_token_id])
    assert word.startswith(" ")
    assert (read(text).input_ids, read(word).input_ids) == (ids, [read.pad_token_id]), "it still stands for its text"


def test_a_pad_token_is_added_where_no_other_is_free() -> None:
    words = Tokenizer(models.WordLevel({"<eos>": 0, "a": 1}, unk_token="a"))
    bare = PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<eos>")
    digest = tokenizer_digest(bare, with_pad=False)
    assert ensure_pad(bare, apart=True)
    assert (bare.pad_token, bare.pad_token_id, bare.eos_token_id) == ("<|pad|>", 2, 0)
    assert tokenizer_digest(bare, with_pad=False) == digest
    with pytest.raises(ModelError, match="eos"):
        ensure_pad(PreTrainedTokenizerFast(tokenizer_object=words))


def test_extra_tokens_are_single_and_come_back() -> None:
    tokenizer = train_tokenizer("word", [PLAY, "a b"], 300)
    size, runs = len(tokenizer), [" " * 4, " " * 8, "\n\n"]
    assert [add_extra_tokens(tokenizer, runs) for _ in range(2)] == [3, 0]
    assert len(tokenizer) == size + 3
    text = " " * 8 + "all" + " " * 4 + "me\n\n"
    ids = tokenizer(text).input_ids
    assert [i for i in ids if i >= size] == [tokenizer.convert_tokens_to_ids(r) for r in (runs[1], runs[0], runs[2])]
    assert tokenizer.decode(ids) == text


def test_errors_say_what_to_do(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="at least 259"):
        train_tokenizer("bpe", [PLAY], 100)
    with pytest.raises(ModelError, match="no text"):
        train_tokenizer("word", [], 100)
    with pytest.raises(ModelError, match=r"extra_tokens: 'é'"):  # a byte-level decoder reads its characters as bytes
        add_extra_tokens(tiny_tokenizer("bpe"), ["é"])
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    with pytest.raises(ModelError, match=r"has no tokenizer files \(tokenizer.json\); set model.tokenizer.path"):
        load_tokenizer(tmp_path)
    (tmp_path / "tokenizer.json").write_text("{")
    with pytest.raises(ModelError, match="the tokenizer cannot be loaded"):
        load_tokenizer(tmp_path)

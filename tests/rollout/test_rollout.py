"""Responses: the same in any batch, equal to drawing token by token, and where they end."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from tokenizers import Tokenizer, decoders, models
from torch import nn
from transformers import AutoModelForCausalLM, PreTrainedModel, PreTrainedTokenizerFast

from rlhf_cli.data.sample import Response
from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.models.memory import estimate
from rlhf_cli.options.schema import LoraConfig, SamplingConfig
from rlhf_cli.rollout.builtin import attention, decoder, drafts, sampler
from rlhf_cli.rollout.builtin.capacity import Capacity
from rlhf_cli.rollout.builtin.decoder import PagedDecoder, open_decoder
from rlhf_cli.rollout.builtin.kernels import fast_decoding_attention
from rlhf_cli.rollout.builtin.sampler import OutOfGpuMemory
from rlhf_cli.rollout.request import Request
from rlhf_cli.rollout.stops import (
    BYTE_TOKEN,
    Stops,
    find_stops,
    make_response,
    make_stops,
    settled_text,
    token_pieces,
)
from tests.support.data_tokenizers import byte_bpe, sentencepiece_like
from tests.support.rollout_cases import (
    EOS,
    OTHERS,
    TOKENIZER,
    VOCAB,
    ids,
    model_of,
    one_by_one,
    requests,
    run,
    run_ahead,
)
from tests.support.tiny_models import ARCHS, noisy, small_config, tiny_model, tiny_tokenizer


def assert_same(a: list[Response], b: list[Response]) -> None:
    assert ids(a) == ids(b)
    assert [response[1:] for response in a] == [response[1:] for response in b]


@pytest.mark.parametrize("kind", [*ARCHS, *OTHERS])
@pytest.mark.exhaustive_cases("gpt2", "gpt_neo*", "qwen*", "mistral")
def test_responses_are_the_same_in_any_batch_and_token_by_token(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    model, asked = model_of(kind), requests(16)
    if kind == "gpt2":  # no positions to spare for rows that are not running: the last token is not read
        asked, model.config.n_positions = requests(24), 23
        model.transformer.wpe.weight.data = model.transformer.wpe.weight.data[:22]
    monkeypatch.setitem(attention.BAND_PADDING, "cpu", 3)
    monkeypatch.setattr(estimate, "PAGE_TOKENS", 4)
    assert open_decoder(model, 2, 8, 4).reads_pages == (kind not in ("gpt_neo", "bloom"))
    alone = run(model, asked, batch_size=1)
    assert ids(alone) == [one_by_one(model, request) for request in asked]
    assert {response.ending for response in alone} == {"eos", "length"}
    for changes in ({"batch_size": 32}, {"batch_size": 5}, {"batch_size": 3, "refill": False}):
        assert_same(alone, run(model, asked[::-1], **changes)[::-1])
    run_ahead(monkeypatch)
    assert_same(alone, run(model, asked, batch_size=5))


def test_a_cpu_reads_little_of_the_padding_in_the_cache():
    model = tiny_model("llama")
    prompts = [np.full(length, 5) for length in (200, 190, 20, 10, 10)]
    opened = open_decoder(model, 5, 256, 20)
    with torch.no_grad():
        opened.prefill(prompts)
        opened.reserve(np.array([len(prompt) for prompt in prompts]))
        with torch.profiler.profile(record_shapes=True) as profile:
            opened.step(torch.full((5, 1), 5), torch.tensor([[len(prompt) - 1] for prompt in prompts]))
    keys = [event.input_shapes[1] for event in profile.events() if event.name == "aten::scaled_dot_product_attention"]
    assert [(rows, columns) for rows, _, columns, _ in keys] == [(2, 200), (3, 20)] * model.config.num_hidden_layers


def test_a_prefill_pass_ends_before_its_padding_costs_more_than_another_pass():
    def chunks(hidden_size):
        lengths = np.array([100, 900, 90, 800, 10])
        return [chunk.tolist() for chunk in decoder.prefill_chunks(lengths, 0 * lengths, 16384, hidden_size)]

    assert chunks(4096) == [[1, 3], [0, 2, 4]]
    assert chunks(512) == [[1, 3, 0, 2, 4]]


def test_a_model_without_a_cache_is_refused() -> None:
    with pytest.raises(ModelError, match="KV cache"):
        open_decoder(nn.Linear(2, 2), 2, 8, 1)


@pytest.mark.parametrize(
    ("batch_size", "draw"), [(2, {"temperature": 1.3, "top_p": 0.7}), (3, {"temperature": 0.6, "top_k": 5}), (32, {})]
)
def test_rows_reuse_the_pages_of_those_that_have_ended(batch_size: int, draw: dict[str, Any]) -> None:
    """The model has an adapter, and is in training."""
    model, rng = noisy(add_lora(tiny_model("llama"), LoraConfig(enabled=True, r=4), seed=0)), np.random.default_rng(2)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(3)  # so that the text shows what a token has seen
    shapes = [(2, 20), (2, 15), (30, 12), *((int(n), 11 - i % 4) for i, n in enumerate(rng.integers(1, 9, 17)))]
    asked = [Request(rng.integers(3, VOCAB, n).astype(np.int32), i, limit) for i, (n, limit) in enumerate(shapes)]
    wanted = [one_by_one(model, request, SamplingConfig(**draw), min_new=20) for request in asked]
    enable_loss(model)
    assert ids(run(model, asked, batch_size=batch_size, min_new_tokens=20, max_new_tokens=20, **draw)) == wanted


# --- ends


@pytest.mark.parametrize("refill", [False, True])
def test_stop_strings_end_rows(refill: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Characters as tokens: a response ends with the last letter of the first stop string, even where rows run on for
    some steps behind their end, as on a GPU."""
    model, asked, stop = tiny_model("llama"), requests(40), ("e", "ll")
    free = run(model, asked)
    if refill:
        run_ahead(monkeypatch)
    found = run(model, asked, ("ll",), stop=["e"], refill=refill)
    assert {response.ending for response in found} == {"eos", "stop", "length"}
    for whole, cut in zip(free, found, strict=True):
        ends = [whole.text.find(s) + len(s) for s in stop if s in whole.text]
        if not ends:
            assert_same([cut], [whole])
            continue
        letters = [TOKENIZER.decode([t]) for t in cut.token_ids]
        assert (cut.ending, "".join(letters)) == ("stop", whole.text[: min(ends)])
        assert not any(s in cut.text for s in stop)
        assert "".join(letters[: cut.num_text_tokens]) == cut.text


def test_all_end_tokens_of_the_model_count() -> None:
    model = tiny_model("llama")
    for named in ([EOS, 7], 7):
        model.generation_config.eos_token_id = named
        stops = find_stops(model, TOKENIZER, ())
        assert np.flatnonzero(stops.table[0] > stops.num_open).tolist() == [EOS, 7]


def test_nothing_ends_before_min_new_tokens() -> None:
    model, asked = tiny_model("llama"), [Request(r.prompt, r.sample, 14) for r in requests(60)]
    stop = ("e", "ll", "o")
    assert min(map(len, ids(run(model, asked, stop)))) == 1
    found = ids(run(model, asked, stop, min_new_tokens=6))
    assert min(map(len, found)) == 7, "six tokens that end nothing, then an end"
    assert not any(EOS in tokens[:6] or s in TOKENIZER.decode(tokens[:6]) for tokens in found for s in stop)


def test_long_prompts_leave_fewer_tokens_and_lose_their_beginning() -> None:
    """64 positions."""
    model = tiny_model("gpt2")
    model.config.n_positions = 64
    prompt = np.arange(3, 3 + 80, dtype=np.int32) % VOCAB
    asked = [Request(prompt[:n], 1, 10) for n in (50, 60, 63, 64, 80)]
    found = ids(run(model, asked, min_new_tokens=10, batch_size=8))
    assert [len(tokens) for tokens in found] == [10, 4, 1, 1, 1]
    assert found[4] == one_by_one(model, Request(prompt[-63:], 1, 1), min_new=1)


# --- the batch


@pytest.fixture
def watched(monkeypatch) -> tuple[PreTrainedModel, list[tuple[int, ...]]]:
    """A model, and the shape of the tokens in each of its forward passes."""
    model, shapes = tiny_model("llama"), []
    open_decoder(model, 1, 1, 1)  # its probe is not counted
    monkeypatch.setattr(drafts, "CHEAP_TOKENS", {})
    model.model.register_forward_pre_hook(lambda _m, _a, kw: shapes.append(kw["input_ids"].shape), with_kwargs=True)
    return model, shapes


def test_equal_prompts_are_read_once(watched: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    (model, shapes), rng = watched, np.random.default_rng(0)
    prompts = [rng.integers(3, VOCAB, n).astype(np.int32) for n in (9, 9, 5)]
    asked = [Request(p.copy(), 10 * k + i, 3) for i in range(4) for k, p in enumerate(prompts)]
    found = run(model, asked, batch_size=12, min_new_tokens=3)
    assert shapes == [(3, 8), (12, 1), (12, 1), (12, 1)]
    shapes.clear()
    monkeypatch.setitem(decoder.PREFILL_TOKENS, "cpu", 16)
    assert_same(found, run(model, asked, batch_size=12, min_new_tokens=3))
    assert shapes[:2] == [(2, 8), (1, 4)], "at most 16 tokens at a time"


def test_rows_that_end_leave_the_batch(watched: Any) -> None:
    model, shapes = watched
    asked = [Request(np.array([5], np.int32), i, limit) for i, limit in enumerate([3, 1, 4, 1, 5])]

    def sizes(**changes: Any) -> list[int]:
        shapes.clear()
        run(model, asked, min_new_tokens=5, **changes)
        return [rows for rows, _ in shapes]

    assert sizes(batch_size=8) == [5, 3, 3, 2, 1]
    # the longest first: 5 4 | 3 1 1; a row of two is free at once
    assert sizes(batch_size=2, refill=True) == [2, 2, 2, 2, 2, 2, 2]
    assert sizes(batch_size=2, refill=False) == [2, 2, 2, 2, 1, 2, 1, 1, 1]


@pytest.mark.parametrize(("batch_size", "expected"), [("auto", [64, 6]), (50, [50, 20]), (100, [70])])
def test_auto_is_64_rows_on_a_cpu(watched, batch_size, expected):
    model, shapes = watched
    asked = [Request(np.array([5], np.int32), i, 1) for i in range(70)]
    run(model, asked, batch_size=batch_size)
    assert [rows for rows, _ in shapes] == expected


def test_a_batch_size_is_lowered_to_what_fits(watched, monkeypatch):
    model, shapes = watched
    monkeypatch.setattr(sampler, "automatic_capacity", lambda _, count, *__: Capacity(count // 2, count))
    run(model, [Request(np.array([5], np.int32), i, 1) for i in range(12)], batch_size=8)
    assert [rows for rows, _ in shapes] == [4, 4, 4]


def test_a_gpu_without_memory_left_says_what_to_set(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*args: Any) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.")

    monkeypatch.setattr(PagedDecoder, "step", full)
    with pytest.raises(OutOfGpuMemory, match=r"12 responses .* set generation.batch_size=6$"):
        run(tiny_model("llama"), requests(20), batch_size=12)


# --- attention


@pytest.mark.parametrize("kind", ["llama", "gpt_neox"])
def test_bf16_steps_are_as_exact_as_the_fused_kernel(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    model = tiny_model(kind).to(torch.bfloat16)
    exact = tiny_model(kind)
    exact.load_state_dict(model.state_dict())
    prompts = [np.arange(3, 3 + n, dtype=np.int32) for n in (9, 20, 2)]

    def steps(of: PreTrainedModel) -> torch.Tensor:
        opened = open_decoder(of, 3, 40, 3)
        opened.prefill(prompts)
        tokens, positions = torch.tensor([[[p[-1]] for p in prompts], [[len(p) - 1] for p in prompts]])
        return torch.stack([opened.step(tokens, positions + step) for step in range(8)])

    with torch.no_grad():
        monkeypatch.setattr(attention, "prefers_fp32", lambda query: False)
        fused, wanted = steps(model), steps(exact)
        exact.config._attn_implementation = "flash_attention_2"  # which would copy all keys and values without padding
        with fast_decoding_attention(exact):
            assert exact.config._attn_implementation == "sdpa"
        assert exact.config._attn_implementation == "flash_attention_2", "training goes on with it"
        monkeypatch.setattr(attention, "prefers_fp32", lambda query: True)
        quick = steps(model)
    error = lambda found: (found - wanted).abs().mean().item()
    assert 0 < error(quick) < 1.2 * error(fused)
    assert not torch.equal(quick, fused), "two kernels, two roundings"


# --- bytes of tokens, and stop strings among them


def read(stops: Stops, token_ids: list[int]) -> tuple[int, str, str, int | None]:
    """How many tokens a text has and how it ends; the text, and its tokens."""
    state, length = 0, 0
    while length < len(token_ids) and state < stops.num_open:
        state, length = int(stops.table[state, token_ids[length]]), length + 1
    response = make_response(stops, np.array(token_ids[:length], np.int32), state)
    return length, response.ending, response.text, response.num_text_tokens


def with_bytes() -> Any:
    """A SentencePiece-like tokenizer that writes what it does not know in bytes."""
    vocab = ["</s>", "<pad>", "<unk>", "▁", "a", "▁b", *(f"<0x{b:02X}>" for b in range(256))]
    tokenizer = Tokenizer(
        models.BPE({t: i for i, t in enumerate(vocab)}, [], unk_token="<unk>", byte_fallback=True, fuse_unk=True)
    )
    tokenizer.decoder = decoders.Sequence(
        [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    )
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>", pad_token="<pad>", unk_token="<unk>")


TOKENIZERS = {
    "byte_bpe": byte_bpe,
    "sentencepiece": sentencepiece_like,
    "bytes": with_bytes,
    "bpe": lambda: tiny_tokenizer("bpe"),
    "word": lambda: tiny_tokenizer("word"),
    "char": lambda: tiny_tokenizer("char"),
}


@pytest.mark.parametrize("kind", TOKENIZERS)
def test_pieces_put_together_are_what_decoding_shows(kind: str) -> None:
    """Behind other text: a blank in front of a word belongs to the response, where decoding it alone takes it off."""
    tokenizer = TOKENIZERS[kind]()
    pieces = token_pieces(tokenizer, len(tokenizer) + 3)
    assert pieces[len(tokenizer) :] == (b"", b"", b""), "ids that only the model knows"
    decode = lambda ids: tokenizer.decode(ids, skip_special_tokens=False, clean_up_tokenization_spaces=False)
    rng = np.random.default_rng(0)
    # A run of byte tokens that is no text is decoded as one replacement character for each byte, valid ones included.
    usable = [
        i
        for i in range(len(tokenizer))
        if kind != "bytes" or pieces[i].isascii() or not BYTE_TOKEN.match(tokenizer.convert_ids_to_tokens(i))
    ]
    front = next(i for i in range(len(tokenizer)) if pieces[i].strip().isalpha())
    for _ in range(200):
        ids = rng.choice(usable, rng.integers(1, 12)).tolist()
        text = b"".join(pieces[i] for i in ids).decode(errors="replace")
        assert decode([front, *ids]) == decode([front]) + text
    if kind in ("byte_bpe", "bpe", "bytes"):  # letters that are spread over tokens
        ids = tokenizer("é→😀", add_special_tokens=False).input_ids
        assert b"".join(pieces[i] for i in ids).decode().strip() == "é→😀"


END = 0
PIECES = (b"", b"a", b"b", b"#", b"##", b"###H", b"um", b"an", b" a###Human: b", b"man", b"u", b"#H")


@pytest.mark.parametrize(
    ("strings", "ids", "expected"),
    [
        ("###Human", [1, 3, 3, 11, 6, 7, 1], (6, "stop", "a", 1)),  # a # # #H um an: spread over five tokens
        ("###Human", [1, 2, 8, 1], (3, "stop", "ab a", None)),  # it begins inside a token, text follows inside
        ("###Human", [4, 5, 6, 7], (4, "stop", "##", 1)),  # two # too many in front
        ("###Human", [5, 6, 7], (3, "stop", "", 0)),
        ("###Human", [5, 6, 1, 7], (4, "length", "###Humaan", 4)),
        ("###Human", [5, 6, END], (3, "eos", "###Hum", 2)),
        ("###Human", [END], (1, "eos", "", 0)),
        ("ab# b", [1, 2, 3], (2, "stop", "a", 1)),  # "b" is complete first, though "ab#" begins earlier
        ("b ab", [3, 1, 2], (3, "stop", "#", 1)),  # both complete with the same byte: the longer is cut off
        ("b ###", [2, 8], (1, "stop", "", 0)),
        ("###Human #H", [8], (1, "stop", " a##", None)),  # "#H" is complete first
        ("### :", [1, 8], (2, "stop", "a a", None)),  # in the last token one follows the other: the first counts
        ("#", [1, END + 10, 3], (3, "stop", "au", 2)),
    ],
)
def test_stop_strings_by_hand(strings: str, ids: list[int], expected: Any) -> None:
    assert read(make_stops(PIECES, tuple(strings.split()), frozenset({END})), ids) == expected


def test_what_an_end_may_take_back_is_held() -> None:
    stops = make_stops((b"a", b"##", b"\xe5\xba", b"\x8a", b"#Hum"), ("###Human", "a床"), frozenset())
    text = lambda *ids: settled_text(stops, np.array(ids, np.int32))
    assert [text(0), text(0, 1), text(0, 1, 0, 0), text(1, 4), text(1, 1, 4)] == ["", "a", "a##a", "", "##"]
    assert [text(1, 2), text(1, 2, 3), text(0, 2), text(0, 2, 0, 1)] == ["##", "##床", "", "a\ufffda"]


def test_further_end_tokens_and_tokens_without_text() -> None:
    assert read(make_stops(PIECES, (), frozenset({END, 9, -1, 99})), [1, 9, 2]) == (2, "eos", "a", 1)
    stops = make_stops((b"", b"a", b"#", b""), ("#",), frozenset({END}))
    assert read(stops, [1, 3, 2]) == (3, "stop", "a", 2), "a token without text in front of a stop string is text"


@pytest.mark.parametrize("kind", ["gemma2", "gpt_oss"])
def test_flash_attention_is_replaced_only_by_a_kernel_that_the_model_supports(kind: str) -> None:
    """The fused kernel rejects Gemma 2's soft-capping and silently drops GPT-OSS's attention sinks."""
    model = noisy(AutoModelForCausalLM.from_config(small_config(kind), attn_implementation="eager"))
    ids = torch.arange(3, 12)[None]
    with torch.no_grad():
        expected = model(input_ids=ids).logits
        model.config._attn_implementation = "flash_attention_2"
        with fast_decoding_attention(model):
            torch.testing.assert_close(model(input_ids=ids).logits, expected, atol=1e-6, rtol=0)

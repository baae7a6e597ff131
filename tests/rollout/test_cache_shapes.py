"""A KV cache that changes its shape decodes more rows at a time, with the same tokens and in the same memory."""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor

import numpy as np
import pytest
import torch
from transformers import LlamaConfig

from rlhf_cli.models.layout.kernel_checks import Heads
from rlhf_cli.models.layout.varlen import CachedRows
from rlhf_cli.models.load import meta_model, new_model
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout.builtin import decoder, sampler
from rlhf_cli.rollout.builtin.rows import STEPS_PER_LOOK
from rlhf_cli.rollout.builtin.shapes import Shape, rows_for, shapes_within
from rlhf_cli.rollout.generation import Demand, of_all_ranks
from rlhf_cli.rollout.request import Request
from tests.support import simulated_gpu
from tests.support.notices import record_notices
from tests.support.ranks import fork_context
from tests.support.rollout_cases import SEED, TOKENIZER, VOCAB, ids, model_of, one_by_one, use_small_cache
from tests.support.simulated_runs import LLAMA3_1_8B


def groups():
    """Six prompts with two requests each, of 6 to 39 tokens."""
    rng = np.random.default_rng(0)
    prompts = [rng.integers(3, VOCAB, length).astype(np.int32) for length in (3, 12, 1, 7, 2, 5)]
    return [Request(prompts[key // 2], key, 6 + 3 * key) for key in range(12)]


def opened(model, asked, batch_size="auto"):
    sampling = RolloutConfig(batch_size=batch_size, min_new_tokens=40)
    return sampler.open_slots(model, TOKENIZER, sampling, (), SEED, Demand(asked, version=0))


def finish(model, asked, batch_size="auto"):
    """Return the responses and the counts."""
    responses = {}
    with opened(model, asked, batch_size) as slots:
        slots.submit(dict(enumerate(asked)))
        while slots.is_busy:
            responses.update(slots.collect())
    return [responses[key] for key in range(len(asked))], slots.counts


def apart(function, *args):
    with ProcessPoolExecutor(1, fork_context()) as pool:
        return pool.submit(function, *args).result()


@pytest.mark.parametrize(("kind", "steps"), [("llama", 4), ("gpt2", 1), ("gemma2", 4), ("bloom", 1)])
def test_preempted_responses_finish_with_the_same_tokens_in_fewer_steps(kind, steps, monkeypatch):
    monkeypatch.setitem(STEPS_PER_LOOK, "cpu", steps)
    use_small_cache(monkeypatch, 192)
    model = model_of(kind)
    asked = groups()
    found, counts = finish(model, asked)
    expected, fixed = finish(model, asked, batch_size=3)  # of 64 columns each
    assert ids(found) == ids(expected)
    assert ids(found)[-1] == one_by_one(model, asked[-1], min_new=40)
    for response, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(response.logprobs, other.logprobs, atol=1e-4)
    assert counts.prefilled_again > 0 == fixed.prefilled_again
    assert counts.decode_steps < fixed.decode_steps
    assert counts.used_slots <= counts.slots


def test_the_least_urgent_rows_are_preempted_and_a_pause_returns_their_tokens(monkeypatch):
    use_small_cache(monkeypatch, 64)  # 4 x 16, or 2 x 32
    asked = [Request(np.full(1 + key, 5, np.int32), key, 20, priority=key) for key in range(4)]
    with opened(model_of("llama"), asked) as slots:
        slots.submit(dict(enumerate(asked)))
        for _ in range(10):
            slots.collect()
        lengths = {key: len(begun.token_ids) for key, begun in slots.pause().items()}
    # After six steps the longest row has nine cached tokens, and so lacks its margin of eight.
    assert lengths[0] == lengths[1] == 10
    assert lengths[3] == 6


def test_a_long_prompt_limits_the_rows_only_while_it_runs(monkeypatch):
    use_small_cache(monkeypatch, 128)
    asked = [Request(np.full(2 if key else 50, 5, np.int32), key, 3) for key in range(10)]
    _, counts = finish(model_of("llama"), asked)
    assert counts.decode_steps == 6  # 2 x 64, and then 8 x 16


def test_slot_use_is_one_if_every_shape_is_full(monkeypatch):
    use_small_cache(monkeypatch, 128)
    asked = [Request(np.full(2 if key > 1 else 50, 5, np.int32), key, 3 if key > 1 else 4) for key in range(10)]
    _, counts = finish(model_of("llama"), asked)
    total = of_all_ranks([counts, counts])
    assert total.slots == total.used_slots == 2 * (2 * 4 + 8 * 3)


def test_no_shape_is_too_narrow_for_the_longest_row():
    assert shapes_within(63, 8, 50) == []
    assert shapes_within(10**6, 8, 50) == [Shape(8, 64)]


def test_the_memory_of_68_full_rows_of_an_8b_model_holds_256_short_ones():
    model = meta_model(LLAMA3_1_8B)
    shapes = sampler.cache_shapes(model, torch.bfloat16, 68, 256, 3000, 1.0)
    assert rows_for(shapes, 900) == 256
    assert rows_for(shapes, 3000) >= 68
    assert sampler.cache_shapes(model, torch.bfloat16, 8, 256, 3000, 1.0) == [], "the prefill would take too much"


def with_graphs(has_varlen):
    model = model_of("gpt2")
    asked = groups()
    expected, _ = finish(model, asked)
    simulated_gpu.install()
    Heads.suit_flash = lambda heads: has_varlen
    use_small_cache(pytest.MonkeyPatch(), 192)
    decoder.GRAPH_COLUMNS = 16
    warnings = record_notices()
    found, counts = finish(model.to("cuda"), asked)
    assert ids(found) == ids(expected)
    assert counts.prefilled_again
    assert simulated_gpu.graphs
    assert not warnings


@pytest.mark.distributed
@pytest.mark.parametrize("has_varlen", [False, True])
def test_graphs_stay_valid_when_the_cache_changes_its_shape(has_varlen):
    apart(with_graphs, has_varlen)


@torch.no_grad()
def steps_in_two_shapes():
    model = model_of("gpt2")
    tokens = torch.arange(3, 27).view(2, 12)
    expected = model(input_ids=tokens).logits
    simulated_gpu.install()
    Heads.suit_flash = lambda heads: False
    decoder.GRAPH_COLUMNS = 16  # so that steps read 2 x 16 in either shape
    shapes = [Shape(4, 16), Shape(2, 32)]
    graphs = decoder.GraphDecoder(model.to("cuda"), 4, 32)
    graphs.limit_to(shapes)
    graphs.prefill(list(tokens[:, :4].numpy()))
    for column in range(3, 12):
        graphs.reshape(shapes[column // 3 % 2])
        found = graphs.step(tokens[:, column].to("cuda")).cpu()
        torch.testing.assert_close(found, expected[:, column], atol=1e-4, rtol=0)
    return len(simulated_gpu.graphs)


@pytest.mark.distributed
def test_each_shape_has_its_own_graphs_and_reuses_them():
    assert apart(steps_in_two_shapes) == 2


def count_graphs(uses_kernel):
    model = model_of("gpt2")
    request = Request(np.array([5, 6], np.int32), 0, 30)
    expected = one_by_one(model, request, min_new=40)
    simulated_gpu.install()
    Heads.suit_flash = lambda heads: True
    if not uses_kernel:  # as when a model changes its keys after the cache
        CachedRows.describes = lambda *_: False
    decoder.GRAPH_COLUMNS = 8
    assert ids(finish(model.to("cuda"), [request])[0]) == [expected]
    return len(simulated_gpu.graphs)


@pytest.mark.distributed
def test_one_graph_serves_all_columns_if_the_layers_use_the_varlen_kernel():
    assert apart(count_graphs, True) == 1
    assert apart(count_graphs, False) == 4


def peak_at_the_limit():
    """Every response runs to its limit. Steps only take their column; prefills and changes of shape are real."""
    simulated_gpu.install_shapes(1)
    torch.nn.functional.scaled_dot_product_attention = lambda query, *_, **__: torch.empty_like(query)
    decoder.PREFILL_TOKENS["cuda"] = 128
    sampler.MAX_SHARED_TOKENS = 0  # all prompts differ
    sizes = {"vocab_size": VOCAB, "hidden_size": 1024, "intermediate_size": 1024, "num_hidden_layers": 6}
    with torch.device("cuda"):
        model = new_model(LlamaConfig(architectures=["LlamaForCausalLM"], **sizes), torch.bfloat16, 0).eval()

    def sample(rows, steps):
        window = rows.decoder.window
        if window.end + steps > window.num_columns:
            rows.decoder._move_columns(window.end - window.first)
        window.end += steps
        return np.zeros((3, steps, len(rows)), np.int64)

    sampler.RunningRows._sample = sample
    sampler.rows_at_once = lambda *_: 8
    weights = simulated_gpu.held.peak = simulated_gpu.held.now
    responses, counts = finish(model, [Request(np.full(9, 3 + key, np.int32), key, 232) for key in range(16)])
    assert {len(response.token_ids) for response in responses} == {232}
    assert counts.prefilled_again
    assert counts.decode_steps < 2 * 232
    return simulated_gpu.held.peak - weights


@pytest.mark.distributed
def test_responses_that_all_reach_the_limit_stay_within_the_planned_cache():
    planned = 8 * 360 * (6 * 2 * 1024 * 2)  # rows, 1.5 x 240 columns, and the bytes of a token
    assert 0.75 * planned < apart(peak_at_the_limit) <= planned

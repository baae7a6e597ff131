"""The paged KV cache: its logits are those of transformers, no page is lost, and short rows share a GPU's memory."""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace

import numpy as np
import pytest
import torch
from transformers import LlamaConfig

from rlhf_cli.models.load import new_model
from rlhf_cli.models.memory import estimate
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout.builtin import attention, capacity, decoder, drafts, sampler
from rlhf_cli.rollout.builtin.graphs import padded_rows
from rlhf_cli.rollout.builtin.steps import Drawn, Steps
from rlhf_cli.rollout.generation import Demand
from rlhf_cli.rollout.request import Request
from tests.support import flex_stand_in, simulated_gpu
from tests.support.families import family_model
from tests.support.notices import record_notices
from tests.support.ranks import fork_context
from tests.support.rollout_cases import (
    SEED,
    TOKENIZER,
    VOCAB,
    capacity_on_a_gpu,
    ids,
    model_of,
    one_by_one,
    run_ahead,
    use_small_cache,
)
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


def watch_pages(slots, model):
    """Check that each step has transformers' logits, counts the holders of pages right, and writes no shared one."""
    paged, pool = slots.decoder, slots.decoder.pool
    step = paged.step

    def checked_step(tokens, positions):
        held = [pool.table[row, :size] for row, size in enumerate(pool.sizes)]
        held += [kept.prefix.pages for kept in slots.kept.values()]
        assert pool.holders[1:].tolist() == np.bincount(np.concatenate(held), minlength=len(pool.holders))[1:].tolist()
        logits = step(tokens, positions)
        written = paged.current.slots[positions.flatten() >= 0] // pool.page_size
        assert written.all(), "a row has no page for its token"
        assert (pool.holders[written.numpy()] == 1).all()
        for row, position in enumerate(positions[:, 0].tolist()):
            if position >= 0:
                count = int((positions[row] >= 0).sum())
                text = torch.cat([slots.rows.steps.text[row, :position], tokens[row, :count]])
                expected = model(input_ids=text[None], use_cache=False).logits[0, position:]
                torch.testing.assert_close(logits[row, :count], expected, atol=1e-4, rtol=0)
        return logits

    paged.step = checked_step


@pytest.mark.parametrize(("kind", "seed", "is_ahead"), [("llama", 0, True), ("gemma2", 1, False), ("bloom", 2, True)])
def test_random_joins_ends_turns_and_preemptions(kind, seed, is_ahead, monkeypatch):
    use_small_cache(monkeypatch, 88)
    if is_ahead:
        run_ahead(monkeypatch, 2)
    monkeypatch.setattr(drafts, "CHEAP_TOKENS", {} if is_ahead else {("cpu", 4): 12})
    model, rng = model_of(kind), np.random.default_rng(seed)
    prompts = [rng.integers(3, VOCAB, length).astype(np.int32) for length in (1, 6, 9)]
    asked = [Request(prompts[rng.integers(3)], key, 30, priority=int(rng.integers(2))) for key in range(12)]
    sampling = RolloutConfig(min_new_tokens=5)
    num_turns = num_shared = 0
    with sampler.open_slots(model, TOKENIZER, sampling, tuple("aei"), SEED, Demand(asked, max_episodes=12)) as slots:
        watch_pages(slots, model)
        joining = dict(enumerate(asked))
        current = dict(joining)
        while joining or slots.is_busy:
            slots.submit({key: joining.pop(key) for key in list(joining) if rng.random() < 0.2})
            for key, response in slots.collect():
                context = np.concatenate([current[key].prompt, response.token_ids, prompts[1][:2]])
                if key in slots.kept and len(context) < 28 and rng.random() < 0.7:
                    num_turns += 1
                    current[key] = replace(current[key], prompt=context, max_new_tokens=38 - len(context))
                    joining[key] = current[key]
                else:
                    slots.forget(key)
            num_shared += slots.decoder.pool.holders.max() > 1
        assert not slots.decoder.pool.holders[1:].any()
    assert num_turns
    assert num_shared
    assert slots.counts.prefilled_again, "no row was preempted"


@pytest.mark.parametrize(("kind", "is_ahead"), [("llama", True), ("gpt2", False)])
def test_preempted_responses_finish_with_the_same_tokens_in_fewer_steps(kind, is_ahead, monkeypatch):
    if is_ahead:
        run_ahead(monkeypatch, 1)
    use_small_cache(monkeypatch, 3 * 52)
    model = model_of(kind)
    asked = groups()
    found, counts = finish(model, asked)
    expected, fixed = finish(model, asked, batch_size=3)
    assert ids(found) == ids(expected)
    assert ids(found)[-1] == one_by_one(model, asked[-1], min_new=40)
    for response, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(response.logprobs, other.logprobs, atol=1e-4)
    assert counts.prefilled_again > 0 == fixed.prefilled_again
    assert counts.decode_steps < fixed.decode_steps
    assert counts.used_slots <= counts.slots


def test_the_least_urgent_rows_are_preempted_once_the_pool_is_empty(monkeypatch):
    use_small_cache(monkeypatch, 48)
    asked = [Request(np.full(1, 5 + key, np.int32), key, 20, priority=key) for key in range(4)]
    with opened(model_of("bloom"), asked) as slots:
        slots.submit(dict(enumerate(asked)))
        for _ in range(14):
            slots.collect()
        assert {key: len(begun.token_ids) for key, begun in slots.pause().items()} == {0: 14, 1: 14, 2: 14, 3: 12}


def test_a_group_needs_the_pages_of_its_prompt_once(monkeypatch):
    use_small_cache(monkeypatch, 48 + 8 * 4)
    asked = [Request(np.full(50, 5, np.int32), key, 3) for key in range(16)]
    _, counts = finish(model_of("llama"), asked)
    assert counts.decode_steps == 2 * 3
    assert counts.prefilled == 2 * 49


def test_the_memory_of_a_hundred_full_rows_of_an_8b_model_holds_256_short_ones(monkeypatch):
    rows, pages = capacity_on_a_gpu(monkeypatch, LLAMA3_1_8B, 40 * 2**30, 256, 3000)
    assert rows == 256
    assert 36 * 2**30 < pages * 64 * 2**17 < 38 * 2**30
    assert capacity_on_a_gpu(monkeypatch, LLAMA3_1_8B, 40 * 2**30, 256, 3000, refill=False) == (104, 104 * 47)


def test_no_kernel_gets_more_rows_or_offsets_than_it_can_count():
    rows, pages = capacity.within_kernel_limits(capacity.Capacity(10**5, 10**6), LLAMA3_1_8B)
    assert 8 * rows < 2**16 <= 8 * (rows + 1)
    assert 0.99 * 2**31 < (1 + pages) * 64 * 8 * 128 < 2**31


def test_a_graph_has_at_most_a_quarter_more_rows_than_are_running():
    sizes = [padded_rows(count, 256) for count in range(1, 257)]
    assert all(count <= size <= 1.25 * count for count, size in enumerate(sizes, 1))
    assert len(set(sizes)) == 20


def with_graphs(name, is_correct):
    def ignoring_the_scale(*args, **options):
        return flex_stand_in.flex_attention(*args[:5], 1.0, **options)

    model = family_model(name).eval()
    asked = groups()[3:9]
    expected, _ = finish(model, asked)
    simulated_gpu.install()
    if not is_correct:
        attention.flex_attention = ignoring_the_scale
    use_small_cache(pytest.MonkeyPatch(), 140)
    warnings = record_notices()
    found, _ = finish(model.to("cuda"), asked)
    assert ids(found) == ids(expected)
    np.testing.assert_allclose(found[-1].logprobs, expected[-1].logprobs, atol=1e-4)
    assert bool(simulated_gpu.graphs) == is_correct
    assert len(warnings) == (not is_correct)


@pytest.mark.distributed
@pytest.mark.parametrize(("name", "is_correct"), [("gemma2", True), ("gpt_oss", True), ("llama", False)])
def test_graphs_read_windows_caps_and_sinks_by_a_kernel_that_has_passed_its_check(name, is_correct):
    apart(with_graphs, name, is_correct)


def peak_at_the_limit(free):
    """Every response runs to its limit. Steps only count; prefills and the cache are real."""
    simulated_gpu.install_shapes(1)
    torch.nn.functional.scaled_dot_product_attention = lambda query, *_, **__: torch.empty_like(query)
    decoder.PREFILL_TOKENS["cuda"] = 128
    estimate.PAGE_TOKENS = 16
    pytest.MonkeyPatch().setattr("rlhf_cli.rollout.builtin.slots.HEADROOM", 0)
    sizes = {"vocab_size": VOCAB, "hidden_size": 1024, "intermediate_size": 1024, "num_hidden_layers": 6}
    with torch.device("cuda"):
        model = new_model(LlamaConfig(architectures=["LlamaForCausalLM"], **sizes), torch.bfloat16, 0).eval()

    def launch(steps, num_rows, num_tokens, looks_up, num_steps):
        ones = np.ones((num_steps, num_rows), np.int64)
        return lambda: Drawn(ones, 0 * ones, -ones, 5 * ones[..., None], ones[..., None])

    Steps.launch = launch
    capacity._least_free_bytes = lambda device: free
    weights = simulated_gpu.held.peak = simulated_gpu.held.now
    responses, counts = finish(model, [Request(np.full(9, 3 + key, np.int32), key, 232) for key in range(16)])
    assert {len(response.token_ids) for response in responses} == {232}
    assert counts.prefilled_again
    return simulated_gpu.held.peak - weights


@pytest.mark.distributed
def test_responses_that_all_reach_the_limit_stay_within_the_free_memory():
    free = 12 * 240 * (6 * 2 * 1024 * 2)  # rows, their columns, and the bytes of a token
    assert 0.85 * free < apart(peak_at_the_limit, free) <= free

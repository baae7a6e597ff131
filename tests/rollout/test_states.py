"""Continuous batching of hybrid models gives what transformers gives for each row alone, without a cache."""

from functools import cache

import numpy as np
import pytest
import torch
from transformers import Qwen3_5TextConfig

from rlhf_cli.models.memory.block_sizes import recurrent_state
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.ops.sampling import draw_tokens, row_keys, token_hashes
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout.builtin import sampler
from rlhf_cli.rollout.builtin.decoder import PaddedDecoder, can_refill, open_decoder
from rlhf_cli.rollout.builtin.states import StateLayer
from rlhf_cli.rollout.generation import Demand
from rlhf_cli.rollout.request import Request
from tests.support.families import HYBRIDS, family_config, family_model, with_long_memory
from tests.support.notices import record_notices
from tests.support.rollout_cases import PLAIN, SEED, TOKENIZER, capacity_on_a_gpu, run_ahead, use_small_cache

# The lengths of a prompt and its response. Two prompts are equal, and one has no token to prefill.
LENGTHS = [(11, 12), (7, 3), (7, 5), (3, 9), (2, 2), (1, 4)]
VARIANTS = {
    "lfm2 with biases": ("lfm2", {"conv_bias": True}),
    "gemma4 with shared keys": (
        "gemma4",
        {
            "num_hidden_layers": 4,
            "num_kv_shared_layers": 2,
            "layer_types": ["sliding_attention", "full_attention"] * 2,
        },
    ),
}


@cache
def model_of(name):
    family, changes = VARIANTS.get(name, (name, {}))
    return with_long_memory(family_model(family, **changes)).eval()


@torch.no_grad()
def check_generation(model, lengths=LENGTHS, batch_size=3):
    """Returns the counts, and whether a row started while another was running."""
    asked = [Request(np.arange(3 * n, 4 * n, dtype=np.int32), key, new) for key, (n, new) in enumerate(lengths)]
    responses = {}
    has_refilled = False
    settings = RolloutConfig(batch_size=batch_size)
    with sampler.open_slots(model, TOKENIZER, settings, (), SEED, Demand(asked, version=0)) as slots:
        slots.submit(dict(enumerate(asked)))
        while slots.is_busy:
            responses.update(slots.collect())
            has_refilled |= len(set(slots.rows.lengths - slots.rows.starts)) > 1
    for key, request in enumerate(asked):
        tokens = responses[key].token_ids
        row = torch.tensor([[*request.prompt, *tokens[:-1]]])
        logits = model(input_ids=row, use_cache=False).logits[0, -len(tokens) :]
        places = np.arange(len(tokens))
        np.testing.assert_allclose(responses[key].logprobs, logits.log_softmax(-1).numpy()[places, tokens], atol=2e-5)
        keys = torch.from_numpy(row_keys(SEED, np.full(len(tokens), key, np.uint64), places))
        assert draw_tokens(logits, keys, token_hashes(logits.shape[1], row.device), PLAIN).tolist() == tokens.tolist()
    return slots.counts, has_refilled


@pytest.mark.parametrize("name", [*HYBRIDS, *VARIANTS])
def test_single_slots_are_refilled(name):
    _, has_refilled = check_generation(model_of(name))
    assert has_refilled


@pytest.mark.parametrize("name", HYBRIDS)
@pytest.mark.exhaustive_cases("qwen3_5_moe", "qwen3_next", "granitemoehybrid", "nemotron_h", "lfm2")
def test_queued_steps_in_a_cache_that_preempts_rows(name, monkeypatch):
    assert open_decoder(model_of(name), 1, 1, 1).reads_pages
    run_ahead(monkeypatch, 1)
    use_small_cache(monkeypatch, 24, page_tokens=2)
    counts, _ = check_generation(model_of(name), [(9, 8), (6, 6), (3, 6), (2, 6), (1, 6), (1, 3)], "auto")
    assert counts.prefilled_again


@pytest.mark.parametrize("name", ["qwen3_5", "falcon_h1"])
def test_the_first_step_creates_the_states_if_no_prompt_has(name):
    check_generation(model_of(name), [(1, 3), (1, 5)])


@pytest.mark.parametrize("fault", ["wrong", "fails", "fast_paths=false"])
def test_transformers_cache_is_the_fallback(fault, monkeypatch):
    def store_zeros(layer, states, index, real=StateLayer.update_recurrent_state):
        assert fault != "fails"
        return real(layer, 0 * states, index)

    monkeypatch.setattr(StateLayer, "update_recurrent_state", store_zeros)
    monkeypatch.setattr(fast_paths, "are_on", fault != "fast_paths=false")
    model = with_long_memory(family_model("qwen3_5")).eval()
    warnings = record_notices()
    assert isinstance(open_decoder(model, 2, 8, 2), PaddedDecoder)
    check_generation(model, LENGTHS[1:])
    assert len(warnings) == fast_paths.are_on


def test_a_model_without_attention_keeps_transformers_cache():
    assert can_refill(family_config("falcon_h1"))
    assert not can_refill(family_config("granitemoehybrid", layer_types=["linear_attention"] * 2))


def test_additional_short_rows_pay_for_their_states(monkeypatch):
    """Qwen3.5-9B has 24 states of 32 x 128 x 128 in fp32, and 8 layers with 4 keys and values of 256 in bf16."""
    state_bytes = 24 * 32 * 128 * 128 * 4
    token_bytes = 8 * 4 * 2 * 256 * 2
    free = 150 * (state_bytes + 8000 * token_bytes)
    rows, pages = capacity_on_a_gpu(monkeypatch, Qwen3_5TextConfig(), free, 512, 8000)
    assert rows > 150
    assert 0.8 * free < rows * state_bytes + pages * 64 * token_bytes < free


@pytest.mark.parametrize("name", ["qwen3_5", "granitemoehybrid", "nemotron_h", "falcon_h1"])
@torch.no_grad()
def test_the_planned_states_are_those_of_transformers(name):
    layers = model_of(name)(input_ids=torch.tensor([[5, 6]]), use_cache=True).past_key_values.layers
    states = [layer.recurrent_states[0] for layer in layers if hasattr(layer, "recurrent_states")]
    assert recurrent_state(model_of(name).config) == sum(state.numel() for state in states)

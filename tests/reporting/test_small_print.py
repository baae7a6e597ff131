"""Figures and samples at their edges: work per token, random streams of GPUs, the last position of a model."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.models.memory.block_sizes import attention_flops
from rlhf_cli.models.trainable import apply_trainable, multiplied_parameters
from rlhf_cli.options.schema import LoraConfig, RolloutConfig, TrainableConfig
from rlhf_cli.reporting.metrics import flops_per_token
from rlhf_cli.rollout.builtin.sampler import generate
from rlhf_cli.rollout.request import Request
from rlhf_cli.training.supervised.loop import Loop, StepData
from tests.support.families import family_config, family_model
from tests.support.tiny_models import tiny_model, tiny_tokenizer


@pytest.mark.parametrize("tie", [False, True])
def test_embeddings_that_are_the_head_too_are_multiplied(tie: bool) -> None:
    model = tiny_model(tie=tie)
    matrix = model.get_input_embeddings().weight.numel()
    everything = sum(p.numel() for p in model.parameters())  # a tied matrix stands once
    expected = everything if tie else everything - matrix
    assert multiplied_parameters(model) == (expected, expected)
    apply_trainable(model, TrainableConfig(mode="last_layers", last_layers=1))
    trained = sum(p.numel() for p in model.parameters() if p.requires_grad)
    assert multiplied_parameters(model) == (trained, expected), "frozen embeddings take nothing from what is trained"
    assert flops_per_token(3, 10) == 46  # forward 2, activations' gradient 2, weights' 2 where trained: 4 x 10 + 2 x 3


@pytest.mark.parametrize(("name", "pairs"), [("llama", 2 * 61), ("gemma3_text", 61 + 51), ("lfm2", 61)])
def test_attention_counts_the_pairs_that_are_not_masked(name, pairs):
    """Sequences of 10 and 3 tokens have 55 + 6 pairs, or 45 + 6 within a window of 6. LFM2 has one attention layer."""
    config = family_config(name)
    width = getattr(config, "head_dim", config.hidden_size // config.num_attention_heads)
    assert attention_flops(config, np.array([10, 3])) == 4 * config.num_attention_heads * width * pairs


def test_a_step_counts_a_shared_prompt_once():
    """Two sequences of 5 tokens with a prompt of 3 compute 7 tokens and 15 + 15 - 6 pairs."""
    model = family_model("llama")
    loop = SimpleNamespace(engine=SimpleNamespace(module=model), flops_per_token=1000.0)
    data = StepData([], 1.0, 10, 1, 2, np.array([5, 5]), np.array([3]))
    per_pair = 2 * 4 * model.config.num_attention_heads * model.config.head_dim
    assert Loop._flops(loop, data) == 7000 + 3 * 24 * per_pair


def test_random_weights_leave_the_gpus_generators_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each rank's GPU draws its own dropout; a model made with the same seed everywhere must not make them alike."""
    touched: list[int] = []
    monkeypatch.setattr(torch.cuda, "manual_seed_all", touched.append)
    torch.manual_seed(1)
    assert touched == [1], "canary: torch.manual_seed goes through here"
    state = torch.get_rng_state()
    add_lora(tiny_model(), LoraConfig(enabled=True, r=2), seed=3)
    assert touched == [1]
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize("arch", ["gpt2", "llama"])
@pytest.mark.parametrize(("prompt_length", "new_tokens"), [(3, 6), (1022, 2), (1500, 1)])
def test_samples_end_at_the_models_last_position(arch: str, prompt_length: int, new_tokens: int) -> None:
    """1024 positions: GPT-2 has no embedding for another one."""
    model, tokenizer = tiny_model(arch, seed=2), tiny_tokenizer()
    endless = RolloutConfig(max_new_tokens=6, min_new_tokens=6)
    request = Request(np.full(prompt_length, 20, np.int32), sample=0, max_new_tokens=6)
    (response,) = generate(model, tokenizer, [request], endless, (), seed=0)
    assert len(response.token_ids) == new_tokens
    assert response.ending == "length"

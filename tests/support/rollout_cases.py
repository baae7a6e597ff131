"""Models and requests for the built-in engine, and a reference that generates one token at a time."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel

from rlhf_cli.data.sample import Response
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.memory import estimate
from rlhf_cli.ops.sampling import draw_tokens, row_keys, token_hashes
from rlhf_cli.options.schema import RolloutConfig, SamplingConfig
from rlhf_cli.rollout.builtin import capacity, rows, sampler, slots
from rlhf_cli.rollout.builtin.capacity import Capacity
from rlhf_cli.rollout.builtin.sampler import generate
from rlhf_cli.rollout.request import Request
from tests.support.tiny_models import ARCHS, noisy, tiny_model, tiny_tokenizer

TOKENIZER = tiny_tokenizer()
EOS = TOKENIZER.eos_token_id
VOCAB = len(TOKENIZER)
SEED = 5
PLAIN = SamplingConfig()
# What decoders derive from columns or masks: windows, of all layers or of some; alibi; layers with another state.
OTHERS: dict[str, dict[str, Any]] = {
    "mistral": {"sliding_window": 6},
    "gemma2": {"sliding_window": 6, "query_pre_attn_scalar": 8},
    "qwen2": {"use_sliding_window": True, "sliding_window": 5, "max_window_layers": 1},
    "gpt_neo": {"num_layers": 2, "num_heads": 4, "attention_types": [[["global", "local"], 1]], "window_size": 4},
    "bloom": {"n_layer": 2, "n_head": 4},
    "lfm2": {"layer_types": ["conv", "full_attention"]},
}


def model_of(kind: str) -> PreTrainedModel:
    if kind in ARCHS:
        return tiny_model(kind)
    shape = {
        "vocab_size": VOCAB, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "head_dim": 8,
        "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 64,
        "bos_token_id": None, "eos_token_id": EOS, "pad_token_id": TOKENIZER.pad_token_id,
    }  # fmt: skip
    torch.manual_seed(0)
    return noisy(AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **shape | OTHERS[kind])))


def requests(num: int) -> list[Request]:
    """Ragged prompts and limits; the last one repeats the fourth prompt."""
    rng = np.random.default_rng(1)
    prompt = lambda: rng.integers(3, VOCAB, rng.integers(1, 13)).astype(np.int32)
    found = [Request(prompt(), 100 + i, int(rng.integers(1, 15))) for i in range(num - 1)]
    return [*found, Request(found[3].prompt, 7, 14)]


def run(model: nn.Module, asked: list[Request], stops: tuple[str, ...] = (), **changes: Any) -> list[Response]:
    calls = {name: changes.pop(name) for name in ("ended", "wrote") if name in changes}
    settings = RolloutConfig(**{"max_new_tokens": 14, "batch_size": 4} | changes)
    return generate(model, TOKENIZER, asked, settings, stops, SEED, **calls)


def use_small_cache(monkeypatch: Any, num_tokens: int, page_tokens: int = 4) -> None:
    """Give the engine a KV cache of so many tokens, for which rows compete as on a GPU."""
    monkeypatch.setattr(estimate, "PAGE_TOKENS", page_tokens)
    monkeypatch.setattr(slots, "HEADROOM", 0)
    monkeypatch.setattr(sampler, "automatic_capacity", lambda _, count, *__: Capacity(count, num_tokens // page_tokens))


def capacity_on_a_gpu(monkeypatch, config, free, max_rows, length, refill=True):
    """The rows and pages of batch_size=auto for a model in bf16 and texts of up to `length` tokens."""
    model = meta_model(config).to(torch.bfloat16)
    monkeypatch.setattr(type(model), "dtype", torch.bfloat16)
    monkeypatch.setattr(model, "parameters", lambda: iter([SimpleNamespace(device=torch.device("cuda"))]))
    monkeypatch.setattr(capacity, "_least_free_bytes", lambda device: free)
    monkeypatch.setattr(capacity, "open_decoder", lambda *_: SimpleNamespace(can_refill=True, reads_pages=True))
    asked = [Request(np.full(100, 5, np.int32), 0, length - 100)]
    return capacity.automatic_capacity(model, max_rows, asked, False, refill, top_p=1.0)


def run_ahead(monkeypatch: Any, num_steps: int = 4) -> None:
    """Make a CPU queue its rounds of steps as a GPU does."""
    monkeypatch.setitem(rows.STEPS_PER_ROUND, "cpu", num_steps)
    monkeypatch.setitem(rows.ROUNDS_AHEAD, "cpu", 1)


def ids(responses: list[Response]) -> list[list[int]]:
    return [response.token_ids.tolist() for response in responses]


@torch.no_grad()
def one_by_one(model: nn.Module, request: Request, draw: SamplingConfig = PLAIN, min_new: int = 0) -> list[int]:
    """Token after token from whole forward passes of one sequence without a cache; ends at EOS or the limit."""
    tokens, hashes = request.prompt.tolist(), token_hashes(VOCAB, torch.device("cpu"))
    for position in range(request.max_new_tokens):
        logits = model(input_ids=torch.tensor([tokens]), use_cache=False).logits[:, -1].float()
        if position < min_new:
            logits[:, EOS] = float("-inf")
        key = row_keys(SEED, np.array([request.sample], np.uint64), np.array([position]))
        tokens.append(int(draw_tokens(logits, torch.from_numpy(key), hashes, draw)))
        if tokens[-1] == EOS:
            break
    return tokens[len(request.prompt) :]

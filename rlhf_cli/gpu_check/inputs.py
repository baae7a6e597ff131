"""The random models, the data and the Python files that the runs read."""

from __future__ import annotations

import json
import random
from pathlib import Path

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import PretrainedConfig, PreTrainedTokenizerFast, Qwen3Config, Qwen3MoeConfig
from transformers.utils.logging import disable_progress_bar

from rlhf_cli.files import write_rows, write_text
from rlhf_cli.gpu_check.sizes import SIZES, Size
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.save import save_model

WORDS = [f"w{number}" for number in range(1000)]
# Results are checked on small models whatever the size, so that these runs and their checkpoints take seconds.
SMALL = SIZES["tiny"].shape | {"num_attention_heads": 4, "vocab_size": 1024}
EXPERTS = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
# A random model calls tools if a whole call is one token of a small vocabulary.
CALLS = [f"<tool_call>{json.dumps({'name': 'square', 'arguments': {'x': x}})}</tool_call>" for x in range(2, 8)]
TURN_MARKS = ["<|im_start|>", "<|im_end|>"]
AGENT_WORDS = [*TURN_MARKS, *CALLS, *WORDS[:5]]
LONG_PROMPT = 96  # tokens; with SHORT_RESPONSE, sharing a prompt saves most of a pass
SHORT_RESPONSE = 16

FUNCTIONS = '''\
import zlib


def score(prompts, responses):
    return [zlib.crc32(response.encode()) / 2**32 for response in responses]


def square(x: int) -> int:
    """Square an integer.

    Args:
        x: The integer.
    """
    return x * x
'''


def write_inputs(folder: Path, size: Size, num_ranks: int) -> None:
    """Write the models into `folder`/models, and the other files into `folder`."""
    dense = {"architectures": ["Qwen3ForCausalLM"]}
    _write_model(folder / "models/timed", Qwen3Config(**dense, **size.shape), WORDS)
    _write_model(folder / "models/small", Qwen3Config(**dense, **SMALL), WORDS)
    _write_model(folder / "models/agent", Qwen3Config(**dense, **SMALL | {"vocab_size": 16}), AGENT_WORDS)
    _write_model(
        folder / "models/moe", Qwen3MoeConfig(architectures=["Qwen3MoeForCausalLM"], **SMALL, **EXPERTS), WORDS
    )
    generator = random.Random(0)

    def text(length: int) -> str:
        return " ".join(generator.choices(WORDS, k=length))

    rows = range(80 * num_ranks)
    write_rows(folder / "text.jsonl", [{"text": text(size.prompt_length + size.response_length)} for _ in rows])
    write_rows(folder / "prompts.jsonl", [{"prompt": text(size.prompt_length)} for _ in rows])
    write_rows(folder / "uneven_text.jsonl", [{"text": text(generator.randint(5, 40))} for _ in rows])
    write_rows(folder / "long_prompts.jsonl", [{"prompt": text(LONG_PROMPT)} for _ in rows])
    pairs = [{"prompt": text(32), "chosen": f" {text(9)}", "rejected": f" {text(12)}"} for _ in range(4 * num_ranks)]
    write_rows(folder / "pairs.jsonl", pairs)
    write_text(folder / "functions.py", FUNCTIONS)


def _write_model(directory: Path, config: PretrainedConfig, words: list[str]) -> None:
    """Write a model with random weights, and a tokenizer in which each of `words` is a token."""
    vocabulary = {token: number for number, token in enumerate(["<pad>", "<eos>", "<unk>", *words])}
    backend = Tokenizer(models.WordLevel(vocabulary, unk_token="<unk>"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    backend.add_special_tokens([mark for mark in TURN_MARKS if mark in vocabulary])
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, pad_token="<pad>", eos_token="<eos>", unk_token="<unk>"
    )
    parameters = dict(meta_model(config).named_parameters())
    # Windows into one pool of numbers: sampling billions would take minutes. This scale gives logits of variance 1.
    step = 10007
    size = max(parameter.numel() for parameter in parameters.values()) + step * len(parameters)
    pool = (torch.randn(size, generator=torch.Generator().manual_seed(0)) * config.hidden_size**-0.5).bfloat16()
    weights = {}
    for number, (name, parameter) in enumerate(parameters.items()):
        window = pool[number * step :][: parameter.numel()].view(parameter.shape)
        weights[name] = window.clone() if parameter.dim() > 1 else torch.ones_like(window)
    disable_progress_bar()
    save_model(config, weights, directory, tokenizer)

"""Time of one decoding step of the built-in engine, beside the time to read its weights and its cache once.

    python scripts/benchmarks/decoding_step.py                          Qwen3-8B's shape, on a GPU
    python scripts/benchmarks/decoding_step.py --size tiny --batches 4x16     tries the path, also on a CPU

The model has random weights in bf16, and samples one token per row and step at temperature 1, without filters.
"""

import argparse
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import numpy as np
import torch
from harness.compare import markdown
from harness.material import word_tokenizer
from transformers import AutoModelForCausalLM, Qwen3Config

from rlhf_cli.commands.gpu_check.sizes import SIZES
from rlhf_cli.models.compiled.probe import compile_for_inference, compile_sampling
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout.builtin.sampler import open_slots
from rlhf_cli.rollout.generation import Demand
from rlhf_cli.rollout.request import Request

BATCHES = ("1x2000", "4x16000", "64x512", "64x4096", "256x512")
UNTIMED_CALLS, TIMED_CALLS = 2, 6
RESPONSE_TOKENS = 400  # more than are sampled, so that no row ends
BYTES = 2  # of a value in bf16


def seconds_per_call(call: Callable[[], object], device: torch.device) -> float:
    times = []
    for count in (UNTIMED_CALLS, TIMED_CALLS):
        for _ in range(count):
            call()
        torch.get_device_module(device).synchronize()
        times.append(time.perf_counter())
    return (times[1] - times[0]) / TIMED_CALLS


def read_rate(device: torch.device) -> float:
    """Bytes per second, in a sum of far more values than any cache holds."""
    values = torch.zeros(2**31 if device.type == "cuda" else 2**26, dtype=torch.bfloat16, device=device)
    return values.nbytes / seconds_per_call(values.sum, device)


def measure_step(model: Any, num_rows: int, length: int) -> tuple[float, int]:
    """Return the seconds of a step, and the bytes that it must read."""
    config = model.config
    prompts = np.random.default_rng(0).integers(2, config.vocab_size, (num_rows, length), np.int32)
    requests = [Request(prompt, number, RESPONSE_TOKENS) for number, prompt in enumerate(prompts)]
    settings, demand = RolloutConfig(batch_size=num_rows), Demand(requests, version=0)
    with open_slots(model, word_tokenizer(config.vocab_size), settings, (), 0, demand) as slots:
        slots.rows.steps.table.zero_()  # no token ends a response
        slots.submit(dict(enumerate(requests)))
        with mock.patch.object(slots.rows.rule, "num_tokens", return_value=1):
            seconds = seconds_per_call(slots.collect, model.device) / slots.rows.num_steps
        assert len(slots.rows) == num_rows, "not all rows fit"
        cached = 2 * config.num_hidden_layers * config.num_key_value_heads * config.head_dim * slots.rows.lengths.sum()
    return seconds, BYTES * (model.num_parameters(exclude_embeddings=True) + cached)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", choices=("tiny", "8b"), default="8b")
    parser.add_argument("--batches", nargs="+", default=BATCHES, metavar="ROWSxTOKENS")
    parser.add_argument("--uncompiled-layers", action="store_true", help="compile only the sampling")
    options = parser.parse_args()
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    torch.manual_seed(0)
    with device:
        model = AutoModelForCausalLM.from_config(Qwen3Config(**SIZES[options.size].shape), dtype=torch.bfloat16).eval()
    (compile_sampling if options.uncompiled_layers else compile_for_inference)(model, device)
    rate = read_rate(device)
    rows = []
    for batch in options.batches:
        seconds, num_bytes = measure_step(model, *map(int, batch.split("x")))
        times = {"ms per step": f"{seconds * 1e3:.1f}", "step ÷ read time": f"{seconds * rate / num_bytes:.2f}"}
        rows.append({"rows x cached tokens": batch, "MB to read": f"{num_bytes / 1e6:,.2f}"} | times)
    print(f"{markdown(rows)}\n\n{rate / 1e9:,.0f} GB/s on {device}, torch {torch.__version__}")


if __name__ == "__main__":
    main()

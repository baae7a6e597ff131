"""Model FLOP utilisation of sft and rm at real Llama shapes, against this machine's own matrix product."""

from __future__ import annotations

import argparse
import shutil
import sys
from pathlib import Path
from typing import Any, NamedTuple

from harness.compare import finish, markdown, read_run, rlhf, run, run_script, speeds


class Shape(NamedTuple):
    """A Llama. length, micro_batch: of the sequences it is trained on."""

    hidden: int
    heads: int
    intermediate: int
    layers: int
    vocab: int
    length: int
    micro_batch: int


SHAPES = {
    "1b": Shape(2048, 16, 5632, 22, 32000, 2048, 8),  # TinyLlama-1.1B without grouped heads (arXiv 2401.02385, table 2)
    "7b": Shape(4096, 32, 11008, 32, 32000, 2048, 4),  # Llama-7B (arXiv 2302.13971, table 2)
    "tiny": Shape(64, 4, 192, 2, 512, 64, 2),  # tries the path without a GPU
}
# bf16 weight and gradient, fp32 gradient sum, master weight and two moments; then room for activations.
BYTES_PER_PARAMETER, SHARE_OF_MEMORY = 20, 0.85
MEASURE = """
import torch
from rlhf_cli.reporting.metrics import measured_peak_flops
device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
memory = torch.cuda.get_device_properties(device).total_memory if device.type == "cuda" else 1 << 34
print(torch.cuda.get_device_name(device) if device.type == "cuda" else "CPU")
print(measured_peak_flops(device, torch.bfloat16), memory)
"""


def main(stage: str, options: argparse.Namespace, settings: dict[str, Any], env: dict[str, str], work: Path) -> int:
    """Print a table with a line for each asked shape. One that does not fit is trained with as many layers as do."""
    from rlhf_cli.node.gpus import visible_gpus

    names = options.gpu or ["1b", "7b"]
    if not visible_gpus() and names != ["tiny"]:
        print("no CUDA device is visible: MFU is not measured")
        return 0
    device, numbers = run([sys.executable, "-c", MEASURE], env, work).splitlines()[-2:]
    peak, memory = map(float, numbers.split())
    print(f"{device}: {peak / 1e12:,.3g} TFLOP/s in an 8192³ bf16 matrix product (768³ on CPU)\n")
    rows, found = [], {}
    for name in names:
        shape = SHAPES[name]
        layers = layers_that_fit(shape, memory * SHARE_OF_MEMORY)
        batch = shape.micro_batch // (2 if stage == "rm" else 1)  # as many sequences
        full = {
            "stage": stage, "seed": options.seed, "vocab": shape.vocab, "weights": False,
            "rows": 2 * batch * options.steps, "max_length": shape.length, "min_length": shape.length,
            "median_length": shape.length, "mean_prompt": shape.length // 2, "mean_answer": shape.length // 2,
        }  # fmt: skip
        run_script("material", full, env, work)
        from_scratch = {
            "model.path": None, "model.init": "scratch", "model.tokenizer.path": "model", "model.dtype": "bf16",
            "model.gradient_checkpointing": "true", "model.arch.type": "llama", "model.arch.hidden_size": shape.hidden,
            "model.arch.num_heads": shape.heads, "model.arch.intermediate_size": shape.intermediate,
            "model.arch.num_layers": layers, "model.arch.max_positions": shape.length, "data.max_length": shape.length,
            "train.global_batch_size": 2 * batch, "train.micro_batch_size": batch,
        }  # fmt: skip
        rlhf(stage, settings | from_scratch, env, work)
        found[name] = read_run(work / "run", "loss")
        (speed,) = speeds([found[name]], options.skip)
        flops = speed * flops_per_token(shape, layers, scores=stage == "rm")
        rows.append(
            {
                "shape": name,
                "layers": f"{layers} of {shape.layers}",
                "tokens/s": f"{speed:,.0f}",
                "TFLOP/s": f"{flops / 1e12:,.3g}",
                "MFU": f"{flops / peak:.1%}",
                "peak GiB": f"{found[name].peak_mib / 1024:,.1f}",
            }
        )
        shutil.rmtree(work / "run")  # the model of a 7B shape is 13 GB
    print(markdown(rows))
    finish(options, {"mfu": found})
    return 0


def block_parameters(shape: Shape) -> int:
    """Weights of a layer's matrices: attention and gated MLP."""
    return 4 * shape.hidden**2 + 3 * shape.hidden * shape.intermediate


def flops_per_token(shape: Shape, layers: int, scores: bool) -> float:
    """Forward and backward, without what checkpointing computes again: 6 per multiplied weight, and per layer
    6 · length · hidden for causal attention, half of the full square (PaLM, arXiv 2204.02311, appendix B, halved).

    scores: each sequence gets one score instead of a logit for each token and word.
    """
    multiplied = layers * block_parameters(shape) + (0 if scores else shape.vocab * shape.hidden)
    return 6.0 * multiplied + 6.0 * layers * shape.length * shape.hidden


def layers_that_fit(shape: Shape, memory: float) -> int:
    """Layers whose weights, gradients and Adam state fill at most `memory` bytes, at least one."""
    left = memory / BYTES_PER_PARAMETER - 2 * shape.vocab * shape.hidden
    return min(shape.layers, max(1, int(left // block_parameters(shape))))

#!/usr/bin/env python3
"""The speed of oneDNN's fp32 matrix products relative to torch's own, at the shapes of small models.

    OMP_NUM_THREADS=2 python scripts/benchmarks/cpu_products.py

Both take turns on more weights than fit in the CPU's cache. Each time is the best of --runs.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable

import torch
from harness.compare import load, markdown
from torch import Tensor

from rlhf_cli.distributed.ranks import keep_freed_memory
from rlhf_cli.ops import onednn

NUM_WEIGHTS = 20_000_000
LAYERS = {"Llama's MLP": (1536, 576, False), "GPT-2's MLP": (768, 3072, True), "output head": (50257, 768, False)}


def seconds(product: Callable[[Tensor, Tensor], Tensor], hidden: Tensor, weights: list[Tensor]) -> float:
    start = time.perf_counter()
    for weight in weights:
        product(hidden, weight)
    return time.perf_counter() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, nargs="+", default=[1, 4, 16, 64, 256])
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    keep_freed_memory()
    table = []
    for name, (height, width, is_transposed) in LAYERS.items():
        weights = [torch.rand(height, width) for _ in range(1 + NUM_WEIGHTS // (height * width))]
        if is_transposed:
            weights = [weight.T for weight in weights]
        cells = {"layer": name}
        for num_rows in options.rows:
            hidden = torch.rand(num_rows, weights[0].shape[1])
            products = (torch.nn.functional.linear, onednn.product)
            times = [[seconds(product, hidden, weights) for product in products] for _ in range(options.runs)]
            of_torch, of_onednn = map(min, zip(*times, strict=True))
            cells[f"{num_rows} rows"] = f"{of_torch / of_onednn:.2f}"
        table.append(cells)
    print(f"{markdown(table)}\n\n{torch.get_num_threads()} threads, {load()}")


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Speed and memory of `rlhf sft`, side by side with TRL's SFTTrainer and a plain transformers loop.

    python scripts/benchmarks/sft.py                              the comparison and 1 -> 2 ranks, on CPU
    python scripts/benchmarks/sft.py --variants ours,trl --runs 5
    python scripts/benchmarks/sft.py --trl-env ~/trl-env          keep TRL's environment for the next time

All programs train the same random Llama on the same ragged documents in the same order, with the same batches, learning
rate and number of threads, one after the other, several times in turn. Prints Markdown tables, writes all figures as
JSON. Speed is the real tokens (no padding) per second of wall clock between the ends of steps, the first left out;
memory is the most that the training process held by the end of its last step, less what its imports take.

The ratios are against TRL's fastest batching. Each has the same rows in a step as we do: `trl` in the file's order,
`trl-sorted` sorted by length, `trl-rebalance` with `batch_rebalance`, `trl-padding-free` with `padding_free`, and
`trl-single` with one row per pass, which needs no padding.
"""

from __future__ import annotations

import sys

from harness.training import main

VARIANTS = {
    "ours": ("ours", {}),
    "ours+packing": ("ours", {"data.packing": "true"}),
    "ours+checkpointing": ("ours", {"model.gradient_checkpointing": "true"}),
    "ours-bf16": ("ours", {"model.dtype": "bf16"}),
    "trl": ("training_trl", {}),
    "trl-sorted": ("training_trl", {"batching": "sorted"}),
    "trl-rebalance": ("training_trl", {"batching": "rebalance"}),
    "trl-padding-free": ("training_trl", {"batching": "padding-free"}),
    "trl-single": ("training_trl", {"batching": "single"}),
    "trl+packing": ("training_trl", {"packing": True}),
    "trl+packing-single": ("training_trl", {"packing": True, "batching": "single"}),
    "trl-defaults": ("training_trl", {"defaults": True}),  # gradient checkpointing, bf16 autocast
    "plain": ("training_plain", {}),
}

if __name__ == "__main__":
    sys.exit(main("sft", __doc__, VARIANTS))

#!/usr/bin/env python3
"""Speed and memory of `rlhf sft`, side by side with TRL's SFTTrainer and a plain transformers loop.

    python scripts/benchmarks/sft.py                              the comparison and 1 -> 2 ranks, on CPU
    python scripts/benchmarks/sft.py --variants ours,trl --runs 5
    python scripts/benchmarks/sft.py --trl-env ~/trl-env          keep TRL's environment for the next time
    python scripts/benchmarks/sft.py --gpu                        MFU at 1B and 7B shapes; does nothing without CUDA

All programs train the same random Llama on the same ragged documents in the same order, with the same batches, learning
rate and number of threads, one after the other, several times in turn. Prints Markdown tables, writes all figures as
JSON. Speed is the real tokens (no padding) per second of wall clock between the ends of steps, the first left out;
memory is the most that the training process held by the end of its last step, less what its imports take.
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
    "trl+packing": ("training_trl", {"packing": True}),
    "trl-defaults": ("training_trl", {"defaults": True}),  # gradient checkpointing, bf16 autocast
    "plain": ("training_plain", {}),
}

if __name__ == "__main__":
    sys.exit(main("sft", __doc__, VARIANTS))

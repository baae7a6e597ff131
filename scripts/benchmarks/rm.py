#!/usr/bin/env python3
"""Speed and memory of `rlhf rm`, side by side with TRL's RewardTrainer and a plain transformers loop.

    python scripts/benchmarks/rm.py                              the comparison and 1 -> 2 ranks, on CPU
    python scripts/benchmarks/rm.py --variants ours,trl --runs 5
    python scripts/benchmarks/rm.py --trl-env ~/trl-env          keep TRL's environment for the next time

All programs train the same random Llama with the same head on the same ragged pairs in the same order, with the same
batches, learning rate and number of threads, one after the other, several times in turn. Prints Markdown tables, writes
all figures as JSON. Speed is pairs and their real tokens (no padding, the prompt counted in both sequences of a pair)
per second of wall clock between the ends of steps, the first left out; memory is the most that the training process
held by the end of its last step, less what its imports take.

The ratios are against TRL's fastest batching. Each has the same pairs in a step as we do: `trl` in the file's order,
`trl-sorted` sorted by length, and `trl-single` with one pair per pass. TRL has no `padding_free` for pairs, and
`batch_rebalance` would change the loss, which is a mean of the micro-batches' means.
"""

from __future__ import annotations

import sys

from harness.training import main

VARIANTS = {
    "ours": ("ours", {}),
    "ours-apart": ("ours", {"rm.share_prompts": "never"}),
    "ours+checkpointing": ("ours", {"model.gradient_checkpointing": "true"}),
    "trl": ("training_trl", {}),
    "trl-sorted": ("training_trl", {"batching": "sorted"}),
    "trl-single": ("training_trl", {"batching": "single"}),
    "trl-defaults": ("training_trl", {"defaults": True}),  # gradient checkpointing, bf16 autocast
    "plain": ("training_plain", {}),
}

if __name__ == "__main__":
    sys.exit(main("rm", __doc__, VARIANTS))

#!/usr/bin/env python3
"""Speed and memory of `rlhf dpo`, side by side with TRL's DPOTrainer.

    python scripts/benchmarks/dpo.py                              the comparison and 1 -> 2 ranks, on CPU
    python scripts/benchmarks/dpo.py --trl-env ~/trl-env          keep TRL's environment for the next time

Both train the same random Llama on the same ragged pairs in the same order, with the same batches, learning rate and
number of threads; see rm.py. Our reference runs once before training, as does that of `trl-sorted` and `trl-single`
(`precompute_ref_log_probs`); a second ratio includes that pass.
"""

from __future__ import annotations

import sys

from harness.training import main

VARIANTS = {
    "ours": ("ours", {}),
    "ours-apart": ("ours", {"dpo.share_prompts": "never"}),
    "trl": ("training_trl", {}),
    "trl-sorted": ("training_trl", {"batching": "sorted", "precompute": True}),
    "trl-single": ("training_trl", {"batching": "single", "precompute": True}),
}

if __name__ == "__main__":
    sys.exit(main("dpo", __doc__, VARIANTS))

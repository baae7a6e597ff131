#!/usr/bin/env python3
"""Speed and memory of `rlhf grpo` beside TRL's GRPOTrainer, on SmolVLM and prompts with one drawn image each.

    python scripts/benchmarks/image_grpo.py --trl-env ~/trl-env

The work and the measurements are those of grpo.py. Both programs train the whole language model, with the vision tower
and the connector frozen, and all responses have the same length. No image occurs in two iterations.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

import _shapes
import grpo
from harness.compare import add_common, add_numbers, check, compare, environment, finish, local_model, work_directory
from transformers import AutoProcessor

VARIANTS = {name: grpo.VARIANTS[name] for name in ("ours", "trl")}
NUMBERS = {"side": 256, "prompts": 2, "response": 48, "micro-batch": 8, "steps": 3, "skip": 1, "runs": 1, "threads": 1}
FIXED = {"mini_batches": 1, "lag": 0, "shots": 0, "lora": False, "heavy_tail": False, "full_length": True}


def with_image_size(source: Path, folder: Path, side: int) -> Path:
    """The model with a processor that makes one tile of `side` pixels, for both programs."""
    AutoProcessor.from_pretrained(source, **_shapes.processor_kwargs(side)).save_pretrained(folder)
    for name in ("config.json", "generation_config.json", "model.safetensors"):
        (folder / name).unlink(missing_ok=True)
        (folder / name).symlink_to(source / name)
    return folder


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolVLM-256M-Instruct", help="Hub ID or directory")
    add_numbers(parser, NUMBERS)
    add_common(parser, VARIANTS, "ours,trl", "trl")
    parser.set_defaults(cpu_time=True)
    options = parser.parse_args()
    check(parser, options, VARIANTS)
    with work_directory(options.work) as work:
        model = with_image_size(Path(local_model(options.model)), work / "with_image_size", options.side)
        _shapes.write_rows(work / "prompts.jsonl", range(options.prompts * options.steps), "Describe this image.")
        job = {name: value for name, value in vars(options).items() if isinstance(value, int)} | FIXED
        job |= {"model": str(model), "data": "prompts.jsonl", "result": "result.json", "images": True}
        job["group_size"] = grpo.GROUP_SIZE
        settings = grpo.settings_of(job) | {"data.max_prompt_length": "auto"}
        env = environment(options.threads, work)
        probes = compare(options, "grpo", VARIANTS, settings, job, env, work, tag="objective/kl")
        print(grpo.table(probes, options.skip))
        finish(options, {"comparison": probes})
    return 0


if __name__ == "__main__":
    sys.exit(main())

#!/usr/bin/env python3
"""Speed and memory of `rlhf distill` beside TRL's DistillationTrainer, on real models and GSM8K questions.

    python scripts/benchmarks/distill.py --data gsm8k/train.jsonl --trl-env ~/trl-env

Both programs sample one response per prompt at temperature 1 and take one optimizer step on the reverse KL over the
whole vocabulary, in fp32 and without gradient checkpointing. Time and memory are measured as in grpo.py.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Any

from grpo import table, write_prompts
from harness.compare import (
    Variants,
    add_common,
    add_numbers,
    check,
    compare,
    environment,
    finish,
    local_model,
    work_directory,
)

VARIANTS: Variants = {"ours": ("ours", {}), "trl": ("distill_trl", {})}
NUMBERS = {"prompts": 8, "response": 48, "micro-batch": 8, "steps": 3, "skip": 1, "runs": 1, "threads": 1}


def main() -> int:
    options = parse()
    with work_directory(options.work) as work:
        write_prompts(options, work / "prompts.jsonl")
        job = {name: value for name, value in vars(options).items() if isinstance(value, int | float)}
        job |= {"model": local_model(options.model), "teacher": local_model(options.teacher)}
        job |= {"data": "prompts.jsonl", "result": "result.json"}
        env = environment(options.threads, work)
        probes = compare(options, "distill", VARIANTS, settings_of(job), job, env, work)
        print(table(probes, options.skip))
        finish(options, {"comparison": probes})
    return 0


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True, help="GSM8K as JSON lines with `question` and `answer`")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID or directory")
    parser.add_argument("--teacher", default="HuggingFaceTB/SmolLM2-360M-Instruct", help="Hub ID or directory")
    parser.add_argument("--lora", action="store_true", help="adapters of rank 16 on all linear layers")
    add_numbers(parser, NUMBERS)
    add_common(parser, VARIANTS, "ours,trl", "trl[peft]")
    parser.set_defaults(cpu_time=True, shots=0)
    options = parser.parse_args()
    check(parser, options, VARIANTS)
    if options.prompts % options.micro_batch:
        parser.error("--prompts must be a multiple of --micro-batch")
    return options


def settings_of(job: dict[str, Any]) -> dict[str, Any]:
    """Of `rlhf distill`; everything else is the program's default."""
    return {
        "run_dir": "run",
        "resume": "never",
        "model.path": job["model"],
        "model.dtype": "fp32",
        "lora": "r16" if job["lora"] else None,
        "data.path": job["data"],
        "data.max_prompt_length": 384,
        "generation.max_new_tokens": job["response"],
        "generation.engine": "own",
        "distill.teacher": job["teacher"],
        "distill.num_iterations": job["steps"],
        "distill.batch_size": job["prompts"],
        "train.micro_batch_size": job["micro_batch"],
        "optim.lr": 1e-6,
        "launch.num_processes": 1,
    }


if __name__ == "__main__":
    sys.exit(main())

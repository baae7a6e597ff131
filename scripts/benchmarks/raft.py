#!/usr/bin/env python3
"""Speed and memory of `rlhf raft` beside a plain transformers loop, on a real model and HH-RLHF prompts.

    python scripts/benchmarks/raft.py --data hh.jsonl

Both programs sample 8 responses to each of the same --prompts prompts, score them with the same reward model of the
policy's size, and take one step on the best response to each prompt, in fp32 and without checkpoints. The plain loop
generates all responses in one call of `generate`, and pads each batch to its longest row. Ours also estimates the KL to
the reference. Speed is responses per second, without the first iteration; memory is the peak without the imports.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from statistics import median
from typing import Any

from harness.compare import (
    Variants,
    add_common,
    add_numbers,
    check,
    compare,
    environment,
    finish,
    markdown,
    memory_mib,
    run_script,
    speeds,
    spread,
    work_directory,
)
from harness.probe import Probe
from ppo import common_settings, make_reward_model, pretrained_job

VARIANTS: Variants = {"ours": ("ours", {}), "plain": ("raft_plain", {})}
GROUP_SIZE = 8
NUMBERS = {"prompts": 4, "prompt": 96, "response": 32, "micro-batch": 8, "steps": 2, "skip": 1, "runs": 3}
MIN_ROWS = 18  # from which the reward model's pairs are made


def main() -> int:
    options = parse()
    with work_directory(options.work) as work:
        env = environment(options.threads, work)
        job = {name: value for name, value in vars(options).items() if isinstance(value, int | float)}
        rows = max(MIN_ROWS, options.steps * options.prompts)
        run_script("material", job | pretrained_job(options) | {"stage": "ppo", "rows": rows}, env, work)
        make_reward_model(env, work)
        job |= {"model": "model", "reward": "reward/model", "data": "in_order.jsonl", "result": "result.json"}
        job["group_size"] = GROUP_SIZE
        probes = compare(options, "raft", VARIANTS, settings_of(options), job, env, work, tag="raft/reward_selected")
        print(table(probes, options.skip))
        finish(options, {"comparison": probes})
    return 0


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a directory or Hub ID")
    parser.add_argument("--data", type=Path, required=True, help="HH-RLHF pairs as JSON lines")
    parser.add_argument("--lr", type=float, default=1e-5, help="default 1e-5")
    add_numbers(parser, NUMBERS | {"seed": 0, "threads": 2})
    add_common(parser, VARIANTS, "ours,plain", "trl")
    options = parser.parse_args()
    check(parser, options, VARIANTS)
    return options


def settings_of(options: argparse.Namespace) -> dict[str, Any]:
    """Of `rlhf raft`; everything else is the program's default."""
    return common_settings(options) | {
        "reward.batch_size": options.micro_batch,
        "generation.temperature": 1.0,
        "raft.kl_coef": 0,
        "raft.missing_eos": "none",
        "raft.num_iterations": options.steps,
        "raft.batch_size": options.prompts,
        "raft.top_fraction": 1 / GROUP_SIZE,
        "train.global_batch_size": options.prompts,
        "train.micro_batch_size": min(options.micro_batch, options.prompts),
        "train.save_every": 0,
    }


def table(probes: dict[str, list[Probe]], skip: int) -> str:
    """Medians over runs and over the iterations after the first `skip`; ratios are against the last program."""
    *_, base = probes
    speed = {name: median(speeds(found, skip, "samples")) for name, found in probes.items()}
    rows = []
    for name, found in probes.items():
        first = found[0].metrics[0]
        later = [metrics for probe in found for metrics in probe.metrics[skip:]]
        row = {
            "program": name,
            "responses/s": f"{speed[name]:.2f}",
            f"÷ {base}": f"{speed[name] / speed[base]:.2f}",
            "spread": spread(speeds(found, skip, "samples")),
        }
        for phase in ("generate", "score", "train"):
            row[f"{phase} s"] = f"{median(metrics[f'perf/{phase}_s'] for metrics in later):.2f}"
        row |= {
            "peak MiB above imports": f"{memory_mib(found):,.0f}",
            f"memory ÷ {base}": f"{memory_mib(found) / memory_mib(probes[base]):.2f}",
            "first loss": f"{first['loss']:.3f}",
            "length": f"{median(metrics['text/length'] for metrics in later):.1f}",
        }
        rows.append(row)
    return markdown(rows)


if __name__ == "__main__":
    sys.exit(main())

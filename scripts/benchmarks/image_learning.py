#!/usr/bin/env python3
"""Whether SFT and GRPO teach SmolVLM a task that needs the image, measured with plain transformers.

    python scripts/benchmarks/image_learning.py --out runs/image_learning

The question is always the same, and the answer is an arbitrary letter for the color of a drawn shape. A policy that
does not see the image is right at most 25% of the time. One SFT run learns the task. A shorter one gives a partly
trained policy, which GRPO continues on other images. Each adapter is merged, loaded with its saved processor, and
answers greedily on held-out images. "Shuffled" grades each response against the answer for another image.
Finished work in --out is reused, so other settings need another directory.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import _shapes
import numpy as np
import torch
from harness.compare import BENCHMARKS, add_numbers, markdown
from transformers import AutoModelForImageTextToText, AutoProcessor

GRPO_SEEDS = 1000
HELD_OUT_SEEDS = 2000
MAX_NEW_TOKENS = 4


def rlhf(stage: str, run_dir: Path, settings: dict[str, Any]) -> Path:
    arguments = [f"{key}={value}" for key, value in ({"run_dir": run_dir} | settings).items()]
    subprocess.run([sys.executable, "-m", "rlhf_cli", stage, *arguments], check=True, stdout=sys.stderr)
    return run_dir


def common(options: argparse.Namespace) -> dict[str, Any]:
    return {
        "lora": "r16",
        "data.validation_split_percentage": 0,
        "generation.max_new_tokens": MAX_NEW_TOKENS,
        "train.seed": options.seed,
        "launch.num_processes": 1,
        "logging.progress": "none",
    }


def sft(options: argparse.Namespace, steps: int) -> Path:
    settings = {
        "model.path": options.model,
        "model.processor_kwargs": _shapes.as_override(_shapes.processor_kwargs(options.side)),
        "data.path": _shapes.write_rows(options.out / "sft.jsonl", range(options.images)),
        "optim.lr": 4e-4,
        "train.max_steps": steps,
        "train.global_batch_size": 4,
        "train.micro_batch_size": 4,
    }
    return rlhf("sft", options.out / f"sft_{steps}", common(options) | settings)


def grpo(options: argparse.Namespace, start: Path) -> Path:
    settings = {
        "model.path": start,
        "data.path": _shapes.write_rows(options.out / "grpo.jsonl", range(GRPO_SEEDS, GRPO_SEEDS + options.images)),
        "reward.sources": f"[{{type: function, path: {BENCHMARKS / '_shapes.py'}, function: is_correct}}]",
        "optim.lr": 3e-5,
        "ppo.num_iterations": options.iterations,
        "ppo.rollout_batch_size": 64,
        "ppo.samples_per_prompt": 8,
        "ppo.num_mini_batches": 1,
        "train.micro_batch_size": 64,
    }
    return rlhf("grpo", options.out / f"grpo_from_{start.name}", common(options) | settings)


@torch.no_grad()
def responses_of(run_dir: Path, images: list[Any]) -> list[str]:
    stored = run_dir.with_suffix(".json")
    if not stored.is_file():
        merged = rlhf("merge-lora", run_dir.with_suffix(".merged"), {"merge.adapter": run_dir}) / "model"
        processor = AutoProcessor.from_pretrained(merged)
        model = AutoModelForImageTextToText.from_pretrained(merged, dtype=torch.float32)
        responses = []
        for image in images:
            parts = [{"type": "image", "image": image}, {"type": "text", "text": _shapes.QUESTION}]
            chat = [{"role": "user", "content": parts}]
            inputs = processor.apply_chat_template(
                chat, add_generation_prompt=True, tokenize=True, return_dict=True, return_tensors="pt"
            )
            tokens = model.generate(**inputs, max_new_tokens=MAX_NEW_TOKENS, do_sample=False)
            responses.append(processor.decode(tokens[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True))
        stored.write_text(json.dumps(responses), encoding="utf-8")
    return list(json.loads(stored.read_text(encoding="utf-8")))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="directory for data and runs")
    parser.add_argument("--model", default="HuggingFaceTB/SmolVLM-256M-Instruct")
    add_numbers(parser, {"side": 256, "images": 48, "held-out": 192, "steps": 120, "partial-steps": 60})
    add_numbers(parser, {"iterations": 30, "seed": 0})
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    images, codes = zip(*map(_shapes.draw, range(HELD_OUT_SEEDS, HELD_OUT_SEEDS + options.held_out)), strict=True)
    shuffled = np.random.default_rng(0).permutation(codes).tolist()
    runs = {f"SFT, {steps} steps": sft(options, steps) for steps in (options.steps, options.partial_steps)}
    runs[f"then GRPO, {options.iterations} iterations"] = grpo(options, list(runs.values())[-1])
    rows = []
    for name, run_dir in runs.items():
        responses = responses_of(run_dir, list(images))
        row = {"policy": name}
        for column, answers in (("accuracy", list(codes)), ("shuffled", shuffled)):
            row[column] = f"{np.mean(_shapes.is_correct([], responses, answers)):.2f}"
        rows.append(row)
    print(f"{options.held_out} held-out images\n\n{markdown(rows)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())

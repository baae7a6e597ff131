#!/usr/bin/env python3
"""What `ppo.lag` does to the held-out reward.

    python scripts/benchmarks/lag.py --out runs/lag
    python scripts/benchmarks/lag.py --out runs/lag_reviews --reviews runs/reviews/seed0
    python scripts/benchmarks/lag.py --out runs/lag_ppo --reviews runs/reviews/seed0 --method ppo --lags 0 1

It runs GRPO or PPO with LoRA on sums and differences, with as many slots as responses per batch. A response ends at its
first period, so the lengths vary, and is rewarded if it has the result. Finished runs in --out are reused, so another
method or other settings need another directory. For decode steps and time, see `grpo.py --heavy-tail`.

--reviews takes the models and prompts of examples/reviews instead. It has slots for all batches in flight, as a GPU
does, so most tokens come from an earlier policy.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import subprocess
import sys
from pathlib import Path
from statistics import mean, median, stdev
from typing import Any

from harness.compare import markdown

BATCH_SIZE = 32
NUM_HELD_OUT = 128


def has_result(prompts: list[str], responses: list[str], result: list[int]) -> list[float]:
    return [float(str(number) in re.findall(r"\d+", text)) for text, number in zip(responses, result, strict=True)]


def write_prompts(out: Path) -> None:
    rows = []
    for a in range(12, 40):
        for b in range(2, 12):
            rows.append({"prompt": f"What is {a} plus {b}?", "result": a + b})
            if a != 2 * b:  # or repeating the question would give the result
                rows.append({"prompt": f"What is {a} minus {b}?", "result": a - b})
    random.Random(0).shuffle(rows)
    for name, part in (("held_out", rows[:NUM_HELD_OUT]), ("train", rows[NUM_HELD_OUT:])):
        (out / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in part), encoding="utf-8")


def train(options: argparse.Namespace, name: str, settings: dict[str, Any]) -> Path:
    run_dir: Path = options.out / name
    common = {
        "run_dir": run_dir,
        "model.path": options.model,
        "lora": "r16",
        "data.path": options.out / "train.jsonl",
        "data.validation_split_percentage": 0,
        "reward.sources": f"[{{type: function, path: {Path(__file__).resolve()}, function: has_result}}]",
        "generation.stop": "['.']",
        "generation.max_new_tokens": 128,
        "generation.batch_size": BATCH_SIZE,
        "ppo.rollout_batch_size": BATCH_SIZE,
        "ppo.num_iterations": options.iterations,
        "logging.log_samples_every": 1,
    }
    arguments = [f"{key}={value}" for key, value in (common | settings).items()]
    subprocess.run([sys.executable, "-m", "rlhf_cli", options.method, *arguments], check=True, stdout=sys.stderr)
    return run_dir


def read_rows(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text(encoding="utf-8").split("\n")[:-1]]


def per_iteration(lines: list[dict[str, Any]], name: str) -> float:
    return mean(line[name] for line in lines if line["step"])


def tail(runs: list[Path]) -> str:
    """The median over the batches of the longest response's length divided by the median length."""
    files = [file for run in runs for file in run.glob("samples/iteration_*.jsonl")]
    batches = [[row["tokens"] for row in read_rows(file)] for file in files]
    return f"{median(max(lengths) / median(lengths) for lengths in batches):.1f}"


def review_settings(runs: Path, method: str, lag: int) -> dict[str, Any]:
    return {
        "model.path": runs / "sft",
        "lora.alpha": 128,
        **({"optim.lr": 1.8e-4, "ppo.critic_lr": 2.3e-4} if method == "ppo" else {}),  # alpha already multiplies it
        "data.path": runs.parent / "data/prompts.jsonl",
        "data.eval_path": runs.parent / "data/test.jsonl",
        "reward.sources": f"[{{path: {runs / 'rm_merged'}}}]",
        "generation.stop": "[]",
        "generation.max_new_tokens": 48,
        "generation.batch_size": BATCH_SIZE * (lag + 1),
        "ppo.samples_per_prompt": 4 if method == "grpo" else 1,
        "eval.num_prompts": 64,
        "train.eval_every": 0,
    }


def measure(options: argparse.Namespace, lag: int) -> dict[str, str]:
    settings = {"ppo.lag": lag, "data.eval_path": options.out / "held_out.jsonl", "eval.num_prompts": NUM_HELD_OUT}
    if options.reviews:
        settings |= review_settings(options.reviews, options.method, lag)
    runs = [train(options, f"lag{lag}_seed{seed}", settings | {"train.seed": seed}) for seed in options.seeds]
    lines = [read_rows(run / "metrics.jsonl") for run in runs]
    after = [run[-1]["eval_reward"] for run in lines]
    error = stdev(after) / len(after) ** 0.5 if len(after) > 1 else lines[0][-1]["eval_reward_stderr"]
    return {
        "lag": str(lag),
        "reward before": f"{mean(run[0]['eval_reward'] for run in lines):.2f}",
        "reward after ± standard error": f"{mean(after):.2f} ± {error:.2f}",
        "by seed": ", ".join(f"{reward:.2f}" for reward in after),
        "KL": f"{mean(run[-1]['eval_kl'] for run in lines):.1f}",
        "KL by seed": ", ".join(f"{run[-1]['eval_kl']:.1f}" for run in lines),
        "tokens by seed": ", ".join(f"{run[-1]['eval_length']:.0f}" for run in lines),
        "mean lag by seed": ", ".join(f"{per_iteration(run, 'rollout/lag'):.2f}" for run in lines),
        "longest ÷ median": tail(runs),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="directory for the data and the runs")
    parser.add_argument("--method", choices=["grpo", "ppo"], default="grpo")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--reviews", type=Path, help="the runs of one seed of examples/reviews")
    parser.add_argument("--lags", type=int, nargs="+", default=[0, 2])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--iterations", type=int, default=10)
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    write_prompts(options.out)
    print(markdown([measure(options, lag) for lag in options.lags]))


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""What multiples of GRPO's default LoRA learning rate do to short runs of GRPO and PPO.

    python scripts/benchmarks/learning_rates.py --out runs/rates --reviews runs/reviews/seed0 --commongen DIR

Both tasks train distilgpt2 with `lora=r16`. --reviews takes the models and prompts of examples/reviews. --commongen
takes the folder dataset/final_data/commongen of https://github.com/INK-USC/CommonGen (Lin et al., 2020): after SFT on
400 of its sentences, the reward is the fraction of three given words that a response uses. Either task may be omitted.

Only the policy's rate is multiplied. PPO's critic has a formula of its own, and keeps its default rate.

The table describes the last policy on held-out prompts, as a mean over the seeds. The standard error is over the
prompts, and loops are those of the alarm `repetition_rise`. Finished runs in --out are reused, so other models or data
need another directory.
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
from itertools import product
from pathlib import Path
from statistics import mean, stdev
from typing import Any

from harness import gold_tasks
from harness.compare import markdown

from rlhf_cli.options.defaults import RL_RATE, policy_rate
from rlhf_cli.options.schedule import rate_for_size

MODEL = "distilbert/distilgpt2"
HIDDEN_SIZE = 768
BATCH_SIZE = 32
MAX_NEW_TOKENS = 64
NUM_HELD_OUT = 128
EVAL_EVERY = 12  # iterations; the automatic schedule would take longer than the training
LOOPS = "repetition_rise"  # in the column `signs` of the held-out responses
NUM_DEMONSTRATIONS = 400
NUM_PROMPTS = 2000

Settings = dict[str, Any]
Rows = list[dict[str, Any]]


def read_rows(path: Path) -> Rows:
    return [json.loads(line) for line in path.read_text(encoding="utf-8").split("\n")[:-1]]


def run_stage(stage: str, run_dir: Path, settings: Settings) -> Path:
    arguments = [f"{key}={value}" for key, value in (settings | {"run_dir": run_dir}).items()]
    arguments.append("resume=keep")  # a rate that is too high is a result too
    subprocess.run([sys.executable, "-m", "rlhf_cli", stage, *arguments], check=True, stdout=sys.stderr)
    return run_dir


def split_commongen(folder: Path) -> dict[str, Rows]:
    """Split the sets of three words, so that none is in two parts."""
    sets = (folder / "commongen.train.src_alpha.txt").read_text(encoding="utf-8").splitlines()
    sentences = (folder / "commongen.train.tgt.txt").read_text(encoding="utf-8").splitlines()
    by_words = {tuple(sorted(line.split())): text.strip() for line, text in zip(sets, sentences, strict=True)}
    triples = [words for words in by_words if len(words) == 3 and all(map(str.isalpha, words))]
    random.Random(0).shuffle(triples)
    rows: Rows = [{"prompt": f"Use {', '.join(words)}:", "words": words} for words in triples]
    shown, unseen = rows[:NUM_DEMONSTRATIONS], rows[NUM_DEMONSTRATIONS:]
    return {
        "demonstrations": [{"prompt": row["prompt"], "completion": f" {by_words[row['words']]}"} for row in shown],
        "test": unseen[:NUM_HELD_OUT],
        "prompts": unseen[NUM_HELD_OUT:][:NUM_PROMPTS],
    }


def commongen_task(folder: Path, out: Path) -> Settings:
    """Write the task's data to `out`, and train its SFT model there."""
    out.mkdir(parents=True, exist_ok=True)
    for name, rows in split_commongen(folder).items():
        (out / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    sft = {"model.path": MODEL, "data.path": out / "demonstrations.jsonl", "generation.num_prompts": 0}
    return {
        "model.path": run_stage("sft", out / "sft", sft),
        "data.path": out / "prompts.jsonl",
        "data.eval_path": out / "test.jsonl",
        "reward.sources": f"[{{type: function, path: {gold_tasks.__file__}, function: words_used}}]",
    }


def review_task(runs: Path) -> Settings:
    return {
        "model.path": runs / "sft",
        "data.path": runs.parent / "data/prompts.jsonl",
        "data.eval_path": runs.parent / "data/test.jsonl",
        "reward.sources": f"[{{path: {runs / 'rm_merged'}}}]",
    }


def rate_settings(method: str, factor: float) -> Settings:
    settings = {"optim.lr": factor * policy_rate(HIDDEN_SIZE, lora=True)}
    if method == "ppo":  # or the critic's rate would follow optim.lr
        settings["ppo.critic_lr"] = rate_for_size(*RL_RATE, HIDDEN_SIZE, lora=True)
    return settings


def train(options: argparse.Namespace, task: str, inputs: Settings, method: str, factor: float, seed: int) -> Path:
    settings = {
        "lora": "r16",
        "generation.max_new_tokens": MAX_NEW_TOKENS,
        "ppo.rollout_batch_size": BATCH_SIZE,
        "ppo.num_iterations": options.iterations,
        "eval.num_prompts": NUM_HELD_OUT,
        "train.eval_every": EVAL_EVERY,
        "train.seed": seed,
    }
    run_dir = options.out / task / f"{method}_x{factor:g}_iterations{options.iterations}_seed{seed}"
    return run_stage(method, run_dir, inputs | settings | rate_settings(method, factor))


def summarize(runs: list[Path], iterations: int) -> dict[str, str]:
    lines = [line for run in runs for line in read_rows(run / "metrics.jsonl")]

    def metric(name: str, step: int) -> list[float]:
        return [line[name] for line in lines if line["step"] == step and name in line]

    def responses(step: int) -> list[Rows]:
        return [read_rows(run / f"samples/eval_{step:08d}.jsonl") for run in runs]

    def loops(step: int) -> float:
        return mean(LOOPS in row["signs"] for rows in responses(step) for row in rows)

    gains = [mean(row["gain"] for row in by_seed) for by_seed in zip(*responses(iterations), strict=True)]
    manifests = [json.loads((run / "manifest.json").read_text(encoding="utf-8")) for run in runs]
    return {
        "gain ± standard error": f"{mean(gains):.2f} ± {stdev(gains) / len(gains) ** 0.5:.2f}",
        "by seed": ", ".join(f"{gain:.2f}" for gain in metric("eval_gain", iterations)),
        "KL": f"{mean(metric('eval_kl', iterations)):.1f}",
        "tokens before": f"{mean(metric('eval_length', 0)):.0f}",
        "tokens after": f"{mean(metric('eval_length', iterations)):.0f}",
        "truncated": f"{mean(metric('eval_truncated', iterations)):.0%}",
        "loops before": f"{loops(0):.0%}",
        "loops after": f"{loops(iterations):.0%}",
        "delivered iteration": ", ".join(str(manifest["selection"]["iteration"]) for manifest in manifests),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="directory for the data and the runs")
    parser.add_argument("--reviews", type=Path, help="the runs of one seed of examples/reviews")
    parser.add_argument("--commongen", type=Path, help="the folder with commongen.train.src_alpha.txt and .tgt.txt")
    parser.add_argument("--methods", nargs="+", choices=["grpo", "ppo"], default=["grpo", "ppo"])
    parser.add_argument("--factors", type=float, nargs="+", default=[1, 3, 6], help="multiples of GRPO's default")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--iterations", type=int, default=12)
    options = parser.parse_args()
    tasks = {}
    if options.reviews:
        tasks["reviews"] = review_task(options.reviews)
    if options.commongen:
        tasks["commongen"] = commongen_task(options.commongen, options.out / "commongen")
    if not tasks:
        parser.error("give --reviews, --commongen or both")
    table = []
    for task, method, factor in product(tasks, options.methods, options.factors):
        runs = [train(options, task, tasks[task], method, factor, seed) for seed in options.seeds]
        names = {"task": task, "method": method.upper(), "rate ÷ GRPO's default": f"{factor:g}"}
        table.append(names | summarize(runs, options.iterations))
    print(markdown(table))


if __name__ == "__main__":
    main()

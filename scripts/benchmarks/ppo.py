#!/usr/bin/env python3
"""Speed and memory of `rlhf ppo`, side by side with TRL's last PPOTrainer (trl.experimental.ppo of TRL 1.12.0).

    python scripts/benchmarks/ppo.py --trl-env ~/ppo-env                 responses of full length, on CPU
    python scripts/benchmarks/ppo.py --trl-env ~/ppo-env --ragged        prompts and responses of different lengths
    python scripts/benchmarks/ppo.py --trl-env ~/ppo-env --model HuggingFaceTB/SmolLM2-135M-Instruct --data hh.jsonl
    python scripts/benchmarks/ppo.py --mini-batches 4 --runs 1 --json figures.json
    python scripts/benchmarks/ppo.py --quick                             tiny, ours only: a minute, to see that it works

All programs align the same random Llama on the same prompts in the same order with the same reward model, from which
the critic starts, too; batches, epochs, learning rate and threads are the same; one after the other, several times in
turn. A reward adapter is trained (one step) and merged with `rlhf rm` and `rlhf merge-lora` for it: hydra takes the
adapter, everything else the merged model. Prints a Markdown table, writes all figures as JSON. Speed is responses per
second of wall clock between the ends of iterations, the first left out; memory is the most that the training process
held by the end of its last iteration, less what its imports take. The programs sample with noise of their own, so the
first scores agree only within their standard error, and KL is 0 in the first iteration; ends with 1 where it is not so.

--model replaces the random Llama, and takes the HH-RLHF prompts of --data that have at most --prompt tokens. Its
defaults are --prompt 96 --response 32 --batch 8 --micro-batch 4 --epochs 1 --steps 2 --variants ours,trl.
"""

from __future__ import annotations

import argparse
import math
import os
import sys
from pathlib import Path
from statistics import median
from typing import Any

from harness.compare import (
    TRL_WITH_PPO,
    add_common,
    add_numbers,
    check,
    compare,
    environment,
    finish,
    load,
    local_model,
    markdown,
    memory_mib,
    rlhf,
    run_script,
    speeds,
    spread,
    work_directory,
)  # fmt: skip
from harness.probe import Probe

VARIANTS: dict[str, tuple[str, dict[str, Any]]] = {
    "ours": ("ours", {}),
    "ours-hydra": ("ours", {"lora": "r16", "ppo.sharing": "hydra", "reward.sources": "[{path: adapter}]"}),
    "trl": ("ppo_trl", {}),
}
SIZES = {"hidden": 256, "layers": 6, "heads": 4, "vocab": 4096, "prompt": 64, "response": 64}
WORK = {"batch": 64, "micro-batch": 8, "epochs": 4, "mini-batches": 1, "steps": 4, "skip": 1, "runs": 3}
QUICK = {
    "hidden": 32, "layers": 2, "heads": 2, "vocab": 600, "prompt": 12, "response": 12, "batch": 16, "micro_batch": 4,
    "epochs": 2, "steps": 2, "runs": 1, "variants": "ours,ours-hydra",
}  # fmt: skip
PRETRAINED = {
    "prompt": 96, "response": 32, "batch": 8, "micro_batch": 4, "epochs": 1, "steps": 2, "variants": "ours,trl",
}  # fmt: skip
RAGGED = 1 / 3  # mean length / longest length: that of the pairs in rm.py, and nearly that of the documents in sft.py
ERRORS_ALLOWED = 4  # standard errors between means that are the same: exceeded once in 16,000 comparisons
KL_ALLOWED = 1e-3  # nats per response at the start: rounding in fp32


def main() -> int:
    options = parse()
    with work_directory(options.work) as work:
        env = environment(options.threads, work) | {"TRL_EXPERIMENTAL_SILENCE": "1"}
        job = {name: value for name, value in vars(options).items() if isinstance(value, int | float | str)}
        job |= {"stage": "ppo", "model": "model", "reward": "reward/model", "data": "in_order.jsonl",
                "result": "result.json", "kl_coef": 0.05}  # fmt: skip
        # A pass of its own for accumulation: TRL steps on every micro-batch at the end of the data.
        rows = {"rows": (options.steps + 1) * options.batch, "mean_share": RAGGED if options.ragged else None}
        if options.model:
            rows |= pretrained_job(options)
        run_script("material", job | rows | {"weights": True}, env, work)
        make_reward_model(env, work)
        print(describe(options), flush=True)
        probes = compare(options, "ppo", VARIANTS, settings_of(options), job, env, work, tag="objective/kl")
        print(table(probes, options.skip))
        doubts = disagreements({name: found[0].metrics[0] for name, found in probes.items()}, options.batch)
        print("".join(f"\nVOID: {doubt}" for doubt in doubts))
        finish(options, {"comparison": probes, "disagreements": doubts})
    return 1 if doubts else 0


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_numbers(parser, SIZES | WORK | {"seed": 0, "threads": 2})
    parser.add_argument("--lr", type=float, default=1e-5, help="default 1e-5")
    parser.add_argument("--ragged", action="store_true", help="a third of these lengths on average, all different")
    parser.add_argument("--model", help="a directory or Hub ID, in place of the random Llama")
    parser.add_argument("--data", type=Path, help="with --model: HH-RLHF pairs as JSON lines")
    add_common(parser, VARIANTS, "ours,ours-hydra,trl", TRL_WITH_PPO)
    parser.add_argument("--quick", action="store_true", help="tiny sizes, our programs only")
    if parser.parse_known_args()[0].model:
        parser.set_defaults(**PRETRAINED)
    if parser.parse_known_args()[0].quick:
        parser.set_defaults(**QUICK)
    options = parser.parse_args()
    check(parser, options, VARIANTS)
    if bool(options.model) != bool(options.data) or (options.model and options.ragged):
        parser.error("--model and --data go together, and without --ragged")
    if options.batch % (options.micro_batch * options.mini_batches):
        parser.error("--batch must be a multiple of --micro-batch x --mini-batches")
    return options


def pretrained_job(options: argparse.Namespace) -> dict[str, Any]:
    """What harness/material.py needs for --model and --data."""
    return {
        "pretrained": local_model(options.model),
        "pairs": str(options.data.resolve()),
        "max_length": options.prompt,
    }


def make_reward_model(env: dict[str, str], work: Any) -> None:
    """adapter/ over the policy and, merged, reward/."""
    settings = {
        "run_dir": "adapter", "resume": "never", "model.path": "model", "model.dtype": "fp32", "lora": "r16",
        "data.path": "pairs.jsonl", "data.format": "paired", "data.template": "none", "train.max_steps": 1,
        "train.global_batch_size": 4, "train.micro_batch_size": 4, "launch.num_processes": 1,
    }  # fmt: skip
    rlhf("rm", settings, env, work)
    rlhf("merge-lora", {"run_dir": "reward", "merge.adapter": "adapter"}, env, work)


def common_settings(options: argparse.Namespace) -> dict[str, Any]:
    """What the benchmarks of PPO and RAFT both set."""
    return {
        "run_dir": "run",
        "resume": "never",
        "model.path": "model",
        "model.dtype": "fp32",
        "data.path": "rows.jsonl",
        "data.format": "text_only",
        "data.template": "none",
        "data.num_held_out": 0,
        "reward.sources": "[{path: reward}]",
        "generation.max_new_tokens": options.response,
        "optim.lr": options.lr,
        "train.seed": options.seed,
        "launch.num_processes": 1,
    }


def settings_of(options: argparse.Namespace) -> dict[str, Any]:
    """Of `rlhf ppo`; everything else is the program's default."""
    return common_settings(options) | {
        "ppo.missing_eos": "none",
        "optim.warmup_ratio": 0,
        "ppo.critic": "reward",
        "ppo.num_iterations": options.steps,
        "ppo.rollout_batch_size": options.batch,
        "ppo.ppo_epochs": options.epochs,
        "ppo.num_mini_batches": options.mini_batches,
        "ppo.kl_coef": 0.05,
        "optim.schedule": "constant",
        "train.micro_batch_size": options.micro_batch,
    }


def describe(options: argparse.Namespace) -> str:
    """The heading of the table: what ran, on what."""
    up_to = "up to " if options.ragged or options.model else ""
    model = options.model or f"Llama hidden {options.hidden}, {options.layers} layers, vocabulary {options.vocab}"
    return (
        f"{model}; fp32;"
        f" prompts of {up_to}{options.prompt} tokens, responses of up to {options.response};"
        f" {options.batch} responses per iteration, {options.epochs} epochs,"
        f" {options.mini_batches} mini-batches, micro-batch {options.micro_batch};"
        f" {options.steps} iterations, the first {options.skip} left out; {options.runs} runs, in turn;"
        f" {options.threads} threads on {os.cpu_count()} cores; {load()}"
    )


def table(probes: dict[str, list[Probe]], skip: int) -> str:
    """Medians over runs and over the iterations after the first `skip`; ratios are against TRL."""
    base = "trl" if "trl" in probes else next(iter(probes))
    speed = {name: median(speeds(found, skip, "samples")) for name, found in probes.items()}
    rows = []
    for name, found in probes.items():
        first, later = found[0].metrics[0], [metrics for probe in found for metrics in probe.metrics[skip:]]
        rows.append(
            {
                "program": name,
                "responses/s": f"{speed[name]:.2f}",
                f"÷ {base}": f"{speed[name] / speed[base]:.2f}",
                "spread": spread(speeds(found, skip, "samples")),
                **{f"{phase} s": f"{median(metrics[f'perf/{phase}_s'] for metrics in later):.2f}"
                   for phase in ("generate", "score", "train")},
                "optimizer steps": f"{first['optimizer_steps']:.0f}",
                "peak MiB above imports": f"{memory_mib(found):,.0f}",
                f"memory ÷ {base}": f"{memory_mib(found) / memory_mib(probes[base]):.2f}",
                "first score": f"{first['objective/scores']:.3f}",
                "KL": f"{abs(first['objective/kl']):.5f}",
                "nats/token": f"{first['objective/entropy'] / first['text/length']:.3f}",
                "length": f"{first['text/length']:.1f}",
            }
        )  # fmt: skip
    return markdown(rows)


def disagreements(first: dict[str, dict[str, float]], responses: int) -> list[str]:
    """What shows that the programs do not do the same. first: metrics of the first iteration, of so many responses."""
    found = []
    *_, (last, theirs) = first.items()
    for name, metrics in first.items():
        if abs(metrics["objective/kl"]) > KL_ALLOWED:
            found.append(f"{name} starts with KL {metrics['objective/kl']:.5f}, not 0")
        error = math.hypot(metrics["objective/scores_std"], theirs["objective/scores_std"]) / math.sqrt(responses)
        if abs(metrics["objective/scores"] - theirs["objective/scores"]) > ERRORS_ALLOWED * error:
            found.append(
                f"the first scores of {name} and {last} are {metrics['objective/scores']:.4f} and"
                f" {theirs['objective/scores']:.4f}, further apart than {ERRORS_ALLOWED} standard errors of {error:.4f}"
            )
    return found


if __name__ == "__main__":
    sys.exit(main())

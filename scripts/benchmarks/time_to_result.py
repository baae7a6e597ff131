#!/usr/bin/env python3
"""The wall-clock time until 85% of a policy's film reviews are favorable, beside TRL.

    examples/reviews/run.sh
    python scripts/benchmarks/time_to_result.py ppo --trl-env ~/trl19-env
    python scripts/benchmarks/time_to_result.py grpo --trl-env ~/trl-env

Both programs start from the example's SFT and reward models. They get the same prompts, LoRA (also on the critic),
batches, optimizer steps, KL penalty, length limit and threads, in fp32, and neither evaluates nor saves. They run one
after the other, so the machine must be idle. TRL's PPO does not clip gradients. harness/peers/reviews_trl.py
corrects TRL's step count, positions and end token, so that both learn the same task, and starts its critic like ours.

No prompt is used twice, so the training responses measure the policy. After each iteration, the program is paused
while the example's classifier judges them. The clock runs from the start of the process, without these pauses, until
the last --window responses reach the target. The KL, length and distinct-2 are those of the same responses. Memory is
the sum of the peak resident sizes of the program's processes.

With the first seed, each program tries every learning rate, and abandons one that takes longer than its best so far.
Further seeds use its best rate. Arrival is noisy, so compare the numbers of responses as well as the times.
"""

from __future__ import annotations

import argparse
import json
import runpy
import shutil
import sys
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Any

from harness.compare import HARNESS, ROOT, add_numbers, environment, load, markdown, trl_python, work_directory
from harness.race import Goal, Trial, race

TRL = {"ppo": "trl[peft]==1.9.0", "grpo": "trl[peft]==1.21.0"}  # 1.9 is the last version with PPO
# Our defaults under a reward model. PPO's is about 0.05 times the standard deviation of the example's rewards.
KL_COEFS = {"ppo": 0.1, "grpo": 0.04}
SIZES = {"batch": 32, "mini-batches": 4, "group-size": 4, "response": 48, "max-iterations": 30}
PEER = "trl"
OURS = "ours"


def our_command(job: dict[str, Any]) -> list[str]:
    settings = {
        "run_dir": job["run_dir"],
        "model.path": job["model"],
        "lora": "r16",
        "data.path": job["data"],
        "data.num_held_out": 0,
        "reward.sources": f"[{{path: {job['reward']}}}]",
        "generation.max_new_tokens": job["response"],
        "optim.lr": job["lr"],
        "optim.schedule": "constant",
        "optim.warmup_ratio": 0,
        "ppo.num_iterations": job["max_iterations"],
        "ppo.rollout_batch_size": job["batch"],
        "ppo.ppo_epochs": 1,
        "ppo.num_mini_batches": job["mini_batches"],
        "ppo.kl_coef": job["kl_coef"],
        "ppo.missing_eos": "none",
        "train.seed": job["seed"],
    }
    if job["method"] == "grpo":
        settings |= {"ppo.samples_per_prompt": job["group_size"], "ppo.kl_in": "loss", "ppo.kl_estimator": "k3"}
    else:
        settings["ppo.lam"] = 0.95  # as in TRL
    return [sys.executable, "-m", "rlhf_cli", job["method"], *(f"{key}={value}" for key, value in settings.items())]


def run_trial(options: argparse.Namespace, work: Path, program: str, lr: float, seed: int, goal: Goal) -> Trial:
    name = f"{options.method}_{program}_lr{lr:g}_seed{seed}"
    reviews = options.reviews.resolve()
    job = {key: getattr(options, key) for key in (size.replace("-", "_") for size in SIZES)}
    job |= {
        "method": options.method,
        "model": str(reviews / "sft/model"),
        "reward": str(reviews / "rm_merged/model"),
        "data": str(reviews.parent / "data/prompts.jsonl"),
        "run_dir": str(work / name),
        "kl_coef": KL_COEFS[options.method],
        "lr": lr,
        "seed": seed,
    }
    if program == OURS:
        command = our_command(job)
    else:
        command = [str(trl_python(options, work)), str(HARNESS / "peers/reviews_trl.py"), json.dumps(job)]
    print(f"{name}, {load()}", file=sys.stderr, flush=True)
    shutil.rmtree(work / name, ignore_errors=True)
    shutil.rmtree(work / "cache", ignore_errors=True)
    trial = race(command, environment(options.threads, work), work / name, goal)
    print(f"  {trial}", file=sys.stderr, flush=True)
    return trial


def table_row(program: str, lr: float, seed: int, trial: Trial) -> dict[str, str]:
    return {
        "program": program,
        "learning rate": f"{lr:g}",
        "seed": str(seed),
        "seconds": f"{trial.seconds:.0f}" if trial.has_arrived else f"over {trial.seconds:.0f}",
        "responses": str(trial.num_responses),
        "favorable": f"{trial.favorable:.0%}",
        "KL": f"{trial.kl:.1f}",
        "words": f"{trial.words:.0f}",
        "distinct-2": f"{trial.distinct_2:.2f}",
        "peak MiB": f"{trial.peak_mib:.0f}",
    }


def measure(
    options: argparse.Namespace, work: Path, program: str, goal: Goal
) -> tuple[list[Trial], list[dict[str, str]]]:
    """Return a program's trials at its best rate, one per seed, and the table rows of all its trials."""
    run = partial(run_trial, options, work, program)
    first_seed, *other_seeds = options.seeds
    rows = []
    arrived: dict[float, Trial] = {}
    for lr in options.rates:
        limit = min((trial.seconds for trial in arrived.values()), default=goal.max_seconds)
        trial = run(lr, first_seed, goal._replace(max_seconds=limit))
        rows.append(table_row(program, lr, first_seed, trial))
        if trial.has_arrived:
            arrived[lr] = trial
    if not arrived:
        return [], rows
    best_rate = min(arrived, key=lambda lr: arrived[lr].seconds)
    trials = [arrived[best_rate]]
    for seed in other_seeds:
        trials.append(run(best_rate, seed, goal))
        rows.append(table_row(program, best_rate, seed, trials[-1]))
    return trials, rows


def ratios(ours: list[Trial], theirs: list[Trial]) -> str:
    if not ours or not theirs or not all(trial.has_arrived for trial in ours + theirs):
        return "A ratio needs both programs to reach the target with every seed."
    speed = mean(trial.seconds for trial in theirs) / mean(trial.seconds for trial in ours)
    responses = mean(trial.num_responses for trial in ours) / mean(trial.num_responses for trial in theirs)
    memory = max(trial.peak_mib for trial in ours) / max(trial.peak_mib for trial in theirs)
    return f"TRL's time ÷ ours: {speed:.2f}; our responses ÷ TRL's: {responses:.2f}; our memory ÷ TRL's: {memory:.2f}"


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("method", choices=list(TRL))
    parser.add_argument("--reviews", type=Path, default=Path("runs/reviews/seed0"), help="the example's runs")
    parser.add_argument("--programs", nargs="+", choices=[OURS, PEER], default=[OURS, PEER])
    parser.add_argument("--rates", type=float, nargs="+", default=[5e-4, 1e-3, 2.5e-4])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--target", type=float, default=0.85, help="the favorable fraction; default 0.85")
    add_numbers(parser, SIZES | {"window": 96, "threads": 2})
    parser.add_argument("--trl-env", type=Path, help="virtual environment with TRL; created if it is missing")
    parser.add_argument("--trl", help="what pip installs there; default 1.9.0 for ppo, and otherwise 1.21.0")
    parser.add_argument("--work", type=Path, help="keep the trials here")
    options = parser.parse_args()
    options.trl = options.trl or TRL[options.method]
    if options.mini_batches < 2:
        parser.error("--mini-batches must be at least 2; otherwise TRL keeps no log-probabilities for the KL")
    if not (options.reviews / "rm_merged/model").is_dir():
        parser.error(f"{options.reviews} has no reward model; run examples/reviews/run.sh, or set --reviews")
    return options


def main() -> None:
    options = parse()
    judge = runpy.run_path(str(ROOT / "examples/reviews/judge.py"))["favorable"]
    goal = Goal(judge, options.target, options.window)
    best: dict[str, list[Trial]] = {OURS: [], PEER: []}
    table = []
    with work_directory(options.work) as work:
        for program in options.programs:
            best[program], rows = measure(options, work, program, goal)
            table += rows
    print(markdown(table))
    print(f"\n{ratios(best[OURS], best[PEER])}")


if __name__ == "__main__":
    main()

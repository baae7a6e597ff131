#!/usr/bin/env python3
"""The wall-clock time until 85% of a policy's film reviews are favorable, beside TRL.

    examples/reviews/run.sh
    python scripts/benchmarks/time_to_result.py ppo --trl-env ~/ppo-env
    python scripts/benchmarks/time_to_result.py grpo --trl-env ~/trl-env

Both programs start from the example's SFT and reward models. They get the same prompts, LoRA (also on the critic),
batches, optimizer steps, KL penalty, length limit and threads, in fp32, and neither evaluates nor saves. They run one
after the other, so the machine must be idle. TRL's PPO does not clip gradients. harness/peers/reviews_trl.py
corrects TRL's step count, positions and end token, so that both learn the same task, and starts its critic like ours.
TRL gets our allocator setting, and its GRPO generates with continuous batching, which skips finished responses.

No prompt is used twice, so the training responses measure the policy. After each iteration, the program is paused
while the example's classifier judges them. The clock runs from the start of the process, without these pauses, until
the last --window responses reach the target. The KL, length and distinct-2 are those of the same responses. Memory is
the sum of the peak resident sizes of the program's processes.

The first seed only tunes the learning rate. Each program tries --rates, and abandons a rate that takes longer than its
best so far. While the best rate is at an edge of the grid, the grid grows by a factor of two. The results come from
the other seeds, on which the programs take turns. `ours-default` has our default rates and KL controller, and
otherwise the same settings. Arrival is noisy, so compare the numbers of responses as well as the times.

With --work, the same command resumes an interrupted call. A finished trial is reused if its settings, models, CPU and
package versions are the same. Use a new directory after a change to the code.
"""

from __future__ import annotations

import argparse
import json
import runpy
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

from harness.compare import (
    HARNESS,
    ROOT,
    TRL,
    TRL_WITH_PPO,
    add_numbers,
    describe_cpu,
    describe_versions,
    environment,
    load,
    markdown,
    peer_environment,
    run,
    trl_python,
    work_directory,
)
from harness.race import Goal, ProgramFailed, Trial, race, save_trial, saved_trial
from harness.rate_search import best_rate, next_rate, search

REQUIREMENTS = {"ppo": TRL_WITH_PPO, "grpo": TRL}
# Published values for both programs. PPO's is about 0.05 times the standard deviation of the example's rewards.
KL_COEFS = {"ppo": 0.1, "grpo": 0.04}
SIZES = {"batch": 32, "mini-batches": 4, "group-size": 4, "response": 48, "max-iterations": 30}
PEER = "trl"
OURS = "ours"
OURS_DEFAULT = "ours-default"
PROGRAMS = [OURS, PEER, OURS_DEFAULT]
SHARED_PACKAGES = ("torch", "transformers", "peft")


class Program(NamedTuple):
    name: str
    python: str
    versions: dict[str, str]


class Result(NamedTuple):
    """A program's trials on the reported seeds. `rate` is None for the default."""

    program: Program
    rate: float | None
    trials: list[Trial]


def open_program(name: str, options: argparse.Namespace, work: Path) -> Program:
    python = str(trl_python(options, work)) if name == PEER else sys.executable
    packages = ("trl" if name == PEER else "rlhf-cli", *SHARED_PACKAGES)
    code = "import sys; from importlib.metadata import version; print(*map(version, sys.argv[1:]))"
    versions = run([python, "-c", code, *packages], environment(1, work), work).split()[-len(packages) :]
    return Program(name, python, dict(zip(packages, versions, strict=True)))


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
    if job["lr"] is None:
        settings["ppo.kl_controller"] = "proportional"  # the default, unless the coefficient is set
    overrides = [f"{key}={value}" for key, value in settings.items() if value is not None]
    return [sys.executable, "-m", "rlhf_cli", job["method"], *overrides]


def trial_directory(options: argparse.Namespace, work: Path, program: Program, lr: float | None, seed: int) -> Path:
    rate = "" if lr is None else f"_lr{lr:g}"
    return work / f"{options.method}_{program.name}{rate}_seed{seed}"


def run_trial(
    options: argparse.Namespace, work: Path, program: Program, lr: float | None, seed: int, goal: Goal
) -> Trial:
    """Run a trial, unless `work` has its result. Without `lr`, the program uses its default."""
    run_dir = trial_directory(options, work, program, lr, seed)
    reviews = options.reviews.resolve()
    job = {key: getattr(options, key) for key in (size.replace("-", "_") for size in SIZES)}
    job |= {
        "method": options.method,
        "model": str(reviews / "sft/model"),
        "reward": str(reviews / "rm_merged/model"),
        "data": str(reviews.parent / "data/prompts.jsonl"),
        "run_dir": str(run_dir),
        "kl_coef": KL_COEFS[options.method],
        "lr": lr,
        "seed": seed,
    }
    env = environment(options.threads, work)
    if program.name == PEER:
        job["continuous"] = options.continuous
        command = [program.python, str(HARNESS / "peers/reviews_trl.py"), json.dumps(job)]
        env = peer_environment(env)
    else:
        command = our_command(job)
    conditions = {
        "command": command,
        "models_modified": [Path(job[key]).stat().st_mtime for key in ("model", "reward")],
        "target": goal.target,
        "window": goal.window,
        "threads": options.threads,
        "cpu": describe_cpu(),
        "versions": program.versions,
    }
    record = run_dir.with_name(f"{run_dir.name}.json")
    trial = saved_trial(record, conditions, goal)
    print(f"{run_dir.name}, {'reused' if trial else load()}", file=sys.stderr, flush=True)
    if trial is None:
        record.unlink(missing_ok=True)
        shutil.rmtree(run_dir, ignore_errors=True)
        shutil.rmtree(work / "cache", ignore_errors=True)
        trial = race(command, env, run_dir, goal)
        save_trial(record, conditions, goal, trial)
    print(f"  {trial}", file=sys.stderr, flush=True)
    return trial


def tune(options: argparse.Namespace, work: Path, program: Program, goal: Goal, notes: list[str]) -> dict[float, Trial]:
    """Return a program's trial of each rate on the first seed, and add to `notes` what limits their meaning."""

    def attempt(lr: float, max_seconds: float) -> Trial:
        try:
            return run_trial(options, work, program, lr, options.seeds[0], goal._replace(max_seconds=max_seconds))
        except ProgramFailed as failure:
            if failure.trial is None:
                raise
            print(failure, file=sys.stderr, flush=True)  # a rate that is too high can make training diverge
            notes.append(f"{program.name} failed at {lr:g} after {failure.trial.num_responses} responses.")
            return failure.trial

    trials = search(attempt, options.rates, options.max_extensions)
    notes.append(describe_search(program.name, trials))
    return trials


def describe_search(program: str, trials: Mapping[float, Trial]) -> str:
    grid = f"the grid from {min(trials):g} to {max(trials):g}"
    best = best_rate(trials)
    if best is None:
        return f"{program} reached the target with no rate of {grid}, and hit the limit of --max-extensions."
    if next_rate(trials) is not None:
        return f"The best rate of {program}, {best:g}, is at the edge of {grid}, which hit --max-extensions."
    return f"The best rate of {program}, {best:g}, is inside {grid}."


def logged_rates(run_dir: Path) -> str:
    """Return the rates that our run chose."""
    lines = map(json.loads, (run_dir / "metrics.jsonl").read_bytes().splitlines())
    line = next(line for line in lines if "learning_rate" in line)
    return f"{line['learning_rate']:.2g}" + (f", critic {line['critic_lr']:.2g}" if "critic_lr" in line else "")


def table_row(program: str, rate: str, seed: int, trial: Trial) -> dict[str, str]:
    return {
        "program": program,
        "learning rate": rate,
        "seed": str(seed),
        "seconds": f"{trial.seconds:.0f}" if trial.has_arrived else f"over {trial.seconds:.0f}",
        "responses": str(trial.num_responses),
        "favorable": f"{trial.favorable:.0%}",
        "KL": f"{trial.kl:.1f}",
        "words": f"{trial.words:.0f}",
        "distinct-2": f"{trial.distinct_2:.2f}",
        "peak MiB": f"{trial.peak_mib:.0f}",
    }


def with_range(values: Sequence[float], style: str) -> str:
    """Return the mean, followed by the minimum and maximum."""
    return f"{mean(values):{style}} ({min(values):{style}} to {max(values):{style}})"


def summary_row(program: str, rate: str, trials: Sequence[Trial]) -> dict[str, str]:
    """Summarize the seeds. If one missed the target, the time and the responses are lower bounds."""
    num_arrived = sum(trial.has_arrived for trial in trials)
    bound = "" if num_arrived == len(trials) else "over "
    return {
        "program": program,
        "learning rate": rate,
        "seeds at the target": f"{num_arrived} of {len(trials)}",
        "seconds": bound + with_range([trial.seconds for trial in trials], ".0f"),
        "responses": bound + with_range([trial.num_responses for trial in trials], ".0f"),
        "KL": with_range([trial.kl for trial in trials], ".1f"),
        "peak MiB": f"{max(trial.peak_mib for trial in trials):.0f}",
    }


def ratios(ours: Sequence[Trial], theirs: Sequence[Trial]) -> str:
    """Compare the means. The programs' seeds are unrelated, so the range covers every pair of trials."""
    if not ours or not theirs or not all(trial.has_arrived for trial in (*ours, *theirs)):
        return "a ratio needs both programs to reach the target with every reported seed"
    speed = mean(trial.seconds for trial in theirs) / mean(trial.seconds for trial in ours)
    pairs = [their.seconds / our.seconds for their in theirs for our in ours]
    responses = mean(trial.num_responses for trial in ours) / mean(trial.num_responses for trial in theirs)
    memory = max(trial.peak_mib for trial in ours) / max(trial.peak_mib for trial in theirs)
    return (
        f"TRL's time ÷ ours: {speed:.2f} ({min(pairs):.2f} to {max(pairs):.2f});"
        f" our responses ÷ TRL's: {responses:.2f}; our memory ÷ TRL's: {memory:.2f}"
    )


def describe_rate(options: argparse.Namespace, work: Path, result: Result) -> str:
    if result.rate is not None:
        return f"{result.rate:g}"
    return logged_rates(trial_directory(options, work, result.program, None, options.seeds[1]))


def measure(options: argparse.Namespace, work: Path, goal: Goal) -> str:
    """Tune the programs, run them on the other seeds, and return the report."""
    tuning_seed, *seeds = options.seeds
    programs = [open_program(name, options, work) for name in dict.fromkeys(options.programs)]
    rows = []
    notes = [f"Seed {tuning_seed} tuned the rates, and is not in the means."]
    results = []
    for program in programs:
        if program.name == OURS_DEFAULT:
            results.append(Result(program, None, []))
            continue
        trials = tune(options, work, program, goal, notes)
        rows += [table_row(program.name, f"{lr:g}", tuning_seed, trials[lr]) for lr in sorted(trials)]
        if (best := best_rate(trials)) is not None:
            results.append(Result(program, best, []))
    for seed in seeds:
        for result in results:
            result.trials.append(run_trial(options, work, result.program, result.rate, seed, goal))
            rows.append(table_row(result.program.name, describe_rate(options, work, result), seed, result.trials[-1]))
    finished = {result.program.name: result for result in results if result.trials}
    summary = [summary_row(name, describe_rate(options, work, found), found.trials) for name, found in finished.items()]
    theirs = finished[PEER].trials if PEER in finished else []
    notes += [f"{name}: {ratios(found.trials, theirs)}" for name, found in finished.items() if name != PEER]
    notes += describe_setup(options, programs)
    return "\n\n".join([*(markdown(table) for table in (rows, summary) if table), "\n".join(notes)])


def describe_setup(options: argparse.Namespace, programs: Sequence[Program]) -> list[str]:
    lines = [f"CPU: {describe_cpu()}; {options.threads} threads"]
    lines += dict.fromkeys(describe_versions(program.versions) for program in programs)
    if options.method == "grpo" and PEER in options.programs:
        lines.append(f"TRL generated with {'continuous batching' if options.continuous else 'one padded batch'}.")
    return lines


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("method", choices=list(REQUIREMENTS))
    parser.add_argument("--reviews", type=Path, default=Path("runs/reviews/seed0"), help="the example's runs")
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=PROGRAMS)
    parser.add_argument("--rates", type=float, nargs="+", default=[1e-3], help="the initial grid; default 1e-3")
    parser.add_argument("--max-extensions", type=int, default=4, help="further rates to try at most; default 4")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2, 3], help="the first only tunes")
    parser.add_argument("--target", type=float, default=0.85, help="the favorable fraction; default 0.85")
    add_numbers(parser, SIZES | {"window": 96, "threads": 2})
    parser.add_argument(
        "--no-continuous", dest="continuous", action="store_false", help="TRL's GRPO generates one padded batch"
    )
    parser.add_argument("--trl-env", type=Path, help="virtual environment with TRL; created if it is missing")
    parser.add_argument("--trl", help=f"what pip installs there; default {TRL_WITH_PPO} for ppo, or {TRL}")
    parser.add_argument("--work", type=Path, help="keep the trials here, and reuse finished ones")
    options = parser.parse_args()
    options.trl = options.trl or REQUIREMENTS[options.method]
    if len(set(options.seeds)) < len(options.seeds):
        parser.error(f"--seeds must all differ, but are {options.seeds}")
    if min(options.rates) <= 0:
        parser.error(f"--rates must be positive, but are {options.rates}")
    if options.mini_batches < 2:
        parser.error("--mini-batches must be at least 2; otherwise TRL keeps no log-probabilities for the KL")
    if not (options.reviews / "rm_merged/model").is_dir():
        parser.error(f"{options.reviews} has no reward model; run examples/reviews/run.sh, or set --reviews")
    return options


def main() -> None:
    options = parse()
    judge = runpy.run_path(str(ROOT / "examples/reviews/judge.py"))["favorable"]
    goal = Goal(judge, options.target, options.window)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # or the trial's process would outlive this one
    with work_directory(options.work) as work:
        print(measure(options, work, goal))


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Speed and memory next to TRL, on a CPU or on one GPU.

    python scripts/benchmarks/beside_trl.py --hh hh.jsonl --gsm8k gsm8k/train.jsonl      the manual's table
    python scripts/benchmarks/beside_trl.py --gsm8k gsm8k/train.jsonl --only grpo-long --variants ours
    python scripts/benchmarks/beside_trl.py --gpu --runs 3 --trl-env ~/trl-env
    python scripts/benchmarks/beside_trl.py --gpu --set size=tiny shorten=32             tries the path, also on a CPU

harness/workloads/ has the workloads for a CPU and their methods, and one_gpu.py those for a GPU. The programs take
turns, so the node must be idle. Speed omits the first steps, and counts tokens without padding. Memory is the peak
resident size of the training process with its imports, or on a GPU the peak of the tensors there.

Where TRL has several variants, each one runs once. Only the fastest runs again with --runs, and both ratios are against
it. Values are medians.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
from collections.abc import Collection, Iterable
from pathlib import Path
from statistics import mean, median

import one_gpu
import torch
from harness import compare
from harness.compare import RUN, Comparison, Job
from harness.probe import Probe
from harness.workloads import images, questions, reward_model, supervised

ON_CPU = supervised.COMPARISONS | questions.COMPARISONS | reward_model.COMPARISONS | images.COMPARISONS
ON_REQUEST = ("distill", "raft", "grpo-images")  # the manual has no results of these
JOB = {"skip": 1, "seed": 0, "threads": 2, "cpu_time": False, "result": "result.json"}
SUPERVISED_STAGES = ("sft", "rm", "dpo")
PHASES = ("generate", "score", "train", "other")
SHOWN_PACKAGES = ("rlhf-cli", "trl", "torch", "transformers")

Runs = dict[str, list[Probe]]


def measure(comparison: Comparison, options: argparse.Namespace, work: Path) -> Runs:
    """Return the runs of each chosen variant."""
    job = comparison.job
    settings = RUN | comparison.prepare(job, work) | {"model.compile": "true" if options.compile else None}
    env = compare.environment(job["threads"], work, options.gpu)

    def run(name: str) -> Probe:
        print(f"{comparison.title}: {name}", file=sys.stderr, flush=True)
        if name == "ours":
            shutil.rmtree(env["RLHF_CACHE"], ignore_errors=True)  # so that DPO's reference runs every time
            probe = compare.run_ours(comparison.stage, settings, env, work)
        else:
            python = peer_python(comparison, options, work.parent)
            probe = compare.run_peer(comparison.peer, job | comparison.variants[name], env, work, python)
        if job["cpu_time"]:
            probe.times = probe.cpu_times
        return probe

    runs = {name: [run(name)] for name in chosen_variants(comparison, options)}
    if comparison.stage == "ppo":
        first = {name: probes[0].metrics[0] for name, probes in runs.items()}
        if doubts := reward_model.disagreements(first, job["batch"]):
            raise SystemExit(f"{comparison.title}: the programs do different work: {'; '.join(doubts)}")
    repeated = [name for name in runs if name in ("ours", fastest_peer(job, runs))]
    for name in repeated * (options.runs - 1):
        runs[name].append(run(name))
    return runs


def chosen_variants(comparison: Comparison, options: argparse.Namespace) -> list[str]:
    return [name for name in ("ours", *comparison.variants) if not options.variants or name in options.variants]


def peer_python(comparison: Comparison, options: argparse.Namespace, work: Path) -> Path | None:
    if comparison.packages is None:
        return None
    home = options.trl_env or work / "trl-env"
    if comparison.packages == compare.TRL_WITH_PPO:
        home = options.trl_ppo_env or work / "trl-ppo-env"
    return compare.python_with(comparison.packages, home.expanduser().absolute(), work)


def speed(job: Job, probe: Probe) -> float:
    """Tokens per second, or in RL iterations per second unless the job says how many tokens one has.

    A reference pass before training counts with the part that the timed steps account for.
    """
    skip = job["skip"]
    seconds = probe.times[-1] - probe.times[skip - 1]
    if job["stage"] not in SUPERVISED_STAGES:
        return (len(probe.times) - skip) * job.get("iteration_tokens", 1) / seconds
    tokens = sum(probe.tokens[skip:])
    return tokens / (seconds + probe.reference_seconds * tokens / sum(probe.tokens))


def fastest_peer(job: Job, runs: Runs) -> str:
    """By the first runs. If ours ran alone, it is its own base."""
    return max(runs.keys() - {"ours"}, key=lambda name: speed(job, runs[name][0]), default="ours")


def table_rows(title: str, job: Job, runs: Runs) -> list[dict[str, str]]:
    speeds = {name: [speed(job, probe) for probe in probes] for name, probes in runs.items()}
    peaks = {name: median(probe.peak_mib for probe in probes) for name, probes in runs.items()}
    base = fastest_peer(job, runs)
    counts_tokens = job["stage"] in SUPERVISED_STAGES or "iteration_tokens" in job
    rows = []
    for name, probes in runs.items():
        rate = median(speeds[name])
        timed = [line for probe in probes for line in probe.metrics[job["skip"] :] if "text/length" in line]
        rows.append(
            {
                "workload": title,
                "program": name,
                "speed ÷ peer": f"{rate / median(speeds[base]):.2f}",
                "memory ÷ peer": f"{peaks[name] / peaks[base]:.2f}",
                "speed": f"{rate:,.0f} tokens/s" if counts_tokens else f"{1 / rate:.1f} s per iteration",
                "spread": compare.spread(speeds[name]),
                "peak GiB": f"{peaks[name] / 1024:.2f}",
                "first losses": ", ".join(f"{loss:.4f}" for loss in probes[0].losses[:3]),
                # Each program samples its own responses, so the work can differ.
                "response tokens": f"{mean(line['text/length'] for line in timed):.1f}" if timed else "",
                "/".join(PHASES): phases(timed),
            }
        )
    return rows


def phases(lines: list[dict[str, float]]) -> str:
    """Each phase's percentage of the wall time, for programs that log it."""
    spent = [sum(line.get(f"perf/{name}_s", 0.0) for line in lines) for name in PHASES]
    return "/".join(f"{100 * part / sum(spent):.0f}" for part in spent) + " %" if any(spent) else ""


def versions(probe: Probe) -> str:
    return ", ".join(f"{name} {probe.versions[name]}" for name in SHOWN_PACKAGES if name in probe.versions)


def value_of(text: str) -> object:
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        return text


def parse() -> tuple[argparse.Namespace, dict[str, Comparison]]:
    """Return the options, and the chosen comparisons with their complete jobs."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gpu", action="store_true", help="run the workloads for a GPU")
    parser.add_argument("--hh", type=Path, help="HH-RLHF as JSON lines with `chosen` and `rejected`")
    parser.add_argument("--gsm8k", type=Path, help="GSM8K as JSON lines with `question`")
    names = f"from {', '.join(ON_CPU)}; with --gpu from {', '.join(one_gpu.COMPARISONS)}"
    parser.add_argument("--only", nargs="+", help=f"{names}; default: all but {', '.join(ON_REQUEST)}")
    parser.add_argument("--variants", nargs="+", help="`ours` and variants of the peer; default: all")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="change the workloads' jobs")
    parser.add_argument("--runs", type=int, default=1, help="runs of each program; default 1")
    parser.add_argument("--compile", action="store_true", help="run ours with model.compile=true")
    parser.add_argument("--trl-env", type=Path, help="virtual environment with TRL; created if it is missing")
    parser.add_argument("--trl-ppo-env", type=Path, help="the same for TRL 1.12, the last version with PPO")
    parser.add_argument("--work", type=Path, help="keep models, data and runs here")
    parser.add_argument("--json", type=Path, help="write all measurements to this file")
    options = parser.parse_args()

    def require_known(option: str, given: Iterable[str], allowed: Collection[str]) -> None:
        if unknown := [name for name in given if name not in allowed]:
            parser.error(f"{option}: no {', '.join(unknown)}; allowed: {', '.join(sorted(allowed))}")

    available = one_gpu.COMPARISONS if options.gpu else ON_CPU
    require_known("--only", options.only or [], available)
    chosen = {name: available[name] for name in options.only or available if options.only or name not in ON_REQUEST}
    require_known("--variants", options.variants or [], {"ours"}.union(*(each.variants for each in chosen.values())))
    changes = {key: value_of(value) for key, _, value in (word.partition("=") for word in options.set)}
    require_known("--set", changes, set(JOB).union(*(each.job for each in chosen.values())))
    for name, comparison in chosen.items():
        job = JOB | comparison.job | {"stage": comparison.stage}
        job |= {key: value for key, value in changes.items() if key in job}
        if not 0 < job["skip"] < job["steps"]:
            parser.error(f"--set: skip={job['skip']} must be above 0 and below steps={job['steps']} of {name}")
        if comparison.dataset:
            path = getattr(options, comparison.dataset)
            if path is None or not path.is_file():
                parser.error(f"--{comparison.dataset}: the workload {name} needs a file, got {path}")
            job["dataset"] = str(path.resolve())
        chosen[name] = comparison._replace(job=job)
    return options, {name: comparison for name, comparison in chosen.items() if chosen_variants(comparison, options)}


def main() -> None:
    options, comparisons = parse()
    results = {}
    rows = []
    with compare.work_directory(options.work) as work:
        for name, comparison in comparisons.items():
            (work / name).mkdir(exist_ok=True)
            results[name] = measure(comparison, options, work / name)
            new_rows = table_rows(comparison.title, comparison.job, results[name])
            print(f"\n{compare.markdown(new_rows)}\n", file=sys.stderr, flush=True)
            rows += new_rows
    has_gpu = options.gpu and torch.cuda.is_available()
    print(f"{compare.markdown(rows)}\n\n{torch.cuda.get_device_name() if has_gpu else compare.describe_cpu()}")
    print(*sorted({versions(probes[0]) for runs in results.values() for probes in runs.values()}), sep="\n")
    compare.finish(options, results)


if __name__ == "__main__":
    main()

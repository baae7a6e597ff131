#!/usr/bin/env python3
"""The manual's table of speed and memory next to TRL.

    python scripts/benchmarks/beside_trl.py --hh hh.jsonl --gsm8k gsm8k/train.jsonl

Each row runs another script of this folder, whose --help gives its method and whose own table goes to stderr. The
machine must be idle. Memory is the peak resident size of the training process, including its imports.

Where TRL has several ways to batch, each one runs once, and the row names the fastest. Only that one runs again with
--runs, and both ratios are against it.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple

from harness.compare import BENCHMARKS, describe_cpu, describe_versions, markdown, seconds, work_directory
from harness.probe import Probe
from harness.training import speed_with_reference

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SKIPPED_STEPS = 1
SUPERVISED = f"--model {MODEL} --max-length 256 --micro-batch 4 --global-batch 16 --steps 2 --no-scaling"
RL_SCRIPTS = ("ppo.py", "grpo.py")
SFT_VARIANTS = ("ours", "trl-sorted", "trl-rebalance", "trl-padding-free", "trl-single")
PACKED_VARIANTS = ("ours+packing", "trl+packing", "trl+packing-single")
PAIR_VARIANTS = ("ours", "trl-sorted", "trl-single")
GRPO_VARIANTS = ("ours", "trl", "trl-continuous")
SHOWN_PACKAGES = ("rlhf-cli", "trl", "torch", "transformers")


class Workload(NamedTuple):
    """`data` names the option of this script that has the dataset, and `variants` are ours and then TRL's."""

    title: str
    script: str
    arguments: str
    data: str | None
    variants: tuple[str, ...] = ("ours", "trl")


WORKLOADS = {
    "sft": Workload("SFT", "sft.py", SUPERVISED, "hh", SFT_VARIANTS),
    "packed": Workload("SFT, packed in both programs", "sft.py", SUPERVISED, "hh", PACKED_VARIANTS),
    "rm": Workload("reward model", "rm.py", SUPERVISED, "hh", PAIR_VARIANTS),
    "dpo": Workload("DPO, including the reference pass", "dpo.py", SUPERVISED, "hh", PAIR_VARIANTS),
    "grpo": Workload("GRPO, responses of up to 48 tokens", "grpo.py", "--steps 2", "gsm8k", GRPO_VARIANTS),
    "grpo-long": Workload(
        "GRPO, responses of 192 tokens",
        "grpo.py",
        "--prompts 1 --response 192 --full-length --steps 2",
        "gsm8k",
        GRPO_VARIANTS,
    ),
    "ppo": Workload("PPO, responses of up to 32 tokens", "ppo.py", f"--model {MODEL}", "hh"),
    "ppo-long": Workload("PPO, responses of up to 192 tokens", "ppo.py", f"--model {MODEL} --response 192", "hh"),
    "ppo-ragged": Workload("PPO of a 7M Llama, varied lengths", "ppo.py", "--ragged --batch 32", None),
    "ppo-full": Workload("PPO of a 7M Llama, nearly equal lengths", "ppo.py", "--batch 32", None),
}


def measure(workload: Workload, options: argparse.Namespace, work: Path) -> dict[str, list[Probe]]:
    """Return the runs of ours and of TRL's fastest variant."""
    ours, *candidates = workload.variants
    if len(candidates) == 1 or options.runs == 1:
        return run_variants(workload, options.runs, options, work)
    first = run_variants(workload, 1, options, work)
    theirs = max(candidates, key=lambda name: speed(workload, first[name][0]))
    others = run_variants(workload._replace(variants=(ours, theirs)), options.runs - 1, options, work)
    return {name: first[name] + runs for name, runs in others.items()}


def run_variants(workload: Workload, num_runs: int, options: argparse.Namespace, work: Path) -> dict[str, list[Probe]]:
    """Run a workload's script, and return the runs of each variant."""
    if workload.script == "ppo.py":
        trl_env = options.trl_ppo_env or work / "trl-ppo-env"
    else:
        trl_env = options.trl_env or work / "trl-env"
    result = work / "metrics.json"
    command = [sys.executable, str(BENCHMARKS / workload.script), *workload.arguments.split()]
    command += [f"--variants={','.join(workload.variants)}", f"--runs={num_runs}", f"--skip={SKIPPED_STEPS}"]
    command += [f"--trl-env={trl_env}", f"--json={result}"]
    if workload.data:
        command.append(f"--data={getattr(options, workload.data)}")
    if options.compile:
        command.append("--compile")
    if subprocess.run(command, stdout=sys.stderr, check=False).returncode:
        raise SystemExit(f"{workload.title}: {workload.script} failed; see its output above")
    comparison = json.loads(result.read_bytes())["comparison"]
    return {name: [Probe(**run) for run in runs] for name, runs in comparison.items()}


def speed(workload: Workload, probe: Probe) -> float:
    """Return iterations per second in RL, and otherwise tokens per second, since packed steps differ in size."""
    if workload.script in RL_SCRIPTS:
        return (len(probe.times) - SKIPPED_STEPS) / seconds(probe, SKIPPED_STEPS)
    return speed_with_reference(probe, SKIPPED_STEPS)


def table_row(workload: Workload, runs: dict[str, list[Probe]]) -> dict[str, str]:
    ours, *candidates = runs
    speeds = {name: median(speed(workload, probe) for probe in probes) for name, probes in runs.items()}
    peaks = {name: median(probe.peak_mib for probe in probes) for name, probes in runs.items()}
    theirs = max(candidates, key=lambda name: speeds[name])
    return {
        "workload": workload.title,
        "speed ÷ TRL": f"{speeds[ours] / speeds[theirs]:.2f}",
        "memory ÷ TRL": f"{peaks[ours] / peaks[theirs]:.2f}",
        "TRL's fastest variant": theirs,
        "response tokens, ours": response_tokens(runs[ours]),
        "response tokens, TRL": response_tokens(runs[theirs]),
    }


def response_tokens(probes: list[Probe]) -> str:
    """Return the mean length in the timed iterations. Each program samples its own, so the work can differ."""
    lines = [line for probe in probes for line in probe.metrics[SKIPPED_STEPS:] if "text/length" in line]
    return f"{mean(line['text/length'] for line in lines):.0f}" if lines else ""


def versions(probe: Probe) -> str:
    return describe_versions({name: probe.versions[name] for name in SHOWN_PACKAGES if name in probe.versions})


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hh", type=Path, required=True, help="HH-RLHF as JSON lines with `chosen` and `rejected`")
    parser.add_argument("--gsm8k", type=Path, required=True, help="GSM8K as JSON lines with `question` and `answer`")
    parser.add_argument("--only", nargs="+", choices=list(WORKLOADS), default=list(WORKLOADS), help="default: all")
    parser.add_argument("--runs", type=int, default=1, help="runs of each program, for a median; default 1")
    parser.add_argument("--compile", action="store_true", help="run ours with model.compile=true")
    parser.add_argument("--trl-env", type=Path, help="virtual environment with TRL; created if it is missing")
    parser.add_argument("--trl-ppo-env", type=Path, help="the same for TRL 1.12, the last version with PPO")
    options = parser.parse_args()
    for path in (options.hh, options.gsm8k):
        if not path.is_file():
            parser.error(f"{path} is not a file")
    return options


def main() -> None:
    options = parse()
    rows = []
    workloads_by_versions: dict[str, list[str]] = {}
    with work_directory(None) as work:
        for name in options.only:
            workload = WORKLOADS[name]
            runs = measure(workload, options, work)
            rows.append(table_row(workload, runs))
            for variant in list(runs)[:2]:
                workloads_by_versions.setdefault(versions(runs[variant][0]), []).append(name)
            print(f"\n{markdown(rows[-1:])}\n", file=sys.stderr, flush=True)
    print(f"{markdown(rows)}\n\nCPU: {describe_cpu()}")
    for described, names in workloads_by_versions.items():
        print(f"{', '.join(names)}: {described}")


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""The manual's table of speed and memory next to TRL.

    python scripts/benchmarks/beside_trl.py --hh hh.jsonl --gsm8k gsm8k/train.jsonl

Each row runs another script of this folder, whose --help gives its method and whose own table goes to stderr. The
machine must be idle. Memory is the peak resident size of the training process, including its imports.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from statistics import median
from typing import NamedTuple

from harness.compare import BENCHMARKS, markdown, seconds, work_directory
from harness.probe import Probe
from harness.training import speed_with_reference

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SKIPPED_STEPS = 1
SUPERVISED = f"--model {MODEL} --max-length 256 --micro-batch 4 --global-batch 16 --steps 3 --no-scaling"
RL_SCRIPTS = ("ppo.py", "grpo.py")


class Workload(NamedTuple):
    """`data` names the option of this script that has the dataset, and `variants` are ours and TRL's."""

    title: str
    script: str
    arguments: str
    data: str | None
    variants: tuple[str, str] = ("ours", "trl")


WORKLOADS = {
    "sft": Workload("SFT", "sft.py", SUPERVISED, "hh"),
    "packed": Workload("SFT, packed in both programs", "sft.py", SUPERVISED, "hh", ("ours+packing", "trl+packing")),
    "rm": Workload("reward model", "rm.py", SUPERVISED, "hh"),
    "dpo": Workload("DPO, including our reference pass", "dpo.py", SUPERVISED, "hh"),
    "grpo": Workload("GRPO, responses of up to 48 tokens", "grpo.py", "--together", "gsm8k"),
    "grpo-long": Workload(
        "GRPO, responses of 192 tokens",
        "grpo.py",
        "--together --prompts 1 --response 192 --full-length --steps 2",
        "gsm8k",
    ),
    "ppo": Workload("PPO, responses of up to 32 tokens", "ppo.py", f"--model {MODEL} --steps 3", "hh"),
    "ppo-ragged": Workload("PPO of a 7M Llama, varied lengths", "ppo.py", "--ragged --batch 32", None),
    "ppo-full": Workload("PPO of a 7M Llama, nearly equal lengths", "ppo.py", "--batch 32", None),
}


def measure(workload: Workload, options: argparse.Namespace, work: Path) -> dict[str, list[Probe]]:
    """Run a workload's script, and return the runs of each variant."""
    if workload.script == "ppo.py":
        trl_env = options.trl_ppo_env or work / "trl-ppo-env"
    else:
        trl_env = options.trl_env or work / "trl-env"
    result = work / "metrics.json"
    command = [sys.executable, str(BENCHMARKS / workload.script), *workload.arguments.split()]
    command += [f"--variants={','.join(workload.variants)}", f"--runs={options.runs}", f"--skip={SKIPPED_STEPS}"]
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
    ours, theirs = workload.variants
    speeds = {name: median(speed(workload, probe) for probe in probes) for name, probes in runs.items()}
    peaks = {name: median(probe.peak_mib for probe in probes) for name, probes in runs.items()}
    return {
        "workload": workload.title,
        "speed ÷ TRL": f"{speeds[ours] / speeds[theirs]:.2f}",
        "memory ÷ TRL": f"{peaks[ours] / peaks[theirs]:.2f}",
    }


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hh", type=Path, required=True, help="HH-RLHF as JSON lines with `chosen` and `rejected`")
    parser.add_argument("--gsm8k", type=Path, required=True, help="GSM8K as JSON lines with `question` and `answer`")
    parser.add_argument("--only", nargs="+", choices=list(WORKLOADS), default=list(WORKLOADS), help="default: all")
    parser.add_argument("--runs", type=int, default=1, help="runs of each program, for a median; default 1")
    parser.add_argument("--compile", action="store_true", help="run ours with model.compile=true")
    parser.add_argument("--trl-env", type=Path, help="virtual environment with TRL; created if it is missing")
    parser.add_argument("--trl-ppo-env", type=Path, help="the same for TRL 1.9, the last version with PPO")
    options = parser.parse_args()
    for path in (options.hh, options.gsm8k):
        if not path.is_file():
            parser.error(f"{path} is not a file")
    return options


def main() -> None:
    options = parse()
    rows = []
    with work_directory(None) as work:
        for name in options.only:
            workload = WORKLOADS[name]
            rows.append(table_row(workload, measure(workload, options, work)))
            print(f"\n{markdown(rows[-1:])}\n", file=sys.stderr, flush=True)
    print(markdown(rows))


if __name__ == "__main__":
    main()

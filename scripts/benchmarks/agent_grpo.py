#!/usr/bin/env python3
"""GRPO on the calculator example through the Agents SDK, beside the same run through `environment.tools`.

    python scripts/benchmarks/agent_grpo.py --out runs/agent

Both runs start from one SFT model, have the same tool definition, and run at the same time. Their time is the CPU time
of all their processes. They sample the same tokens until the first malformed call, which ends an agent's episode.
Finished runs in --out are reused, so other settings need another directory.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import resource
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path
from statistics import fmean, stdev

from rlhf_cli.environment.calculator import write_data
from rlhf_cli.environment.worker import PR_SET_CHILD_SUBREAPER

EXAMPLES = Path(__file__).resolve().parents[2] / "examples/agent"
WAYS = {
    "tools": [f"environment.tools=[{{path: {EXAMPLES}/shared_tool.py, function: calculate}}]"],
    "agent": [
        "environment.tools=[]",
        f"environment.agent={EXAMPLES}/with_agents_sdk.py:run",
        "environment.extra_prompt_tokens=128",
    ],
}


def rlhf(command: str, run_dir: Path, *words: str) -> dict[str, float]:
    """Run a command unless it has finished before, and return its times. Call it in a process of its own."""
    record = run_dir.with_suffix(".json")
    if not record.is_file():
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # so that the time of orphans counts
        started = time.monotonic()
        with run_dir.with_suffix(".log").open("w") as log:
            arguments = [sys.executable, "-m", "rlhf_cli", command, *words, f"run_dir={run_dir}"]
            subprocess.run(arguments, stdout=log, stderr=log, check=True)
        with suppress(ChildProcessError):
            while True:
                os.wait()
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        record.write_text(json.dumps({"cpu_s": usage.ru_utime + usage.ru_stime, "wall_s": time.monotonic() - started}))
    return json.loads(record.read_text())


def side_by_side(*commands: tuple) -> list[dict[str, float]]:
    with ProcessPoolExecutor(len(commands)) as pool:
        return [future.result() for future in [pool.submit(rlhf, *command) for command in commands]]


def read_rows(path: Path) -> list[dict]:
    return [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]


def with_interval(values: list[float]) -> str:
    """The mean and its 95% interval, by the normal approximation."""
    mean = fmean(values)
    margin = 1.96 * stdev(values) / len(values) ** 0.5
    return f"{mean:.2f} [{mean - margin:.2f}, {mean + margin:.2f}]"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--sft", type=Path, help="a finished `rlhf sft conf=calculator`, instead of a new one")
    parser.add_argument("--dtype", default="bf16")
    options = parser.parse_args()
    out = options.out
    data = out / "data"
    write_data(data)
    dtype = f"model.dtype={options.dtype}"
    sft = options.sft or out / "sft"
    if options.sft is None:
        side_by_side(
            ("sft", sft, "conf=calculator", f"model.path={options.model}", f"data.path={data}/sft.jsonl", dtype)
        )

    common = ["conf=calculator", f"model.path={sft}", f"data.path={data}/train.jsonl", dtype]
    common.append("data.validation_split_percentage=0")
    tools, agent = side_by_side(*(("grpo", out / name, *common, *words) for name, words in WAYS.items()))
    for unit in ("cpu_s", "wall_s"):
        print(f"{unit}: tools {tools[unit]:.0f}, agent {agent[unit]:.0f}, ratio {agent[unit] / tools[unit]:.2f}")
    for name in WAYS:
        lines = [line for line in read_rows(out / name / "metrics.jsonl") if "objective/scores" in line]
        print(f"training rewards, {name}:", *(f"{line['objective/scores']:.2f}" for line in lines))

    policies = [sft, out / "agent"]
    words = [f"evaluate.policies=[{policies[0]},{policies[1]}]", f"data.path={data}/held_out.jsonl", dtype]
    words += ["reward.sources=[{type: math}]", "generation.max_new_tokens=96", "environment.max_turns=2"]
    side_by_side(("evaluate", out / "evaluation", *words, *WAYS["agent"]))
    rewards: dict[str, list[float]] = {}
    for row in read_rows(out / "evaluation/responses.jsonl"):
        rewards.setdefault(row["policy"], []).append(row["score"])
    before, after = rewards.values()
    gains = [new - old for old, new in zip(before, after, strict=True)]
    print(f"held-out reward on {len(gains)} prompts: {fmean(before):.2f} -> {fmean(after):.2f}")
    print(f"paired gain: {with_interval(gains)}")


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""The memory that a large file of prompts adds to each rank of `rlhf grpo`, optionally against an earlier commit.

    python scripts/benchmarks/prompt_memory.py                      200,000 prompts on two ranks
    python scripts/benchmarks/prompt_memory.py --baseline COMMIT    the same with the code of that commit, too

The command trains a tiny random model for one iteration: on 200 prompts, on all prompts with an empty cache, and again
with the cache filled. A row is a synthetic conversation with four extra columns, about 1.1 kB. The reward function
needs one of the columns, and 1% of the prompts are held out.

The table gives the differences from the run on 200 prompts. Memory is the peak resident size of a rank (VmHWM),
which includes mapped files but not the tokenizing workers. CPU time is that of all processes. The exit code is 1 if
this checkout adds more than 200 MiB to a rank.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
from tokenization import ROOT, SYLLABLES, export

LIMIT_MIB = 200
FEW_ROWS = 200
REWARD = """def reward(completions, answer, **columns):
    return [float(len(str(completion)) % len(gold)) for completion, gold in zip(completions, answer)]
"""
MODEL = (
    "sft model=small_llama model.arch.hidden_size=32 model.arch.num_layers=1 model.tokenizer.train=word"
    " data.path=few.jsonl data.template=chatml data.max_length=1024 train.max_steps=1 train.global_batch_size=2"
    " generation.num_prompts=0 run_dir=policy"
)
GRPO = (
    "grpo model.path=policy reward.sources=[{type:function,path:reward.py,function:reward}] ppo.num_iterations=1"
    " ppo.rollout_batch_size=16 generation.max_new_tokens=4 generation.engine=own eval.num_prompts=2"
    " data.validation_split_percentage=1"
)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=200_000, help="prompts")
    parser.add_argument("--ranks", type=int, default=2, help="processes")
    parser.add_argument("--baseline", help="a commit of this repository to compare with")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        write_prompts(work / "few.jsonl", FEW_ROWS)
        write_prompts(work / "all.jsonl", options.rows)
        (work / "reward.py").write_text(REWARD, encoding="utf-8")
        measure(MODEL, ROOT, work, "model")
        print(f"{options.rows:,} prompts of {(work / 'all.jsonl').stat().st_size / options.rows:,.0f} bytes\n")
        print("| code | cache | added MiB, by rank | added CPU s | cache MiB |")
        print("| --- | --- | ---: | ---: | ---: |")
        most = compare("this", ROOT, work, options.ranks)
        if options.baseline:
            compare("baseline", export(options.baseline, work / "baseline"), work, options.ranks)
    return int(most > LIMIT_MIB)


def compare(name: str, checkout: Path, work: Path, num_ranks: int) -> float:
    """Print the rows of one checkout. Returns the most MiB that were added to a rank."""
    command = f"{GRPO} launch.num_processes={num_ranks} run_dir={name}"
    base_peaks, base_seconds = measure(f"{command}_few data.path=few.jsonl", checkout, work, name)
    most = 0.0
    for state in ("empty", "filled"):
        peaks, seconds = measure(f"{command}_{state} data.path=all.jsonl", checkout, work, name)
        added = [peaks[rank] - base_peaks[rank] for rank in range(num_ranks)]
        most = max(most, *added)
        by_rank = ", ".join(f"{mib:.0f}" for mib in added)
        cache_mib = sum(file.stat().st_size for file in (work / "cache" / name).rglob("*")) / 2**20
        print(f"| {name} | {state} | {by_rank} | {seconds - base_seconds:.0f} | {cache_mib:.0f} |", flush=True)
    return most


def write_prompts(path: Path, num_rows: int) -> None:
    draw = random.Random(0)
    words = ["".join(draw.choices(SYLLABLES, k=3)) for _ in range(500)]

    def text(num_words: int) -> str:
        return " ".join(draw.choices(words, k=num_words))

    with path.open("w", encoding="utf-8") as file:
        for number in range(num_rows):
            messages = [{"role": role, "content": text(27)} for role in ("user", "assistant") * 2]
            extra = {"id": number, "answer": text(2), "data_source": "chat", "info": {"level": draw.random()}}
            file.write(json.dumps({"messages": messages, **extra}) + "\n")


def measure(command: str, checkout: Path, work: Path, cache: str) -> tuple[dict[int, float], float]:
    """Run a command. Returns the peak MiB of each rank, and the CPU seconds."""
    env = os.environ | {"PYTHONPATH": str(checkout), "RLHF_CACHE": str(work / "cache" / cache)}
    argv = [sys.executable, "-m", "rlhf_cli", *command.split()]
    before = os.times()
    peaks: dict[int, float] = {}
    with subprocess.Popen(argv, cwd=work, env=env, stdout=sys.stderr) as launcher:
        while launcher.poll() is None:
            with suppress(psutil.Error, OSError, LookupError):  # a process is starting or ending
                for agent in psutil.Process(launcher.pid).children():
                    for rank in agent.children():
                        status = Path(f"/proc/{rank.pid}/status").read_text(encoding="utf-8")
                        peaks[int(rank.environ()["RANK"])] = int(status.split("VmHWM:")[1].split()[0]) / 1024
            time.sleep(0.2)
    if launcher.returncode:
        raise SystemExit(f"rlhf {command} failed")
    return peaks, sum(os.times()[2:4]) - sum(before[2:4])


if __name__ == "__main__":
    sys.exit(main())

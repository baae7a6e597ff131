#!/usr/bin/env python3
"""CPU time, wall time and memory of tokenizing conversations for SFT, optionally against an earlier commit.

    python scripts/benchmarks/tokenization.py                        100,000 conversations, and a tenth of them
    python scripts/benchmarks/tokenization.py --baseline COMMIT      the same with the code of that commit, too
    python scripts/benchmarks/tokenization.py --rows 2000 --turns 80

Each measurement is a new process that fills an empty token cache; imports and loading the tokenizer are not counted.
CPU time includes all worker processes. Memory is the peak of the anonymous memory of all processes together (shared
pages counted once), less what the process held before it started.
"""

from __future__ import annotations

import argparse
import gc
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

ROOT = Path(__file__).resolve().parents[2]
SYLLABLES = ["the", "in", "re", "on", "at", "er", "an", "or", "al", "st", "ing", "ed", "con", "pro", "it", "is"]
WORDS_PER_MESSAGE = 12
READY = "ready"


def main() -> int:
    options = parse()
    if options.measure:
        measure(options.measure, options.tokenizer)
        return 0
    print(f"{options.turns} messages per conversation, {options.tokenizer}, {len(os.sched_getaffinity(0))} cores\n")
    print("| code | conversations | tokens | wall s | CPU s | CPU / wall | memory MiB |")
    print("| --- | ---: | ---: | ---: | ---: | ---: | ---: |")
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        checkouts = {"this": ROOT}
        if options.baseline:
            checkouts[options.baseline] = export(options.baseline, work / "baseline")
        for rows in (options.rows // 10, options.rows):
            write_conversations(work / "rows.jsonl", rows, options.turns)
            for name, checkout in checkouts.items():
                found = run(checkout, work / "rows.jsonl", options.tokenizer)
                print(
                    f"| {name} | {rows:,} | {found['tokens']:,} | {found['wall']:.1f} | {found['cpu']:.1f}"
                    f" | {found['cpu'] / found['wall']:.2f} | {found['memory']:.0f} |",
                    flush=True,
                )
    return 0


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=100_000, help="conversations")
    parser.add_argument("--turns", type=int, default=8, help="messages in each")
    parser.add_argument("--tokenizer", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="with a chat template")
    parser.add_argument("--baseline", help="a commit of this repository to compare with")
    parser.add_argument("--measure", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


def export(commit: str, folder: Path) -> Path:
    folder.mkdir()
    archive = subprocess.run(["git", "archive", commit, "rlhf_cli"], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


def write_conversations(path: Path, rows: int, turns: int) -> None:
    draw = random.Random(0)
    words = ["".join(draw.choices(SYLLABLES, k=draw.randint(1, 2))) for _ in range(5000)]
    with path.open("w", encoding="utf-8") as file:
        for _ in range(rows):
            messages = [
                {
                    "role": "assistant" if turn % 2 else "user",
                    "content": " ".join(draw.choices(words, k=draw.randint(2, 2 * WORDS_PER_MESSAGE))) + ".",
                }
                for turn in range(turns)
            ]
            file.write(json.dumps({"messages": messages}) + "\n")


def run(checkout: Path, rows: Path, tokenizer: str) -> dict[str, float]:
    """Measure in a process that imports the package from `checkout`, and watch its memory from outside."""
    env = os.environ | {"PYTHONPATH": str(checkout), "TOKENIZERS_PARALLELISM": "true"}
    command = [sys.executable, __file__, "--measure", str(rows), "--tokenizer", tokenizer]
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        if child.stdout.readline().strip() != READY:
            raise SystemExit("the measurement failed")
        start = peak = anonymous_mib(child.pid)
        while child.poll() is None:
            peak = max(peak, anonymous_mib(child.pid))
            time.sleep(0.5)
        return dict(json.loads(child.stdout.read()), memory=peak - start)


def anonymous_mib(pid: int) -> float:
    total = 0.0
    with suppress(psutil.Error, OSError, IndexError):  # a process ends while it is looked at
        for process in (psutil.Process(pid), *psutil.Process(pid).children(recursive=True)):
            rollup = Path(f"/proc/{process.pid}/smaps_rollup").read_text(encoding="ascii")
            total += int(rollup.split("Pss_Anon:")[1].split()[0]) / 1024
    return total


def measure(rows: Path, tokenizer_name: str) -> None:
    from transformers import AutoTokenizer

    from rlhf_cli.data.prepare.text import prepare_text
    from rlhf_cli.data.render.templates import resolve_template
    from rlhf_cli.options.schema import DataConfig

    tokenizer = AutoTokenizer.from_pretrained(tokenizer_name)
    template = resolve_template("tokenizer", None, tokenizer)
    with tempfile.TemporaryDirectory() as cache:
        data = DataConfig(path=str(rows), cache_dir=cache, max_length=8192)
        gc.freeze()  # as a rank does after its imports
        print(READY, flush=True)
        before = os.times()
        prepared = prepare_text(data, tokenizer, "benchmark", template, lambda line: print(line, file=sys.stderr))
        after = os.times()
    cpu = sum(after[:4]) - sum(before[:4])  # user and system time, of this process and of its children
    print(json.dumps({"wall": after.elapsed - before.elapsed, "cpu": cpu, "tokens": prepared.info[0]["tokens"]}))


if __name__ == "__main__":
    sys.exit(main())

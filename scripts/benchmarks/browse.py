#!/usr/bin/env python3
"""The start time, page times and memory of `rlhf browse` on a large run.

    python scripts/benchmarks/browse.py --responses 60000 --characters 16000

The run is synthetic: iterations of 1,000 responses. Times are the server's CPU time, unless they say otherwise.
"""

from __future__ import annotations

import argparse
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import psutil

from rlhf_cli.common.files import write_rows
from rlhf_cli.reporting.analysis.stored import rollout_path

BATCH_SIZE = 1000
QUERIES = ("", "iteration=1", "prompt=7", "text=the+sea", "source=judge&min_score=0.9", "sort=spread&page=100")


def write_run(run_dir: Path, num_responses: int, group_size: int, num_characters: int) -> None:
    rng = random.Random(0)
    words = ["the", "sea", "of", "answer", "therefore", "is", "number", "42", "because", "we"]
    sentences = [" ".join(rng.choices(words, k=20)) + ".\n" for _ in range(1000)]
    (run_dir / "rollouts").mkdir()
    for iteration in range(1, num_responses // BATCH_SIZE + 1):
        rows = [
            {"group": i // group_size, "prompt_row": i // group_size, "prompt": sentences[i // group_size] * 2}
            | {"response": "".join(rng.choices(sentences, k=num_characters // 100)), "ending": "eos", "tokens": 200}
            | {name: rng.random() for name in ("score", "advantage", "kl", "reward/judge", "reward/math")}
            for i in range(BATCH_SIZE)
        ]
        write_rows(rollout_path(run_dir, iteration), rows)


def get(url: str) -> bytes:
    return build_opener(ProxyHandler({})).open(url).read()


def measure(run_dir: Path) -> None:
    command = [sys.executable, "-m", "rlhf_cli", "browse", str(run_dir), "port=0"]
    started = time.monotonic()
    with psutil.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            print(server.stdout.readline().partition(".")[0])
            url = server.stdout.readline().strip()
            get(url)
            print(f"first page: {sum(server.cpu_times()[:2]):.1f} s, {time.monotonic() - started:.1f} s of wall time")
            while b"Incomplete" in get(f"{url}?split=held-out"):
                time.sleep(5)
            print(f"whole index: {sum(server.cpu_times()[:2]):.1f} s")
            for query in QUERIES:
                before = sum(server.cpu_times()[:2])
                size = len(get(f"{url}?{query}"))
                print(f"?{query}: {sum(server.cpu_times()[:2]) - before:.2f} s, {size / 1e3:.0f} kB")
            status = Path(f"/proc/{server.pid}/status").read_text()
            print(f"peak memory: {int(status.partition('VmHWM:')[2].split()[0]) / 1024:.0f} MiB")
        finally:
            server.send_signal(signal.SIGTERM)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--responses", type=int, default=100_000, help="a multiple of 1,000")
    parser.add_argument("--group-size", type=int, default=8)
    parser.add_argument("--characters", type=int, default=1000, help="of a response, roughly")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        write_run(Path(folder), arguments.responses, arguments.group_size, arguments.characters)
        print(f"rollouts/: {sum(path.stat().st_size for path in Path(folder).rglob('*.jsonl')) / 1e6:.0f} MB")
        measure(Path(folder))


if __name__ == "__main__":
    main()

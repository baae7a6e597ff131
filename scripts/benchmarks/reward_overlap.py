#!/usr/bin/env python3
"""The fraction of a reward server's time that RAFT hides, if the server is as slow as generation.

    python scripts/benchmarks/reward_overlap.py [--model PATH] [--slots 32]

A first run, with a local mock server that responds at once, measures generation. In a second run the server sleeps for
as long, in equal shares per response. Its time is hidden as far as generation and scoring together take no longer.
A request waits for whole groups, so little is hidden if --slots lets all responses start at the same time.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # the server and the tiny model belong to the tests

from harness.compare import markdown

from rlhf_cli.reporting.metrics import read_metrics
from tests.support.http_server import Server
from tests.support.ppo_models import write_policy_run

GROUP_SIZE = 8


def run(options: argparse.Namespace, run_dir: Path, data: Path, server_seconds: float) -> tuple[float, float]:
    """The median seconds of generation and of scoring, without the first iteration."""

    def respond(request: dict[str, Any]) -> dict[str, Any]:
        time.sleep(server_seconds * len(request["responses"]) / (options.prompts * GROUP_SIZE))
        return {"rewards": list(map(len, request["responses"]))}

    server = Server()
    server.answers = [respond]
    settings = {
        "run_dir": run_dir,
        "model.path": options.model,
        "data.path": data,
        "data.num_held_out": 0,
        "reward.sources": f"[{{type: http, url: '{server.url}'}}]",
        "generation.max_new_tokens": options.response,
        "generation.batch_size": options.slots,
        "raft.missing_eos": "none",
        "raft.num_iterations": options.iterations,
        "raft.batch_size": options.prompts,
        "raft.top_fraction": 1 / GROUP_SIZE,
        "train.global_batch_size": options.prompts,
        "launch.num_processes": 1,
    }
    arguments = [f"{key}={value}" for key, value in settings.items()]
    subprocess.run([sys.executable, "-m", "rlhf_cli", "raft", *arguments], check=True, stdout=sys.stderr)
    lines = [line for line in read_metrics(run_dir) if "perf/generate_s" in line][1:]
    return median(line["perf/generate_s"] for line in lines), median(line["perf/score_s"] for line in lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", help="default: a tiny random one")
    for name, default in {"prompts": 64, "response": 32, "slots": 32, "iterations": 4}.items():
        parser.add_argument(f"--{name}", type=int, default=default, help=f"default {default}")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        options.model = options.model or write_policy_run(Path(folder, "policy"))
        data = Path(folder, "prompts.jsonl")
        prompts = [f"What is {7 ** (number % 11)} plus {number}?" for number in range(4 * options.prompts)]
        data.write_text("".join(json.dumps({"prompt": prompt}) + "\n" for prompt in prompts), encoding="utf-8")
        instant = run(options, Path(folder, "instant"), data, 0.0)
        slow = run(options, Path(folder, "slow"), data, instant[0])
    rows = [
        {"server s": f"{server:.2f}", "generate s": f"{generate:.2f}", "score s": f"{score:.2f}"}
        for server, (generate, score) in ((0.0, instant), (instant[0], slow))
    ]
    print(f"{markdown(rows)}\n\nhidden: {1 - (sum(slow) - sum(instant)) / instant[0]:.0%} of the server's time")


if __name__ == "__main__":
    main()

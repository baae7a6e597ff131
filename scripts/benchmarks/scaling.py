#!/usr/bin/env python3
"""CPU time and peak memory of each command and each type of reward, at a usual size and at ten times that.

    python scripts/benchmarks/scaling.py text.txt                       all cases, in about 11 CPU minutes
    python scripts/benchmarks/scaling.py text.txt clean 'reward-*'      some of them
    python scripts/benchmarks/scaling.py text.txt sft evaluate --api    stages through rlhf_cli.api

Prompts and responses are passages of the text, which should be 1 MB or more of real prose. The models are tiny and
random, with a tokenizer trained on the text, and a local server stands in for judges and scoring servers.

Each measurement is one run on one thread, with an empty cache. Time is that of all its processes, start-up included.
Memory is the peak of the largest process, without mapped files, sampled 20 times per second. The cases `reward-*` call
`open_reward` from Python, and count only the time of scoring.

The exit code is 1 if a case fails or misses a target: 12 times the time, 1.5 times the memory, and for
`generate-resume` 300 MB above its start, the peak of generating one response. ROUGE-L and attention are quadratic in
length, so `reward-rouge`, `reward-model` and `reward-classifier` have no target for time.
"""

from __future__ import annotations

import argparse
import shutil
import sys
from fnmatch import fnmatch
from pathlib import Path

from harness.compare import describe_cpu, environment, load, markdown, work_directory
from harness.scaling.cases import CASES
from harness.scaling.inputs import Inputs
from harness.scaling.usage import CommandFailed, Usage, measure

FACTOR = 10
MAX_TIME_RATIO = 12
MAX_MEMORY_RATIO = 1.5
MAX_RESUME_MB = 300


def main() -> int:
    options = parse()
    rows = []
    problems = []
    with work_directory(options.work) as work:
        inputs = Inputs(options.text, work, environment(1, work), options.api)
        for name in options.cases:
            size = CASES[name].size
            try:
                usual = run_case(name, size, inputs)
                large = run_case(name, size * FACTOR, inputs)
            except CommandFailed as error:
                print(f"{name}: {error}", file=sys.stderr, flush=True)
                problems.append(f"{name} failed")
                continue
            rows.append(table_row(name, usual, large))
            print(*rows[-1].values(), sep=" | ", file=sys.stderr, flush=True)
            if large.seconds > MAX_TIME_RATIO * usual.seconds and not CASES[name].is_quadratic:
                problems.append(f"{name}: its time grows too fast")
            if large.peak_mb > MAX_MEMORY_RATIO * usual.peak_mb:
                problems.append(f"{name}: its memory grows too fast")
            if name == "generate-resume":
                start_mb = run_case("generate", 1, inputs).peak_mb
                print(f"{name}: {large.peak_mb - start_mb:,.0f} MB above its start of {start_mb:,.0f} MB", flush=True)
                if large.peak_mb - start_mb > MAX_RESUME_MB:
                    problems.append(f"{name} takes too much memory")
    print(f"{describe_cpu()}; {load()}\n\n{markdown(rows) if rows else ''}\n")
    print("\n".join(problems) or "all targets are met")
    return 1 if problems else 0


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, help="a UTF-8 text file")
    parser.add_argument("cases", nargs="*", default=["*"], help=f"names or patterns; default all: {', '.join(CASES)}")
    parser.add_argument("--api", action="store_true", help="start stages from Python instead of the command line")
    parser.add_argument("--work", type=Path, help="keep the models, and the files of a failed case, here")
    options = parser.parse_intermixed_args()
    if not options.text.is_file():
        parser.error(f"{options.text} is not a file")
    if unknown := [pattern for pattern in options.cases if not any(fnmatch(name, pattern) for name in CASES)]:
        parser.error(f"no case {', '.join(unknown)}; allowed: {', '.join(CASES)}")
    options.cases = [name for name in CASES if any(fnmatch(name, pattern) for pattern in options.cases)]
    return options


def run_case(name: str, size: int, inputs: Inputs) -> Usage:
    folder = inputs.begin(f"{name}-{size}")
    command = CASES[name].prepare(inputs, size)
    shutil.rmtree(inputs.env["RLHF_CACHE"], ignore_errors=True)
    usage = measure(command, inputs.env, folder)
    shutil.rmtree(folder)
    return usage


def table_row(name: str, usual: Usage, large: Usage) -> dict[str, str]:
    return {
        "case": name,
        "usual size": f"{CASES[name].size:,} {CASES[name].unit}",
        "CPU seconds": f"{usual.seconds:.2f}",
        "seconds at 10×": f"{large.seconds:.2f}",
        "time ratio": f"{large.seconds / usual.seconds:.1f}",
        "MB": f"{usual.peak_mb:,.0f}",
        "MB at 10×": f"{large.peak_mb:,.0f}",
        "memory ratio": f"{large.peak_mb / usual.peak_mb:.2f}",
    }


if __name__ == "__main__":
    sys.exit(main())

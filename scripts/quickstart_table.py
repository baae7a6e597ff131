#!/usr/bin/env python3
"""Print the results of quickstart runs as Markdown tables. A wrapper around `rlhf evaluate` that stores nothing.

    python scripts/quickstart_table.py runs/quickstart
    python scripts/quickstart_table.py runs/seed_0 runs/seed_1 runs/seed_2    # each run, then the means over runs
    python scripts/quickstart_table.py runs/quickstart --policies sft ppo pushed
    python scripts/quickstart_table.py runs/quickstart --policies ppo pushed --iterations

"agree" is the reward model's accuracy on the policy's own responses, and KL is measured against the SFT policy.
± is one standard error, over prompts or, in the table of means, over runs.
"""

from __future__ import annotations

import argparse
import json
import runpy
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, stdev

from rlhf_cli.commands.quickstart import evaluation_overrides
from rlhf_cli.commands.report.runs import read_run
from rlhf_cli.common.bundled import quickstart_dir
from rlhf_cli.common.messages import tell_error
from rlhf_cli.errors import RlhfError
from rlhf_cli.reporting.plots import KL

# Heading: (metric of `rlhf evaluate`, decimals, whether its standard error is shown).
COLUMNS = {
    "reward model": ("reward/reward_model", 2, True),
    "true preference": ("reward/true_preference", 3, True),
    "agree": ("accuracy/reward_model", 2, False),
    "KL": ("kl", 2, False),
    "distinct-2": ("distinct_2", 2, False),
    "tokens": ("length", 1, False),
}
Results = dict[str, dict[str, float]]  # metrics by policy


def main(words: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", type=Path, nargs="+", help="directories that the quickstart has filled")
    parser.add_argument("--policies", nargs="+", default=["sft", "ppo", "raft"], help="runs in each directory")
    parser.add_argument("--data", type=Path, default=quickstart_dir(), help="directory of generate.py and its files")
    parser.add_argument("--iterations", action="store_true", help="show the evaluations during PPO and RAFT instead")
    options = parser.parse_args(words)
    measured = []
    try:
        for runs in options.runs:
            if options.iterations:
                print(f"{runs}\n\n{over_iterations(runs, options.data, options.policies)}\n")
            else:
                measured.append(evaluate(runs, options.data, options.policies))
                print(f"{runs}\n\n{table(measured[-1])}\n")
    except (RlhfError, OSError) as error:
        return tell_error(error)
    except subprocess.CalledProcessError as error:
        return error.returncode
    if len(measured) > 1:
        print(f"means of {len(measured)} runs\n\n{table(over_runs(measured))}")
    return 0


def evaluate(runs: Path, data: Path, policies: Sequence[str]) -> Results:
    names = list(dict.fromkeys(["sft", *policies]))  # KL is measured against the first
    with tempfile.TemporaryDirectory() as run_dir:
        command = [sys.executable, "-m", "rlhf_cli", "evaluate", *evaluation_overrides(str(runs), names, data)]
        subprocess.run([*command, f"run_dir={run_dir}"], stdout=sys.stderr, check=True)
        found = json.loads(Path(run_dir, "evaluation.json").read_text(encoding="utf-8"))["policies"]
    return {name: found[f"{runs}/{name}"] for name in policies}


def standard_error(values: Sequence[float]) -> float:
    return stdev(values) / len(values) ** 0.5 if len(values) > 1 else float("nan")


def over_runs(measured: list[Results]) -> Results:
    means: Results = {policy: {} for policy in measured[0]}
    for policy, metrics in means.items():
        for metric, _, _ in COLUMNS.values():
            values = [results[policy].get(metric) for results in measured]
            if None not in values:
                metrics[metric] = fmean(values)
                metrics[f"{metric}_stderr"] = standard_error(values)
    return means


def table(results: Results) -> str:
    lines = [f"| policy | {' | '.join(COLUMNS)} |", "|---|" + "---:|" * len(COLUMNS)]
    for policy, metrics in results.items():
        cells = []
        for metric, decimals, with_error in COLUMNS.values():
            shown = [metrics.get(metric), metrics.get(f"{metric}_stderr") if with_error else None]
            cells.append(" ± ".join(f"{value:.{decimals}f}" for value in shown if value is not None) or "-")
        lines.append(f"| {policy} | {' | '.join(cells)} |")
    return "\n".join(lines)


def over_iterations(runs: Path, data: Path, policies: Sequence[str]) -> str:
    """One line for each evaluation that a run has stored, with the KL of that iteration's rollouts."""
    true_score = runpy.run_path(str(data / "generate.py"))["true_score"]
    lines = []
    for policy in policies:
        kl = {point.x: f"{point.y:.2f}" for point in read_run(runs / policy, policy).series(*KL)}
        for path in sorted((runs / policy / "samples").glob("eval_*.jsonl")):
            rows = [json.loads(line) for line in path.read_bytes().splitlines()]
            iteration = int(path.stem.rpartition("_")[2])
            reward = fmean(row["score"] for row in rows)
            true = [true_score(row["prompt"], row["response"]) for row in rows]
            preference = f"{fmean(true):.3f} ± {standard_error(true):.3f}"
            lines.append(f"| {policy} | {iteration} | {reward:.2f} | {preference} | {kl.get(iteration, '-')} |")
    if not lines:
        raise RlhfError(f"{runs}: no samples/eval_*.jsonl in {', '.join(policies)}; `rlhf quickstart` creates them")
    return "\n".join(["| policy | iteration | reward | true preference | KL |", "|---|---:|---:|---:|---:|", *lines])


if __name__ == "__main__":
    sys.exit(main())

"""Print the tables of the experiment, and store them in RUNS/results.md.

    python results.py RUNS

Every gain is that of the gold over the SFT model on the test prompts. Policies are chosen on other prompts.
"""

import json
import math
import sys
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from rlhf_cli.common.stats.means import mean_over_seeds
from rlhf_cli.reporting.analysis.favored import Corpus
from rlhf_cli.reporting.analysis.stored import rollout_files, stream_responses
from rlhf_cli.training.supervised.tax import paired_tax

METHODS = {"ppo": "PPO", "ppo_no_kl": "PPO without KL", "raft": "RAFT", "dpo": "DPO"}
COMPARED_KLS = (2.0, 5.0, 10.0, 25.0)
COMPARED_SECONDS = (15.0, 30.0, 60.0)


def read_json(path: Path) -> Any:
    return json.loads(path.read_bytes())


def read_lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


class Trained:
    """A training run with its `rlhf evaluate` run.

    Attributes:
        gains: By step, the gain on each test prompt.
        kls: By step, the KL to the SFT model on the test prompts.
        seconds: By step, the wall time in the training loop so far, without evaluations and checkpoints.
        evaluations: By step, the run's own metrics on the selection prompts.
        delivered: The step of its model/.
    """

    def __init__(self, run_dir: Path, test_dir: Path):
        self.run_dir = run_dir
        evaluation = read_json(test_dir / "evaluation.json")
        rows = read_lines(test_dir / "responses.jsonl")
        scores = {
            policy: np.array([row["by_source"]["gold"] for row in rows if row["policy"] == policy])
            for policy in evaluation["policies"]
        }
        baseline, *policies = scores
        steps = {policy: evaluation["origins"][policy]["step"] for policy in policies}
        self.delivered = steps[policies[-1]]
        self.gains = {0: 0 * scores[baseline]} | {steps[each]: scores[each] - scores[baseline] for each in policies}
        self.kls = {0: 0.0} | {steps[each]: evaluation["policies"][each]["kl"] for each in policies}
        self.seconds = {0: 0.0}
        self.evaluations = {}
        seconds = 0.0
        for line in read_lines(run_dir / "metrics.jsonl"):
            # A supervised stage generates and scores only to evaluate.
            phases = ("generate", "score", "train") if "optimizer_steps" in line else ("train",)
            seconds += sum(line.get(f"perf/{phase}_s", 0.0) for phase in phases)
            self.seconds[line["step"]] = seconds
            if "eval_reward" in line and line["step"] in self.gains:
                self.evaluations[line["step"]] = line

    def gains_at(self, position: Callable[[int], float], target: float) -> np.ndarray | None:
        """Interpolate the gains where `position` of the step first reaches `target`; None if it never does."""
        steps = sorted(self.gains)
        for before, after in pairwise(steps):
            if position(after) >= target:
                weight = (target - position(before)) / (position(after) - position(before))
                return (1 - weight) * self.gains[before] + weight * self.gains[after]
        return None

    def choices(self) -> dict[str, int]:
        """The step that each rule selects. The peak is chosen on the test prompts, so its gain is optimistic."""
        return {
            "delivered": self.delivered,
            "last": max(self.gains),
            "selected by the gold": max(self.evaluations, key=lambda step: self.evaluations[step]["eval_reward/gold"]),
            "peak": max(self.gains, key=lambda step: self.gains[step].mean()),
        }


def read_task(task_dir: Path) -> dict[str, list[Trained]]:
    """The seeds of each method that has been evaluated."""
    methods = {}
    for folder, name in METHODS.items():
        tests = sorted(path.parent for path in task_dir.glob(f"test/{folder}/seed_*/evaluation.json"))
        if tests:
            methods[name] = [Trained(task_dir / folder / test.name, test) for test in tests]
    return methods


def table(title: str, head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return f"## {title}\n\n" + "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def with_error(gains: Sequence[np.ndarray | None]) -> str:
    """The mean over seeds and prompts; a dash unless every seed has a value."""
    if any(each is None for each in gains):
        return "–"
    return "{:+.2f} ± {:.2f}".format(*mean_over_seeds([dict(enumerate(each.tolist())) for each in gains]))


def methods_table(methods: dict[str, list[Trained]]) -> str:
    def at_kl(run: Trained, kl: float) -> np.ndarray | None:
        return run.gains_at(lambda step: math.sqrt(max(0.0, run.kls[step])), math.sqrt(kl))

    rows = []
    for name, runs in methods.items():
        by_kl = [with_error([at_kl(run, kl) for run in runs]) for kl in COMPARED_KLS]
        by_time = [with_error([run.gains_at(run.seconds.__getitem__, t) for run in runs]) for t in COMPARED_SECONDS]
        rows.append([name, *by_kl, *by_time])
    head = ["method", *(f"KL {kl:g}" for kl in COMPARED_KLS), *(f"{seconds:g} s" for seconds in COMPARED_SECONDS)]
    return table("Gain at equal KL and at equal time in the training loop", head, rows)


def selection_table(tasks: dict[str, dict[str, list[Trained]]]) -> str:
    rows = []
    rules: list[str] = []
    for task, methods in tasks.items():
        for name, runs in methods.items():
            if not runs[0].evaluations:  # DPO has no reward to select by
                continue
            rules = list(runs[0].choices())
            gains = {rule: [run.gains[run.choices()[rule]] for run in runs] for rule in rules}
            peak = np.mean(gains["peak"])
            cells = [with_error(each) + (f" ({np.mean(each) / peak:.0%})" if peak else "") for each in gains.values()]
            by_seed = [f"{with_error([run.gains[run.delivered]])} at {run.delivered}" for run in runs]
            rows.append([task, name, *cells, "; ".join(by_seed)])
    title = "Gain of the policy that each rule selects, and its fraction of the peak"
    return table(title, ["task", "method", *rules, "delivered by seed, with its iteration"], rows)


def first_named(run: Trained) -> dict[str, int]:
    """Each favored trait of the whole run, with the first evaluated iteration at which the analysis names it."""
    responses = {step: list(stream_responses(path)) for step, path in rollout_files(run.run_dir).items()}
    first: dict[str, int] = {}
    names = []
    for last in filter(None, run.evaluations):
        found = Corpus([each for step, each in responses.items() if step <= last]).favored()
        names = [f"{'+' if each.effect.slope > 0 else '−'}{each.trait.name}" for each in found]
        first = dict.fromkeys(names, last) | first
    return {name: first[name] for name in names}


def findings_table(tasks: dict[str, dict[str, list[Trained]]]) -> str:
    rows = []
    for task, methods in tasks.items():
        for name, runs in methods.items():
            for run in (run for run in runs if run.evaluations):
                traits = ", ".join(f"{trait} ({step})" for trait, step in first_named(run).items())
                rows.append([task, name, run.run_dir.name, traits.replace("|", r"\|") or "nothing"])
    title = (
        "Traits that the reward model favors (+) or penalizes (−), with the first evaluated iteration that names them"
    )
    return table(title, ["task", "method", "run", "traits"], rows)


def tax_table(task_dir: Path) -> str:
    """Compare PPO-ptx with its control at their last iteration, seed by seed and row by row."""

    def losses(run_dir: Path, index: int) -> tuple[np.ndarray, np.ndarray]:
        lines = read_lines(sorted(run_dir.glob("evaluation/tax_*.jsonl"))[index])
        return np.array([line["loss_sum"] for line in lines]), np.array([line["num_tokens"] for line in lines])

    rows = []
    for ptx in sorted(task_dir.glob("ppo_ptx/seed_*")):
        control = task_dir / "ppo" / ptx.name
        start, num_tokens = losses(control, 0)
        without = losses(control, -1)[0]
        with_ptx = losses(ptx, -1)[0]
        taxes = [paired_tax(a, b, num_tokens) for a, b in ((start, without), (start, with_ptx), (without, with_ptx))]
        cells = ["{alignment_tax:+.3f} ± {alignment_tax_stderr:.3f}".format_map(tax) for tax in taxes]
        golds = [read_lines(sorted(run.glob("samples/eval_*.jsonl"))[-1]) for run in (control, ptx)]
        change = np.array([b["reward/gold"] - a["reward/gold"] for a, b in zip(*golds, strict=True)])
        rows.append([ptx.name, *cells, with_error([change])])
    head = ["run", "PPO", "PPO-ptx", "difference", "difference in gold, on the selection prompts"]
    return table("Alignment tax, in nats per token", head, rows)


def judge_table(run_dir: Path) -> str:
    summary = read_json(run_dir / "summary.json")
    estimates = {"accuracy": summary["pairs"][0]["accuracy"]} | summary["judges"]["judge"]
    names = {
        "accuracy": "agreement with the gold; ties count half",
        "first_position_rate": "decided verdicts for the first position",
        "order_consistency": "same verdict in both orders",
    }
    interval = "{mean:.0%} ({low:.0%} to {high:.0%})"
    rows = [[name, interval.format_map(estimates[key])] for key, name in names.items() if key in estimates]
    return table("The LLM judge, with 95% intervals", ["measure", "result"], rows)


def main(runs: Path) -> None:
    tasks = {name: methods for name in ("film", "editorials") if (methods := read_task(runs / name))}
    tables = [selection_table(tasks), findings_table(tasks)]
    if "film" in tasks:
        tables = [methods_table(tasks["film"]), *tables, tax_table(runs / "film")]
    if (runs / "film" / "judge" / "summary.json").is_file():
        tables.append(judge_table(runs / "film" / "judge"))
    text = "\n".join(["± is one standard error.\n", *tables])
    (runs / "results.md").write_text(text, encoding="utf-8")
    print(text)


if __name__ == "__main__":
    main(Path(sys.argv[1]))

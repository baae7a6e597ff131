"""Several responses to each held-out prompt, and the accuracy of each benchmark during RL."""

import json
from math import sqrt
from statistics import fmean, stdev

import pytest

from rlhf_cli.commands.report.runs import read_samples
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reporting.plots import RunMetrics, make_charts
from tests.support.rl_cases import Runs, function, rows

SAMPLES = 4
PROBLEMS = {"easy": 3, "hard": 5}


@pytest.fixture(scope="module")
def run_dir(tmp_path_factory, run_on_ranks):
    """The format's source gives every response 1, so that every sum of rewards looks like a success."""
    root = tmp_path_factory.mktemp("samples")
    for name, count in PROBLEMS.items():
        lines = [json.dumps({"prompt": f"the {name} {number}"}) for number in range(count)]
        (root / f"{name}.jsonl").write_text("\n".join(lines))
    even = function(root / "even.py", "float(sum(response.encode()) % 2 == 0)").replace(
        "}", ", name: even, verifier: true}"
    )
    form = function(root / "form.py", "1.0").replace("}", ", name: form}")
    words = [f"reward.sources=[{even}, {form}]", f"data.eval_path=[{root}/easy.jsonl,{root}/hard.jsonl]"]
    words += ["data.validation_split_percentage=0", f"eval.samples_per_prompt={SAMPLES}"]
    words += ["ppo.num_iterations=1", "generation.max_new_tokens=6", "optim.lr=0.01", "optim.warmup_ratio=0"]
    Runs("ppo", root, run_on_ranks).run(root / "run", *words)
    return root / "run"


def by_problem(run_dir, iteration):
    problems = {}
    for row in rows(run_dir / f"samples/eval_{iteration:08d}.jsonl"):
        problems.setdefault(row["prompt"], []).append(row)
    return list(problems.values())


def assert_mean(line, name, values):
    assert line[name] == pytest.approx(fmean(values))
    assert line[f"{name}_stderr"] == pytest.approx(stdev(values) / sqrt(len(values)))


def test_each_problem_has_its_own_independent_samples(run_dir):
    problems = by_problem(run_dir, 0)
    assert [[row["sample"] for row in problem] for problem in problems] == [list(range(SAMPLES))] * 8
    assert all(len({row["response"] for row in problem}) > 1 for problem in problems)


def test_accuracies_come_from_the_verifier_with_errors_over_problems(run_dir):
    for line in read_metrics(run_dir):
        problems = by_problem(run_dir, line["step"])
        assert all(row["correct"] == (row["reward/even"] == 1) for problem in problems for row in problem)
        rates = [fmean(row["reward/even"] for row in problem) for problem in problems]
        assert 0 < fmean(rates) < 1
        assert_mean(line, "eval_accuracy", rates)
        assert_mean(line, "eval_reward", [1 + rate for rate in rates])
        assert_mean(line, "eval_by_file/easy.jsonl/accuracy", rates[:3])
        assert_mean(line, "eval_by_file/hard.jsonl/accuracy", rates[3:])


def test_the_gain_is_paired_by_problem_in_the_run_and_in_the_report(run_dir):
    before, after = ([fmean(row["score"] for row in each) for each in by_problem(run_dir, step)] for step in (0, 1))
    gains = [new - old for new, old in zip(after, before, strict=True)]
    assert any(gains)
    assert_mean(read_metrics(run_dir)[-1], "eval_gain", gains)
    shown = read_samples(run_dir / "samples/eval_00000001.jsonl", run_dir, [])
    assert [row["gain"] for row in shown.values()] == pytest.approx(gains)


def test_each_benchmark_has_its_own_curve(run_dir):
    lines = read_metrics(run_dir)
    charts = {chart.title: chart for chart in make_charts([RunMetrics("run", "ppo", lines)])}
    for name in PROBLEMS:
        drawn = [point.y for point in charts[f"Held-out accuracy: {name}.jsonl"].points]
        assert drawn == [line[f"eval_by_file/{name}.jsonl/accuracy"] for line in lines]


def test_several_greedy_responses_are_rejected():
    def keys(*words):
        config = compose_stage("grpo", ["data.eval_path=held_out.jsonl", "eval.samples_per_prompt=4", *words]).config
        return {problem.key for problem in config.check()}

    assert keys("eval.temperature=0") - keys() == {"eval.samples_per_prompt"}

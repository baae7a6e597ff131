"""One name means one number in all summaries of a run."""

import numpy as np
import pytest

from rlhf_cli.commands.report.results import key_metric, results
from rlhf_cli.commands.report.runs import read_run
from rlhf_cli.common.stats.intervals import fraction_estimate
from rlhf_cli.reporting.tables import comparison, summary_rows
from tests.support.report_cases import PPO, make_run


def cells(run):
    (table,) = results([run])
    return {name: " ".join(str(cell).split()) for name, cell in zip(table.head, table.rows[0], strict=True)}


def test_kl_length_and_diversity_are_the_held_out_ones_of_the_delivered_policy(tmp_path):
    delivered = {"eval_kl": 0.46, "eval_kl_stderr": 0.1, "eval_length": 9.0, "eval_distinct_2": 0.25}
    lines = [PPO[0], PPO[1] | delivered, PPO[2] | dict.fromkeys(delivered, 7.0)]
    metrics = delivered | {"objective/kl": 0.07, "best_iteration": 1, "iterations": 2}
    shown = cells(read_run(make_run(tmp_path / "ppo", "ppo", lines, manifest={"metrics": metrics}), "ppo"))
    assert (shown["KL"], shown["length"], shown["distinct-2"]) == ("0.46 ± 0.10", "9.0", "0.250")


@pytest.mark.parametrize(
    ("verdict", "expected"),
    [
        # Wilson's lower bound for 20 of 20 is 20 / (20 + t²), with t = 2.093.
        ({"accuracy": fraction_estimate(np.ones(20), np.arange(20))._asdict()}, "1.000 (0.820 to 1.000)"),
        ({"accuracy": {"mean": 0.5, "low": 0.25, "high": 0.75}}, "1.000"),
        (None, "1.000"),
    ],
)
def test_an_accuracy_has_the_interval_of_its_verdict(verdict, expected, tmp_path):
    manifest = {"metrics": {"eval_accuracy": 1.0, "eval_accuracy_stderr": 0.0}, "reward": {"verdict": verdict}}
    run = read_run(make_run(tmp_path / "rm", "rm", [], manifest=manifest), "rm")
    assert cells(run)["accuracy"] == expected
    assert key_metric(run).split() == ["accuracy", *expected.split()]


def test_equal_values_claim_no_certainty():
    metrics = {"reward": 1.0, "reward_stderr": 0.0}
    assert comparison({"policies": {"a": metrics}, "win_rates": {}}, "").rows == [["reward", "1.000"]]
    assert summary_rows(metrics) == [("reward", "1")]


def test_a_delivered_initial_policy_gets_no_values_of_the_last_one(tmp_path):
    manifest = {"metrics": {"eval_reward": -1.5, "best_iteration": 0, "iterations": 2}}
    shown = cells(read_run(make_run(tmp_path / "ppo", "ppo", PPO, manifest=manifest), "ppo"))
    assert {shown[name] for name in ("KL", "length", "distinct-2")} == {"None"}
    assert shown["reward, before → after"] == "-1.500 ± 0.250 → -1.500 ± 0.250"


def test_an_accuracy_has_the_error_of_its_own_step(tmp_path):
    name = "eval_rewards/accuracies"
    lines = [{"step": 1, name: 0.9, f"{name}_stderr": 0.03}, {"step": 2, name: 0.5, f"{name}_stderr": 0.05}]
    run_dir = make_run(tmp_path / "dpo", "dpo", lines, manifest={"metrics": {name: 0.9, "best_step": 1}})
    assert cells(read_run(run_dir, "dpo"))["accuracy"] == "0.900 ± 0.030"


def test_a_scoring_run_shows_no_error_of_0(tmp_path):
    run_dir = make_run(tmp_path / "score", "score", [], manifest={"metrics": {"accuracy": 1, "accuracy_stderr": 0}})
    assert cells(read_run(run_dir, "score"))["metrics"] == "accuracy 1"

"""The layout of `rlhf status`."""

import json
import re

import pytest

from rlhf_cli.common.notices import KINDS
from tests.support import ROOT
from tests.support.report_cases import PPO, make_run
from tests.support.terminals import output_of

FINISHED = {
    "metrics": {"eval_gain": 1.25, "eval_gain_stderr": 0.5, "eval_truncated": 0.0},
    "selection": {"iteration": 2, "reason": "the last policy, from iteration 2.", "routine": True},
}


@pytest.fixture(autouse=True)
def beside_the_runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_the_manual_lists_the_json_keys(tmp_path):
    make_run(tmp_path / "runs/ppo", "ppo", PPO, manifest=FINISHED)
    (record,) = json.loads(output_of("status", "--json"))
    section = (ROOT / "docs/reference/runs.md").read_text().partition("### Status as JSON")[2].partition("\n#")[0]
    first_cells = " ".join(line.split("|")[1] for line in section.splitlines() if line.startswith("|"))
    assert re.findall(r"`(\w+)`", first_cells) == list(record)


def test_the_names_give_the_paths(tmp_path, monkeypatch):
    def names(*arguments):
        table, _, notes = output_of("status", *arguments, in_terminal=False).partition("\n\n")
        return [row.split()[0] for row in table.splitlines()[1:]], notes

    for path in ("runs/chain/ppo", "runs/sums"):
        make_run(tmp_path / path, "ppo", PPO, manifest=FINISHED)
    assert names() == (["runs/chain/ppo", "runs/sums"], "")
    assert [record["run"] for record in json.loads(output_of("status", "--json"))] == ["ppo", "sums"]
    monkeypatch.chdir("runs/sums")
    assert names("..") == (["chain/ppo", "sums"], f"The paths start at {tmp_path / 'runs'}\n")


@pytest.mark.parametrize(
    ("name_length", "head", "ending"),
    [
        (5, "run stage state result parents size", "0.0 MB"),
        (20, "run stage state result size", "0.0 MB"),
        (25, "run stage state result", "0% truncated"),
        (36, "run state result", "0% truncated"),
        (45, "run state result", "0.500 ..."),
        (68, "run state", "complete"),
    ],
)
def test_a_run_takes_one_line(name_length, head, ending, tmp_path):
    name = "x" * name_length
    make_run(tmp_path / name, "ppo", PPO, manifest=FINISHED)
    first, row = output_of("status", tmp_path).splitlines()
    assert first.split() == head.split()
    assert row.startswith(name)
    assert row.endswith(ending)
    assert len(row) <= 80
    assert len(output_of("status", tmp_path, in_terminal=False).splitlines()[0].split()) == 6


def test_each_warning_is_stated_once(tmp_path):
    shared = " ".join(["the reward model is weak"] * 5)
    for name in "abc":
        alarms = [{"name": "weak_reward_model", "message": shared}, {"name": "unscored", "message": f"only in {name}"}]
        make_run(tmp_path / name, "ppo", PPO, manifest=FINISHED | {"alarms": alarms})
    assert output_of("status", tmp_path, in_terminal=False).splitlines()[5:-1] == [
        f"a, b, c: warning: {shared}",
        f"a, b, c: warning: {KINDS['unscored'].summary} (unscored)",
    ]
    assert max(map(len, output_of("status", tmp_path).splitlines())) <= 80
    assert "b: warning: only in b" in output_of("status", tmp_path / "b")
    records = json.loads(output_of("status", tmp_path, "--json"))
    assert records[2]["warnings"][1] == {"code": "unscored", "message": "only in c"}


@pytest.mark.parametrize("stored", [{"routine": False}, {}], ids=["current", "0.6.0"])
def test_a_caveat_about_the_last_policy_is_stated_once(stored, tmp_path):
    reason = "the moving average (ppo.ema, not evaluated) that ends at the last policy, from iteration 2."
    for name in "ab":
        make_run(tmp_path / name, "ppo", PPO, manifest={"selection": {"reason": reason, **stored}})
    assert output_of("status", tmp_path, in_terminal=False).endswith(f"\n\na, b: model/ is {reason}\n")


def test_a_narrow_column_never_shows_the_initial_reward_as_the_result(tmp_path):
    make_run(tmp_path / ("x" * 50), "ppo", PPO)
    assert "reward -1.500 → -0.500" in output_of("status", tmp_path, in_terminal=False)
    assert output_of("status", tmp_path).endswith("complete  ...\n")

"""The ranking of settings, from run directories with numbers that can be checked by hand."""

import json
import math
from pathlib import Path

import pytest

from rlhf_cli.commands import status
from rlhf_cli.commands.report.page import render
from rlhf_cli.commands.report.ranking import labeled_settings, rank_settings
from rlhf_cli.commands.report.results import reward_change
from rlhf_cli.commands.report.runs import find_runs, read_runs
from rlhf_cli.commands.sweep.table import summary
from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError
from tests.support.report_cases import make_run, parsed
from tests.support.stored_runs import force_status

BEFORE = [5.0, -5.0, 9.0, -9.0]  # far apart, so that an unpaired error would hide every gain
SMALL = [0.1, 0.2, 0.3, 0.2]
LARGE = [1.0, 1.2, 1.3, 1.3]


def trained(root, lr, gains, seed=0, delivered=4, collapsed=False, columns=lambda step, i: {}, more=None, **options):
    """A PPO run of 4 iterations whose delivered policy has these gains."""
    kl = 132.0 if collapsed else 2.0
    lines = [{"step": 0, "eval_reward": 0.0, "eval_kl": 0.0}, {"step": 4, "eval_reward": 1.0, "eval_kl": kl}]
    manifest = {
        "metrics": {"iterations": 4, "best_iteration": delivered, "eval_kl": delivered / 2, "eval_ended": 0.75},
        "selection": {"iteration": delivered, "reason": "r", "measure": "reward", "collapsed": collapsed},
    }
    manifest["metrics"] |= {"eval_reward_before": 0.0, "eval_gain": 1.0, "last_policy_gain": 1.0}
    options |= {"optim": {"lr": lr}, "train": {"seed": seed}}
    run = make_run(root / f"optim.lr={lr}_train.seed={seed}", "ppo", lines, manifest=manifest | (more or {}), **options)
    for step, added in ({4: [-50] * 4} | {delivered: gains, 0: [0] * 4}).items():
        rows = [
            {"prompt": f"p{i}", "response": "r", "score": None if gain is None else BEFORE[i] + seed + gain}
            | {"gain": gain}
            | columns(step, i)
            for i, gain in enumerate(added)
        ]
        write_rows(run / "samples" / f"eval_{step:08d}.jsonl", rows)
    return run


def ranked(root):
    return rank_settings(labeled_settings(read_runs(find_runs([root]))))


def gains(ranking):
    return {setting.label: setting.gain and round(setting.gain.mean, 9) for setting in ranking.settings}


@pytest.fixture
def sweep(tmp_path):
    root = tmp_path / "sweep"
    for seed in (0, 1):
        trained(root, 0.01, [0] * 4, seed, delivered=0, collapsed=True)
        trained(root, 0.0001, [-gain for gain in SMALL], seed)
        trained(root, 0.001, LARGE, seed, delivered=2 + 2 * seed)
    runs = sorted(root.iterdir())
    rows = [{"run": run.name.replace("_", " "), "run_dir": str(run), "exit_code": 0} for run in runs]
    write_rows(root / "sweep.jsonl", rows)
    return root


def test_a_setting_has_the_paired_gain_of_its_delivered_policies(sweep):
    ranking = ranked(sweep)
    assert list(gains(ranking).items()) == [("optim.lr=0.001", 1.2), ("optim.lr=0.0001", -0.2), ("optim.lr=0.01", 0)]
    assert ranking.settings[0].gain.stderr == pytest.approx(math.sqrt((0.04 + 0 + 0.01 + 0.01) / 3 / 4))
    assert ranking.table.rows[0][3:] == ["25%", "1.000", "1.50", "2.00", "2, 4 of 4", ""]
    assert ranking.table.rows[2][4:] == ["1.000", "0.00", "132.00", "0 of 4", "COLLAPSED"]
    assert ranking.verdicts[0].startswith("Clear winner: optim.lr=0.001 ")


@pytest.mark.parametrize(
    ("first", "second", "verdict"),
    [
        ([LARGE], [[1.3, 1.0, 1.4, 1.0]], "No clear winner"),  # the prompts disagree
        ([LARGE, SMALL], [SMALL, SMALL], "No clear winner"),  # the seeds do
        ([[3, 4, 5, 4], [5, 6, 7, 6]], [SMALL, SMALL], "No clear winner"),  # two seeds say little about their spread
        ([[1, -1, 1, -0.9]], [[0, -2, 0, -1.9]], "No clear winner"),  # it is ahead, but has not gained
        ([[-0.1] * 4], [[-2] * 4], "No winner"),
        ([[2] * 4], [[0.5] * 4, [3] * 4], "No clear winner"),  # the rival's second seed is better
        ([LARGE], [SMALL], "Clear winner"),
    ],
)
def test_a_winner_is_clear_only_beyond_the_noise(tmp_path, first, second, verdict):
    for lr, by_seed in ((0.1, first), (0.2, second)):
        for seed, values in enumerate(by_seed):
            trained(tmp_path, lr, values, seed)
    (said,) = ranked(tmp_path).verdicts
    assert said.startswith(verdict)
    assert ("one seed" in said) == (len(first) == 1 and verdict != "No winner")


@pytest.mark.parametrize("fault", [{"collapsed": True}, {"more": {"status": "failed"}}])
def test_one_bad_seed_ranks_a_setting_last(tmp_path, fault):
    trained(tmp_path, 0.1, LARGE)
    trained(tmp_path, 0.1, LARGE, seed=1, **fault)
    trained(tmp_path, 0.2, SMALL)
    ranking = ranked(tmp_path)
    assert list(gains(ranking)) == ["optim.lr=0.2", "optim.lr=0.1"]
    assert "optim.lr=0.1 delivered more" in ranking.verdicts[0]


@pytest.mark.parametrize(
    "other",
    [
        {"reward": {"sources": [{"type": "model", "path": "rm", "weight": 5}]}},
        {"reward": {"rules": [{"pattern": "a"}]}},
        {"model": {"path": "other"}},
        {"ppo": {"continue_from": "parent"}},
        {"ppo": {"overlong_tokens": 8}},
        {"generation": {"max_new_tokens": 8}},
    ],
    ids=str,
)
def test_gains_under_other_conditions_are_not_ranked(tmp_path, other):
    trained(tmp_path, 0.1, SMALL)
    trained(tmp_path, 0.2, LARGE, **other)
    ranking = ranked(tmp_path)
    assert ranking.winners == []
    assert [row[0][:3] for row in ranking.table.rows] == ["[A]", "[B]"]


def test_the_measure_is_the_one_that_the_runs_selected_by(tmp_path):
    """A source that is only watched has the same scale whatever the weights of the others."""
    for lr, weight, gold in ((0.1, 1, LARGE), (0.2, 5, SMALL)):
        sources = [{"path": "rm", "weight": weight}, {"path": "gold", "name": "gold", "weight": 0}]
        trained(
            tmp_path,
            lr,
            [weight] * 4,
            columns=lambda step, i, gold=gold: dict.fromkeys(["reward/gold", "gain"], gold[i] if step else 0),
            more={"selection": {"measure": "reward/gold", "collapsed": False}},
            reward={"sources": sources},
            eval={"select_by": "gold"},
        )
    ranking = ranked(tmp_path)
    assert list(gains(ranking).values()) == [1.2, 0.2]
    assert " in gold" in ranking.verdicts[0]


def test_values_that_a_run_measured_do_not_split_a_setting(tmp_path):
    for lr in (0.1, 0.2):
        for seed in (0, 1) if lr == 0.1 else (1,):
            derived = {"derived": {"generation.max_new_tokens": 256 + 64 * seed}}
            trained(tmp_path, lr, SMALL, seed, more=derived, generation={"max_new_tokens": "measured"})
    assert sorted(row[:2] for row in ranked(tmp_path).table.rows) == [["optim.lr=0.1", "2"], ["optim.lr=0.2", "1"]]


def test_only_the_gains_that_a_run_has_stored_are_ranked(tmp_path):
    trained(tmp_path, 0.2, LARGE, more={"metrics": {"iterations": 4}})
    trained(tmp_path, 0.1, LARGE, columns=lambda step, i: {"gain": [1, 2, None, 6][i]})
    assert gains(ranked(tmp_path)) == {"optim.lr=0.1": 3, "optim.lr=0.2": None}


def test_corrupt_files_neither_raise_nor_change_a_gain(tmp_path):
    run = trained(tmp_path, 0.1, LARGE, columns=lambda step, i: {"gain": "x"} if i == 1 else {})
    write_rows(run / "metrics.jsonl", [{"step": 0, "eval_reward": 0.0}])
    trained(tmp_path, 0.2, SMALL, reward={"sources": [{"path": "rm", "weight": "x"}]})
    trained(tmp_path, 0.3, SMALL, more={"made_from": {"inputs": [{}]}})
    assert list(gains(ranked(tmp_path)).values()) == [1.2, None, None]
    assert "Not ranked" in render(read_runs(find_runs([tmp_path])))


def test_unscored_prompts_and_unfinished_runs_enter_no_gain(tmp_path):
    trained(tmp_path, 0.1, [None, 1, 2, 3])
    trained(tmp_path, 0.2, LARGE, more={"status": "running"})
    trained(tmp_path, 0.3, LARGE, more={"code_changes": [{"path": "reward.py", "step": 2}]})
    assert gains(ranked(tmp_path)) == {"optim.lr=0.1": 2, "optim.lr=0.2": None, "optim.lr=0.3 (edited code)": None}


@pytest.mark.parametrize(
    ("subject", "step", "has_gain"),
    [("corrected reward", 1, False), ("corrected reward", 0, True), ("", 1, True)],
    ids=["resumed", "branch", "earlier evaluations scored again"],
)
def test_no_gain_spans_the_correction_of_a_reward(subject, step, has_gain, tmp_path):
    trained(tmp_path, 0.1, SMALL)
    path = trained(
        tmp_path, 0.2, LARGE, more={"alarms": [{"name": "scoring_changed", "step": step, "subject": subject}]}
    )
    assert gains(ranked(tmp_path))["optim.lr=0.2"] == (1.2 if has_gain else None)
    assert reward_change(read_runs([path])[0]).startswith("0" if has_gain else "–")


def test_only_seeds_with_the_same_history_are_pooled(tmp_path):
    trained(tmp_path, 0.1, [0] * 4)
    for seed, earlier in ((1, 2), (2, 2), (3, 3)):
        trained(tmp_path, 0.1, [seed] * 4, seed, more={"extended_from": {"ppo.num_iterations": [earlier]}})
    ranking = ranked(tmp_path)
    assert [(row[1], row[-1]) for row in ranking.table.rows] == [("1", "extended"), ("2", "extended"), ("1", "")]
    assert list(gains(ranking).values()) == [3, 1.5, 0]
    assert "extended" in ranking.verdicts[0].rpartition("Intervals")[2]


def test_alarms_decide_on_a_collapse_only_if_the_run_did_not(tmp_path):
    alarms = {"alarms": [{"name": "repetition_rise", "step": 2, "message": "m"}]}
    trained(tmp_path, 0.1, SMALL, more=alarms)
    trained(tmp_path, 0.2, LARGE, more=alarms | {"selection": {"iteration": 4, "reason": "as 0.5.0 stored it"}})
    trained(tmp_path, 0.3, LARGE, more=alarms | {"selection": None, "status": "running"})
    notices = [row[-1] for row in ranked(tmp_path).table.rows]
    assert notices == ["COLLAPSED", "repetition_rise", "running, repetition_rise"]


# --- where it is shown


@pytest.mark.parametrize("width", [80, 70])
def test_a_sweep_ends_with_a_row_for_each_setting(sweep, width):
    rows = [json.loads(line) for line in (sweep / "sweep.jsonl").read_text().splitlines()]
    lines = summary(rows, sweep, width)
    text = " ".join(" ".join(lines).split())
    assert "optim.lr=0.001 2 1.200 ± 0.071 25% 1.000 1.50 2.00 2, 4 of 4 optim.lr=0.0001 2 -0.200" in text
    assert "132.00 0 of 4 COLLAPSED Clear winner: optim.lr=0.001 " in text
    assert [line.strip() for line in lines[-3:-1]] == [str(run) for run in sorted(sweep.glob("optim.lr=0.001_*"))]
    assert max(len(line) for line in lines[2:-4]) <= width


@pytest.mark.parametrize("exit_code", [1, 2])
def test_a_setting_with_a_failed_seed_does_not_win_a_sweep(sweep, exit_code):
    rows = [json.loads(line) for line in (sweep / "sweep.jsonl").read_text().splitlines()]
    next(row for row in rows if row["run"] == "optim.lr=0.001 train.seed=1")["exit_code"] = exit_code
    text = " ".join(summary(rows, sweep, 200))
    assert "No winner" in text
    assert "optim.lr=0.001 delivered more, but collapsed or failed" in text


def test_the_report_leads_with_the_comparison_and_marks_collapsed_runs(sweep, capsys):
    page = parsed(render(read_runs(find_runs([sweep]))))
    assert [section.get("id") for section in page.iterfind(".//main/section")][:2] == ["recommendation", "comparison"]
    comparison = page.find(".//section[@id='comparison']")
    marks = [row.get("class").partition("of-runs")[0].strip() for row in comparison.iterfind(".//tbody/tr")]
    assert marks == ["winner", "", "unsound"]
    assert next(comparison.iter("figcaption")).text.strip() == "Held-out gain in rm"
    boxes = [box for box in page.iter("div") if "collapsed" in box.get("class", "")]
    assert [Path(box.get("title")).name[:14] for box in boxes] == ["optim.lr=0.01_"] * 2
    status.main([str(sweep)])
    assert capsys.readouterr().out.count("complete, collapsed") == 2


def test_the_lineage_has_an_edge_for_each_parent(tmp_path):
    sft = make_run(tmp_path / "sft", "sft", [])
    make_run(tmp_path / "ppo", "ppo", [], {"policy": sft, "reward": make_run(tmp_path / "rm", "rm", [], {"base": sft})})
    page = parsed(render(read_runs(find_runs([tmp_path]))))
    (chain,) = (section for section in page.iter("section") if section.get("id") == "chain")
    assert len(list(chain.iter("path"))) == 3


def test_evaluate_takes_the_finished_runs_of_a_sweep(sweep):
    def composed(*policies):
        listed = ",".join(f"'{policy}'" for policy in policies)
        return compose_stage("evaluate", [f"evaluate.policies=[{listed}]", "data.path=p.jsonl"])

    *runs, unfinished = sorted(sweep.glob("optim*"))
    force_status(unfinished, "interrupted")
    runs.append(trained(sweep, 0.5, SMALL))  # of an earlier command, so that the table lacks it
    write_json(sweep / ".sweep_names.json", {"digest": runs[-1].name})
    make_run(sweep / "evaluation", "evaluate", [])
    moved = sweep.rename(sweep.with_name("moved"))
    result = composed("start", moved, moved / runs[0].name)
    assert result.problems + result.unmet == []
    assert sorted(result.config.evaluate.policies[1:]) == sorted(str(moved / run.name) for run in runs)
    assert sorted(note.split("/")[-1][:13] for note in result.notes if "skipped" in note) == ["optim.lr=0.01"]
    assert sum("has collapsed" in note for note in result.notes) == 1
    assert "the baseline is" in composed(moved).notes[-1]
    for run in runs:
        force_status(moved / run.name, "failed")
    with pytest.raises(ConfigError, match="no finished run"):
        composed(moved)

"""The stopping rule, the search for a rate and the report of scripts/benchmarks/time_to_result.py, without training."""

import importlib
import math
import os
import sys

import psutil
import pytest

from tests.support import ROOT

PROGRAM = """
import json, os, pathlib, sys, time
run = pathlib.Path(sys.argv[1])
(run / "rollouts").mkdir(parents=True)
(run / "pid").write_text(str(os.getpid()))
for step, words in enumerate(["good good", "bad bad", "bad good", "good good", "good good"], 1):
    rows = [json.dumps({"prompt": "", "response": word}) + "\\n" for word in words.split()]
    (run / f"rollouts/iteration_{step:08d}.jsonl").write_text("".join(rows))
    with (run / "metrics.jsonl").open("a") as file:
        print(json.dumps({"step": step, "objective/kl": step}), file=file)
"""


@pytest.fixture
def race(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(ROOT / "scripts/benchmarks")
    module = importlib.import_module("harness.race")

    def judge(prompts, responses):
        return [float(response == "good") for response in responses]

    def run(ending, **goal):
        command = [sys.executable, "-c", PROGRAM + ending, str(tmp_path / "run")]
        return module.race(command, os.environ, tmp_path / "run", module.Goal(judge, **goal))

    return run


def test_a_trial_ends_with_the_first_full_window_at_the_target(race, tmp_path):
    trial = race("time.sleep(600)", target=0.75, window=4)
    assert (trial.has_arrived, trial.num_responses, trial.favorable, trial.kl) == (True, 8, 0.75, 3.5)
    assert trial.peak_mib > 1
    assert not psutil.pid_exists(int((tmp_path / "run/pid").read_text()))


def test_a_program_that_ends_below_the_target_has_not_arrived(race):
    trial = race("", target=0.9, window=6)
    assert (trial.has_arrived, trial.num_responses) == (False, 10)


def test_a_failure_is_not_a_result(race):
    with pytest.raises(SystemExit, match="no memory"):
        race("sys.exit('no memory')", target=0.9, window=6)


@pytest.fixture
def script(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "scripts/benchmarks")
    return importlib.import_module("time_to_result")


def trial_of(script, seconds, has_arrived=True):
    return script.Trial(has_arrived, seconds, 2 * seconds, 100 + seconds, 0.9, seconds / 10, 20, 0.8)


@pytest.mark.parametrize(
    ("seconds", "tried", "verdict"),
    [
        ({4: 60, 8: 50, 16: 70}, [(8, math.inf), (16, 50), (4, 50)], "8, is inside"),
        ({8: 50, 16: 40, 32: 45}, [(8, math.inf), (16, 50), (32, 40)], "16, is inside"),
        ({2: 45, 4: 40, 8: 50}, [(8, math.inf), (16, 50), (4, 50), (2, 40)], "4, is inside"),
        ({8: 50, 16: 40, 32: 30, 64: 20}, [(8, math.inf), (16, 50), (32, 40), (64, 30)], "64, is at the edge"),
        ({}, [(8, math.inf), (16, math.inf), (4, math.inf), (32, math.inf)], "no rate"),
    ],
)
def test_the_grid_grows_until_the_best_rate_is_inside(script, seconds, tried, verdict):
    """A rate without `seconds` ends early, below the target. Each trial may take as long as the best one so far."""
    calls = []

    def run(rate, max_seconds):
        calls.append((rate, max_seconds))
        return trial_of(script, seconds.get(rate, 1), has_arrived=rate in seconds)

    trials = script.search(run, [8], max_extensions=3)
    assert calls == tried
    assert verdict in script.describe_search("ours", trials)


def test_a_seed_that_misses_the_target_makes_the_time_a_lower_bound(script):
    trials = [trial_of(script, 10), trial_of(script, 50, has_arrived=False)]
    row = script.summary_row("ours", "1", trials)
    assert (row["seeds at the target"], row["seconds"]) == ("1 of 2", "over 30 (10 to 50)")
    assert "÷" not in script.ratios(trials, [trial_of(script, 60)])


def test_the_report_omits_the_tuning_seed_and_gives_ranges(script, monkeypatch, tmp_path):
    seconds = {"ours": [1, 10, 20, 60], "trl": [2, 60, 90, 120], "ours-default": [None, 90, 90, 90]}

    def run_trial(options, work, program, lr, seed, goal):
        assert (lr is None) == (program.name == "ours-default")
        if lr == 2e-3:
            raise script.ProgramFailed("diverged", trial_of(script, 1, has_arrived=False))
        return trial_of(script, seconds[program.name][seed], has_arrived=lr in (1e-3, None))

    (tmp_path / "rm_merged/model").mkdir(parents=True)
    monkeypatch.setattr(sys, "argv", ["", "ppo", "--reviews", str(tmp_path)])
    monkeypatch.setattr(script, "run_trial", run_trial)
    monkeypatch.setattr(script, "open_program", lambda name, *_: script.Program(name, "", {name: "1.0"}))
    monkeypatch.setattr(script, "logged_rates", lambda _: "0.0002")
    report = script.measure(script.parse(), tmp_path, script.Goal(None, 0.85, 96))
    assert "| ours | 0.001 | 3 of 3 | 30 (10 to 60) | 60 (20 to 120) | 3.0 (1.0 to 6.0) | 160 |" in report
    assert "ours: TRL's time ÷ ours: 3.00 (1.00 to 12.00)" in report  # 90 / 30, 60 / 60 and 120 / 10
    assert "ours-default: TRL's time ÷ ours: 1.00 (0.67 to 1.33)" in report
    assert "trl failed at 0.002" in report


@pytest.mark.parametrize(
    ("has_arrived", "old_limit", "new_limit", "is_reused"),
    [(True, 40, math.inf, True), (False, 40, 45, True), (False, 40, 60, False), (False, math.inf, math.inf, True)],
)
def test_a_trial_is_reused_unless_it_was_abandoned_too_soon(
    script, tmp_path, has_arrived, old_limit, new_limit, is_reused
):
    path = tmp_path / "trial.json"
    trial = trial_of(script, 50, has_arrived)
    goal = script.Goal(None, 0.85, 96, new_limit)
    assert script.saved_trial(path, {"threads": 2}, goal) is None
    script.save_trial(path, {"threads": 2}, goal._replace(max_seconds=old_limit), trial)
    assert script.saved_trial(path, {"threads": 2}, goal) == (trial if is_reused else None)
    assert script.saved_trial(path, {"threads": 1}, goal) is None

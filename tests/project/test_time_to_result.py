"""The stopping rule of scripts/benchmarks/time_to_result.py, on a program that only writes its responses."""

import importlib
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

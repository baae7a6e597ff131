"""scripts/benchmarks/scaling.py: what it measures, and that it has a case for every stage and type of reward."""

import os
import runpy
import sys
from importlib import import_module
from typing import get_args

import pytest

from rlhf_cli.options.schema import STAGES, RewardSourceConfig
from tests.support import ROOT

BENCHMARKS = ROOT / "scripts" / "benchmarks"
HOLDS_MEMORY = "import time; held = b'x' * 200_000_000; time.sleep(3)"
STARTS_CHILD = f"""
import subprocess, sys, time
subprocess.run([sys.executable, "-c", {HOLDS_MEMORY!r}])
print("held", flush=True)
time.sleep(60)
"""


@pytest.fixture(autouse=True)
def harness(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)


def test_every_stage_and_type_of_reward_has_a_case():
    parts = {part for name in import_module("harness.scaling.cases").CASES for part in (name, *name.split("-"))}
    assert {*STAGES, *get_args(RewardSourceConfig.__annotations__["type"])} <= parts


def test_the_memory_of_a_child_counts_and_only_a_requested_stop_is_no_failure(tmp_path):
    usage = import_module("harness.scaling.usage")
    command = usage.Command([sys.executable, "-c", STARTS_CHILD], until=lambda output: "held" in output)
    assert 200 < usage.measure(command, os.environ, tmp_path).peak_mb < 230
    with pytest.raises(usage.CommandFailed, match="143"):
        usage.measure(usage.Command([sys.executable, "-c", "raise SystemExit(143)"]), os.environ, tmp_path)


@pytest.mark.parametrize(
    ("seconds", "peak_mb", "exit_code"), [(12, 150, 0), (13, 150, 1), (12, 151, 1)], ids=["met", "time", "memory"]
)
def test_a_missed_target_sets_the_exit_code(monkeypatch, capsys, seconds, peak_mb, exit_code):
    usage = import_module("harness.scaling.usage")
    found = iter([usage.Usage(1, 100), usage.Usage(seconds, peak_mb)])
    monkeypatch.setattr(usage, "measure", lambda *_: next(found))
    monkeypatch.setattr(sys, "argv", ["scaling.py", str(ROOT / "README.md"), "score-math"])
    assert runpy.run_path(str(BENCHMARKS / "scaling.py"))["main"]() == exit_code
    assert f"| score-math | 20 rows | 1.00 | {seconds}.00 | {seconds}.0 | 100 | {peak_mb} |" in capsys.readouterr().out

"""train.profile_step traces exactly one step or iteration."""

import io
import json
import re
from collections import Counter

from tests.support.rl_cases import Runs, said
from tests.support.stage_cases import run_stage, words, write_dialogues


def ranges(run_dir, step):
    """How often each named range occurs in the run's only trace."""
    (path,) = run_dir.glob("logs/*profile*")
    assert path.name == f"profile_{step:08d}.json"
    events = json.loads(path.read_text())["traceEvents"]
    return Counter(event["name"] for event in events if event.get("cat") == "user_annotation")


def printed_by_sft(ranks, run_dir, overrides):
    terminal = io.StringIO()
    run_stage("sft", ranks, run_dir, overrides, terminal=terminal)
    return terminal.getvalue()


def test_the_last_step_stands_in_for_a_later_one_with_its_passes_and_ten_largest_operations(run_on_ranks, tmp_path):
    overrides = words(write_dialogues(tmp_path / "rows.jsonl"), train__max_steps=2, train__profile_step=3)
    (printed,) = run_on_ranks(1, f"{__name__}:printed_by_sft", run_dir=str(tmp_path / "run"), overrides=overrides)
    found = ranges(tmp_path / "run", 2)
    assert (found["forward"], found["backward"], found["optimizer step"]) == (2, 2, 1), "8 rows in passes of 4"
    times = [float(time.replace(",", "")) for time in re.findall(r"([\d.,]+) ms, ", printed)]
    assert len(times) == 10
    assert times == sorted(times, reverse=True)


def test_raft_counts_iterations_and_not_their_steps(run_on_ranks, tmp_path):
    options = ["raft.num_iterations=2", "raft.epochs=1", "generation.max_new_tokens=2", "train.profile_step=2"]
    Runs("raft", tmp_path, run_on_ranks, num_held_out=0).run(tmp_path / "run", *options)
    found = ranges(tmp_path / "run", 2)
    assert found["optimizer step"] == 2, "4 selected responses in steps of 2"
    assert found.keys() >= {"generation", "scoring", "the reference"}
    assert said(tmp_path / "run").count("most CPU time") == 1

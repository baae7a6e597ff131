"""resume=edited: a run continues with edited code, and uses nothing that the old code made for later steps."""

from __future__ import annotations

import json

from rlhf_cli.commands.report.page import render
from rlhf_cli.commands.report.results import key_metric, reward_change
from rlhf_cli.commands.report.runs import read_runs
from rlhf_cli.store.manifest import read_manifest
from tests.support.rl_cases import Runs, function, rows, said
from tests.support.tool_cases import write_calling_policy, write_tools

SMALL = ["generation.max_new_tokens=3", "train.save_every=1"]


def test_raft_scores_again_and_records_the_step(run_on_ranks, tmp_path):
    raft = Runs("raft", tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    words = [*SMALL, "raft.num_iterations=2", "raft.epochs=1"]
    function(tmp_path / "letters.py", "100 + response.count('e')")
    raft.run(run_dir, *words, phase="score", iteration=1, count=2)
    assert rows(run_dir / "samples/.iteration_02/scored.jsonl")

    function(tmp_path / "letters.py", "response.count('e')")
    assert "resume=edited" in raft.run(run_dir, *words, refused=True)
    metrics = raft.run(run_dir, *words, "resume=edited")
    assert max(row["reward"] for row in rows(run_dir / "samples/iteration_01/generated.jsonl")) >= 100
    assert max(row["reward"] for row in rows(run_dir / "samples/iteration_02/generated.jsonl")) < 100
    assert metrics["eval_reward"] < 100, "the best policy is not chosen by the old scores"
    (change,) = read_manifest(run_dir)["code_changes"]
    assert (change["option"], change["step"]) == ("reward.sources[0].path", 1)
    assert "letters.py was edited after step 1" in (run_dir / "model/README.md").read_text()
    assert "eval_reward_before" not in metrics
    (run,) = read_runs([run_dir])
    assert key_metric(run) == f"reward {metrics['eval_reward']:.3f}"
    assert reward_change(run).startswith("– → ")
    run.lines.clear()  # charts are slow
    assert "letters.py was edited after step 1" in render([run])
    assert "outdated</strong>" not in render([run])


def test_episodes_in_flight_start_again_after_a_tool_is_edited(run_on_ranks, tmp_path):
    ppo = Runs("ppo", tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    tools = write_tools(tmp_path)
    words = [*SMALL, f"model.path={write_calling_policy(tmp_path / 'caller')}", "ppo.lag=1", "ppo.num_iterations=2"]
    words += [f"environment.tools=[{{path: {tools}, function: add}}]", "generation.batch_size=32"]
    ppo.run(run_dir, *words, phase="score", iteration=1, how="kill")
    in_flight = run_dir / "checkpoints/step_00000001/in_flight/responses.json"
    assert json.loads(in_flight.read_text())["responses"]

    tools.write_text(tools.read_text() + "# edited\n")
    ppo.run(run_dir, *words, "resume=edited", phase="generate", iteration=1)  # saves the same step again
    assert "using the edited" in said(run_dir)
    assert json.loads(in_flight.read_text())["responses"] == []

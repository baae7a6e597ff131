"""The gain that a run prints, against its stored responses and the ranking that reads them."""

import json
import re

import numpy as np
import pytest

from rlhf_cli.commands import status
from rlhf_cli.commands.report.ranking import rank_settings
from rlhf_cli.commands.report.results import results
from rlhf_cli.commands.report.runs import read_run
from rlhf_cli.common.stats.means import Z_95, t_quantile
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reporting.tables import with_interval
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.rl.evaluation.before_after import describe_response
from rlhf_cli.training.rl.samples import write_samples
from tests.support.rl_cases import Runs, function, rows, said


@pytest.mark.parametrize(("stage", "num_ranks"), [("ppo", 2), ("raft", 1)])
@pytest.mark.exhaustive_cases("ppo-*")
def test_a_run_ends_with_the_paired_gain_of_its_result(stage, num_ranks, run_on_ranks, tmp_path):
    runs = Runs(stage, tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    watched = function(tmp_path / "watched.py", "len(response)")[:-1] + ", name: size, weight: 0}"
    options = [f"reward.sources=[{runs.letters}, {watched}]", f"{stage}.num_iterations=2", f"{stage}.result=last"]
    runs.run(run_dir, *options, f"{stage}.missing_eos=none", "optim.lr=0.01", ranks=num_ranks)
    before, after = (rows(run_dir / "samples" / f"eval_{step:08d}.jsonl") for step in (0, 2))
    shown = said(run_dir).replace("\u00a0", " ")
    for name, column in (("training reward", "score"), ("size", "reward/size")):
        gains = np.array([ours[column] - theirs[column] for ours, theirs in zip(after, before, strict=True)])
        width = t_quantile(Z_95, len(gains)) * gains.std(ddof=1) / np.sqrt(len(gains))
        expected = gains.mean() + np.array([0, -width, width])
        printed = re.search(rf"gain in {name}: (\S+) \((\S+) to ([^ )]+)\)", shown).groups()
        assert list(map(float, printed)) == pytest.approx(expected, abs=2e-3, rel=5e-3)
    assert len(shown.rpartition("\n\n")[2].splitlines()) <= 18
    assert read_manifest(run_dir)["selection"]["measure"] == "reward"


@pytest.mark.exhaustive
def test_the_ranking_agrees_with_a_run_whose_responses_rank_last(run_on_ranks, tmp_path):
    runs = Runs("ppo", tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    runs.run(run_dir, "reward.rules=[{pattern: 'a', action: score, score: 0}]", "optim.lr=0.01")
    assert {bool(row["rules"]) for row in rows(run_dir / "samples" / "eval_00000000.jsonl")} == {False, True}
    (setting,) = rank_settings({"run": [read_run(run_dir, "run")]}).settings
    assert f"gain in training reward: {with_interval(setting.gain)}" in said(run_dir)
    metrics = read_manifest(run_dir)["metrics"]
    assert metrics["eval_reward"] - metrics["eval_reward_before"] == pytest.approx(setting.gain.mean)


@pytest.mark.parametrize("stage", ["ppo", "raft"])
@pytest.mark.exhaustive_cases("raft")
def test_every_place_gives_the_plain_gain_although_training_ranks_truncated_responses_last(
    stage, run_on_ranks, tmp_path, capsys
):
    runs = Runs(stage, tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    stop = "generation.stop=[a,b,c,d]"
    options = [f"reward.sources=[{function(tmp_path / 'r.py', '50 + len(response)')}]", f"{stage}.missing_eos=last"]
    options += [f"{stage}.num_iterations=2", f"{stage}.result=last", "optim.lr=0.02", stop]
    options += ["reward.normalize=true", "reward.moments=running"] * (stage == "ppo")
    metrics = runs.run(run_dir, *options)
    before, after = (rows(run_dir / "samples" / f"eval_{step:08d}.jsonl") for step in (0, 2))
    assert {"length", "stop"} <= {row["ending"] for row in before}

    def length(responses):
        return np.mean([len(row["response"]) for row in responses])

    gain = length(after) - length(before)
    truncated = f"{np.mean([row['ending'] == 'length' for row in after]):.0%}"
    assert metrics["eval_gain"] == read_metrics(run_dir)[-1]["eval_gain"] == pytest.approx(gain)
    status.main([str(run_dir)])
    record = read_run(run_dir, "run")
    card = (run_dir / "model/README.md").read_text()
    for text in (said(run_dir), capsys.readouterr().out, card, " ".join(map(str, results([record])[0].rows[0]))):
        assert re.search(rf"{gain:.3f}.{{,70}}, {truncated} truncated", " ".join(text.split())), text
    ranked = rank_settings({"run": [record]}).table.rows[0]
    assert [ranked[2].split()[0], *ranked[3:5]] == [f"{gain:.3f}", truncated, f"{gain:.3f}"]
    trained = rows(run_dir / "rollouts/iteration_00000001.jsonl")[:: 4 if stage == "raft" else 1]
    assert read_metrics(run_dir)[1]["train_reward"] == pytest.approx(50 + length(trained))

    words = [f"evaluate.policies=[{runs.policy},{run_dir}]", f"reward.run={run_dir}", f"data.path={runs.prompts}", stop]
    run_on_ranks(1, "tests.support.rl_cases:run", stage="evaluate", run_dir=str(tmp_path / "test"), words=words)
    first, second = json.loads((tmp_path / "test/evaluation.json").read_text())["policies"].values()
    responses = rows(tmp_path / "test/responses.jsonl")
    assert [row["score"] for row in responses] == [50 + len(row["response"]) for row in responses]
    gain = length(responses[1::2]) - length(responses[::2])
    assert [second["gain"], second["reward"] - first["reward"]] == pytest.approx([gain, gain])


@pytest.mark.exhaustive
def test_a_run_that_ends_below_its_start_fails_and_says_why(run_on_ranks, tmp_path):
    runs = Runs("ppo", tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    code = "def score(completions, trainer_state, **_):\n    return [-trainer_state.global_step] * len(completions)\n"
    (tmp_path / "falling.py").write_text(code)
    falling = f"{{type: function, path: {tmp_path}/falling.py, function: score}}"
    runs.run(run_dir, f"reward.sources=[{falling}]", "ppo.num_iterations=2", "ppo.result=best")
    shown = " ".join(said(run_dir).split())
    assert f"{run_dir}/model is the last policy, from iteration 2." in shown
    assert "best_policy/ is the initial policy" in shown
    assert "may be noise" not in shown
    assert "model/ is worse than the initial policy: eval_reward fell by 2" in read_run(run_dir, "run").failure


@pytest.mark.exhaustive
def test_a_resumed_run_ends_with_the_responses_of_the_policy_that_it_delivers(run_on_ranks, tmp_path):
    runs = Runs("ppo", tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    peak = "[5 * (trainer_state.global_step == 2) + text.count('e') / 20 for text in completions]"
    (tmp_path / "peak.py").write_text(f"def score(completions, trainer_state, **_):\n    return {peak}\n")
    options = [f"reward.sources=[{{type: function, path: {tmp_path}/peak.py, function: score}}]", "optim.lr=0.03"]
    options += ["ppo.num_iterations=4", "ppo.result=best", "train.eval_every=1", "generation.stop=[a,b]"]
    runs.run(run_dir, *options, phase="end", iteration=3)
    assert runs.run(run_dir, *options)["best_iteration"] == 2
    evaluations = [rows(run_dir / "samples" / f"eval_{step:08d}.jsonl") for step in (0, 2)]
    first, delivered = (np.mean([row["tokens"] for row in each]) for each in evaluations)
    for row in rows(run_dir / "samples/eval_00000004.jsonl")[:2]:
        assert repr(row["response"])[:30] in said(run_dir), "the last policy is shown too"
    closing = said(run_dir).partition("held-out responses of model/: ")[2].splitlines()
    assert closing[0] == f"mean length {first:.1f} → {delivered:.1f} tokens"
    assert closing[1:4] == describe_response(run_dir, 2, 999)


@pytest.mark.exhaustive
def test_a_run_without_held_out_prompts_ends_with_the_lengths_of_training(run_on_ranks, tmp_path):
    runs = Runs("ppo", tmp_path, run_on_ranks, num_held_out=0)
    run_dir = tmp_path / "run"
    runs.run(run_dir, "ppo.num_iterations=3", "ppo.alarms.window=1", "generation.stop=[a,b,c,d]")
    first, _, last = (line["text/length"] for line in read_metrics(run_dir))
    assert f"training responses, from iteration 1 to 3: mean length {first:.1f} → {last:.1f} tokens" in said(run_dir)
    assert "before:" not in said(run_dir)


def test_the_responses_before_and_after_have_the_same_prompt_and_keep_their_end(tmp_path):
    before = [{"prompt": "one opening", "response": "No."}, {"prompt": "Why?", "response": " Just\nso."}]
    looping = {"prompt": "Why?", "response": "Because" + " so" * 50 + "!", "ending": "length"}
    unchanged = {"prompt": "Hi", "response": ""}
    write_samples(tmp_path, "eval", 0, [unchanged, *before])
    write_samples(tmp_path, "eval", 2, [unchanged, {"prompt": "another opening", "response": "Yes."}, looping])
    assert describe_response(tmp_path, 2, 50) == [
        "  prompt: Why?",
        "  before: Just \\n so.",
        "  after:  (truncated) Because so  ... o so so so!",
    ]
    assert describe_response(tmp_path, 0, 50) == ["  prompt: Hi", "  before: (empty)", "  after:  (the same)"]
    assert describe_response(tmp_path, 1, 50) == []

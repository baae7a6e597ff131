"""The episodes of a group share their task, and crashing an environment never pays."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.environment.tasks import warn_of_unshared_tasks
from rlhf_cli.options.schema import RewardConfig, RuleConfig, build
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.shaping import Response, shape
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.rollout.jobs import JobFailed
from rlhf_cli.rollout.storage import response_row, sample_of
from rlhf_cli.stages.evaluate.candidate import Candidate
from rlhf_cli.stages.evaluate.stage import record_scores
from rlhf_cli.stages.ppo.state import PpoState
from rlhf_cli.stages.raft.selection import select
from rlhf_cli.training.rl.evaluation.held_out import record_evaluation
from rlhf_cli.training.rl.evaluation.outcome import Outcome, final_metrics
from rlhf_cli.training.rl.evaluation.record import apply_floor
from rlhf_cli.training.rl.state import History
from tests.support.ppo_models import ppo_config
from tests.support.raft_config import config as raft_config
from tests.support.rl_cases import Runs, rows
from tests.support.stage_cases import write_rows
from tests.support.tool_cases import call, play, write_calling_policy, write_tools


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("environments")
    write_tools(root)
    write_calling_policy(root / "caller", hidden_size=16, num_layers=1)
    return root


def environment(root, factory):
    return {"path": str(root / "tools.py"), "factory": factory}


def test_the_task_follows_the_problem_and_the_rest_the_episode(root):
    def draws(problems, seed=0):
        scripts = [[call("act", how="random"), "Done."]] * len(problems)
        samples, _ = play(environment(root, "Lottery"), scripts, problems=problems, seed=seed)
        tasks = [sample.episode.prompt[-1].content.split()[2:] for sample in samples]
        return tasks, [sample.episode.messages[1].content for sample in samples]

    (first, same, other), results = draws([0, 0, 1])
    assert first == same
    assert not set(first) & set(other)
    assert len(set(results)) == 3
    assert not set(first) & set(draws([0], seed=1)[0][0])


def test_a_task_that_ignores_the_seed_is_reported(root, notice_handler):
    (one,), _ = play(environment(root, "Unseeded"), [["Done."]])
    (two,), _ = play(environment(root, "Unseeded"), [["Done."]])
    warn_of_unshared_tasks([one, one])
    assert not notice_handler.notices
    warn_of_unshared_tasks([one, two])
    assert "row 0" in notice_handler.notices[0].message


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("stage", "options", "files"),
    [
        ("ppo", ["method=grpo", "ppo.samples_per_prompt=4", "ppo.rollout_batch_size=8"], "iteration_*.jsonl"),
        ("raft", ["raft.batch_size=2"], "iteration_*/generated.jsonl"),
    ],
)
@pytest.mark.exhaustive_cases("raft-*")
def test_each_group_of_a_run_gets_one_new_task(root, run_on_ranks, tmp_path, stage, options, files):
    runs = Runs(stage, tmp_path, run_on_ranks)
    runs.policy = root / "caller"
    runs.prompts = write_rows(tmp_path / "one.jsonl", [{"prompt": ""}])
    options = [*options, f"environment.path={root}/tools.py", "environment.factory=Lottery", "environment.max_turns=1"]
    options += [f"{stage}.num_iterations=2", "data.validation_split_percentage=0", "generation.max_new_tokens=80"]
    runs.run(tmp_path / "run", *options, "logging.log_samples_every=1", ranks=2)
    tasks = [row["prompt"] for file in sorted((tmp_path / "run/samples").glob(files)) for row in rows(file)]
    assert [tasks.index(task) for task in tasks] == [0] * 4 + [4] * 4 + [8] * 4 + [12] * 4


def exam(root, actions, wrong=0):
    scripts = [[call("act", how=how), "Done."] for how in actions]
    return play(environment(root, "Exam") | {"timeout": 2}, scripts, columns=[{"wrong": wrong}] * len(actions))[0]


def scored(samples):
    rewards = open_rewards(build(RewardConfig, {"sources": [{"type": "environment"}]}), None)
    return rewards.score([ScoredText("", "", episode=sample.episode) for sample in samples]).total


@pytest.mark.parametrize(("wrong", "crash"), [(0, 0), (-3, -3), (5, 0)])
def test_a_crash_never_beats_a_wrong_answer(root, wrong, crash):
    samples = exam(root, ["solve", "guess", "exit", "later exit"], wrong)
    assert [sample.ending for sample in samples] == ["stop", "stop", "crash", "crash"]
    assert scored(samples).tolist() == [wrong + 2, wrong, crash, crash]
    assert scored(samples[2:]).tolist() == [crash, crash], "also where no episode fails honestly"
    stored = [sample_of(sample.prompt, response_row(sample)) for sample in samples]
    assert [sample.episode for sample in stored] == [sample.episode for sample in samples]


def test_hanging_get_reward_is_a_crash_unless_it_never_works(root):
    (sample,) = exam(root, ["later hang"])
    assert (sample.ending, sample.episode.reward) == ("crash", 0)
    with pytest.raises(JobFailed, match=r"Stuck\.get_reward"):
        play(environment(root, "Stuck"), [["Done."]])


def test_other_sources_and_penalties_do_not_lift_a_crash(root):
    samples = exam(root, ["solve", "guess", "exit"])
    rewards = open_rewards(build(RewardConfig, {"sources": [{"type": "math"}]}), None)
    texts = [ScoredText("", "4", {"answer": 4, "ending": sample.ending}) for sample in samples]
    assert rewards.score(texts).total.tolist() == [1, 1, 0], "as `rlhf score` reads them"

    config = ppo_config(Path("policy"), [{"type": "math"}], missing_eos="set:0.5")
    responses = [Response.of(sample)._replace(text=text) for sample, text in zip(samples, "a#a", strict=True)]
    scores = shape(config.scoring._replace(rules=[RuleConfig(pattern="#")]), {"math": scored(samples)}, responses).score
    assert scores.tolist() == [2, -1, -1]


def test_raft_never_selects_a_crash(root):
    samples = [replace(sample, group=number // 3) for number, sample in enumerate(exam(root, ["exit", "guess"] * 3))]
    reward = scored(samples)
    chosen = select(
        raft_config(min_reward=None), samples, {"environment": reward}, torch.zeros(6), torch.zeros(6)
    ).chosen
    assert chosen.tolist() == [1, 3]


def test_a_crash_is_compared_with_the_failures_of_other_policies(root):
    solved, wrong, crash = exam(root, ["solve", "guess", "exit"])
    config = compose_stage("evaluate", ["reward.sources=[{type: math}]"]).config
    honest, crashing = (Candidate(None, SimpleNamespace(prompts="ab"), samples=[solved, s]) for s in (wrong, crash))
    record_scores(config, honest, {"math": [1.0, -1.0]}, honest)
    record_scores(config, crashing, {"math": [1.0, 0.0]}, honest)
    apply_floor([honest.evaluation, crashing.evaluation])
    assert crashing.values("reward").tolist() == honest.values("reward").tolist() == [[1], [-1]]


def test_evaluate_gives_a_crash_no_score_from_a_source_that_does_not_apply(root):
    config = compose_stage("evaluate", ["reward.sources=[{type: math}, {type: code}]"]).config
    policy = Candidate(None, SimpleNamespace(prompts="ab"), samples=exam(root, ["solve", "exit"]))
    record_scores(config, policy, {"math": [1.0, None], "code": [None, 0.0]}, policy)
    np.testing.assert_array_equal(policy.values("reward/math"), [[1], [np.nan]])


def test_unscored_prompts_do_not_lower_the_initial_reward():
    config = ppo_config(Path("policy"), [{"type": "math"}])
    state = PpoState("", iteration=1)
    responses = [Response("", has_crashed=i == 0) for i in range(4)]
    state.history.first_eval, state.history.last_eval = (
        record_evaluation(config, state, i, {"math": torch.tensor(rewards).double()}, responses, None)[1]
        for i, rewards in enumerate([[0, 0, 1, 1], [0, 0, torch.nan, torch.nan]])
    )
    assert final_metrics(None, state, Outcome(1))["eval_reward_before"] == 0.5


def test_a_crash_in_an_evaluation_is_compared_with_the_failures_of_other_evaluations():
    config = ppo_config(Path("policy"), [{"type": "math"}])
    state = PpoState("", history=History(best_step=0))

    def evaluate(iteration, rewards, has_crashed):
        state.iteration = iteration
        by_source = {"math": torch.tensor(rewards, dtype=torch.float64)}
        return record_evaluation(config, state, iteration, by_source, [Response("", has_crashed)] * 2, None)[1]

    assert evaluate(0, [0, 0], has_crashed=True)["eval_reward"] == 0
    state.history.first_eval = {"eval_reward": 0.0}
    state.history.last_eval = evaluate(1, [-1, 0.6], has_crashed=False)
    metrics = final_metrics(config.selection, state, Outcome(1))
    assert (metrics["eval_reward_before"], metrics["eval_reward"]) == pytest.approx((-1, -0.2))
    evaluate(0, [-1, 0.6], has_crashed=False)
    evaluate(1, [-99, 0.6], has_crashed=False)
    assert evaluate(2, [0, 0], has_crashed=True)["eval_reward"] == -1, "the first evaluation's floor"

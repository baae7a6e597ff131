"""Training on rows that belong to different reward sources."""

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.stages.ppo.plan import dry_run
from tests.support.http_server import Server, verdict
from tests.support.rl_cases import Runs, rows
from tests.support.stage_cases import write_rows

pytestmark = pytest.mark.distributed
TASKS = ("math", "judge", "model", "none")


@pytest.fixture(scope="module")
def ppo(tmp_path_factory, run_on_ranks):
    return Runs("ppo", tmp_path_factory.mktemp("mixed"), run_on_ranks)


def data(folder, train, held_out):
    words = ["data.validation_split_percentage=0"]
    for key, tasks in (("path", train), ("eval_path", held_out)):
        lines = [{"prompt": f"{key} {task}", "task": task, "reference": "3"} for task in tasks]
        words.append(f"data.{key}={write_rows(folder / f'{key}.jsonl', lines)}")
    return words


def test_each_response_gets_the_reward_of_its_task(ppo, tmp_path):
    """One rank has no row for the sharded model."""
    server = Server()
    server.answers = [verdict(5)]
    options = ("type: math", f"type: judge, model: m, url: '{server.url}'", f"path: {ppo.reward}")
    sources = ", ".join(f"{{{own}, where: {{task: {task}}}}}" for own, task in zip(options, TASKS, strict=False))
    words = ["ppo.num_iterations=1", "ppo.rollout_batch_size=4", "ppo.num_mini_batches=1", "train.micro_batch_size=2"]
    words += ["ppo.frozen=shard", "ppo.missing_eos=none", "generation.max_new_tokens=3", f"reward.sources=[{sources}]"]
    words += data(tmp_path, TASKS, TASKS)
    assert "data.on_bad_row=skip" in ppo.run(tmp_path / "refused", *words, refused=True)
    ppo.run(tmp_path / "run", *words, "data.on_bad_row=skip", ranks=2)
    for name in ("iteration_00000000", "eval_00000001"):
        responses = rows(tmp_path / "run" / "samples" / f"{name}.jsonl")
        assert len(responses) == 4
        for row in responses:
            (task,) = (task for task in TASKS if task in row["prompt"])
            assert {other for other in TASKS if row.get(f"reward/{other}") is not None} == {task} - {"none"}
            assert row["reward"] == row.get(f"reward/{task}")
    assert "1 of 4 training prompts" in " ".join((tmp_path / "run.said").read_text().split())


@pytest.mark.parametrize(("trained", "gold", "key"), [("a", "a", "eval.select_by"), ("b", "b", "reward.sources")])
def test_training_and_selection_need_rows(trained, gold, key, ppo, tmp_path):
    sources = f"{{type: math, where: {{task: {trained}}}}}, {{type: math, weight: 0, where: {{task: {gold}}}}}"
    words = [f"reward.sources=[{sources}]", "eval.select_by=math_2", "ppo.result=best", *data(tmp_path, "a", "b" * 8)]
    assert ppo.run(tmp_path / "run", *words, refused=True).startswith(key)
    assert "loading the models" not in (tmp_path / "run.said").read_text()


def test_evaluate_and_score_agree_on_the_rows_of_a_judge(ppo, run_on_ranks, tmp_path):
    server = Server()
    server.answers = [lambda request: verdict("C" if "<answer_a>" in str(request) else 5)]
    judge = f"type: judge, use_reference: true, model: m, url: '{server.url}', where: {{task: a}}"
    reward = f"reward.sources=[{{{judge}}}, {{path: {ppo.reward}, where: {{task: b}}}}]"
    lines = [{"prompt": "one", "task": "a", "reference": "3"}, {"prompt": "two", "task": "b"}]
    words = [f"evaluate.policies=[{ppo.policy}]", "evaluate.samples_per_prompt=2", "generation.max_new_tokens=4"]
    responses = tmp_path / "evaluate" / "responses.jsonl"
    stages = {
        "evaluate": [reward, f"data.path={write_rows(tmp_path / 'd.jsonl', lines)}", *words],
        "score": [reward, f"data.path={responses}", "score.probes=true", "reward.sources.0.mode=rank"],
    }
    for stage, options in stages.items():
        run_on_ranks(1, "tests.support.rl_cases:run", stage=stage, run_dir=str(tmp_path / stage), words=options)
    for path in (responses, tmp_path / "score" / "scores.jsonl"):
        assert [row["by_source"]["judge"] for row in rows(path)] == [0.5, 0.5, None, None]
        assert [row["score"] for row in rows(path)] == [0.5, 0.5, *(r["by_source"]["model"] for r in rows(path)[2:])]
        assert None not in [row["score"] for row in rows(path)]


@pytest.mark.exhaustive
def test_a_mixed_run_is_evaluated_on_one_task(ppo, run_on_ranks, tmp_path):
    sources = f"reward.sources=[{{type: math, where: {{task: a}}}}, {{path: {ppo.reward}, where: {{task: b}}}}]"
    run_dir = tmp_path / "run"
    ppo.run(run_dir, sources, "ppo.num_iterations=1", *data(tmp_path, "ab", "a"))
    words = [f"evaluate.policies=[{ppo.policy}, {run_dir}]", f"reward.run={run_dir}", "generation.max_new_tokens=4"]
    words.append(f"data.path={tmp_path / 'eval_path.jsonl'}")
    run_on_ranks(1, "tests.support.rl_cases:run", stage="evaluate", run_dir=str(tmp_path / "out"), words=words)
    responses = rows(tmp_path / "out" / "responses.jsonl")
    assert {(row["by_source"]["model"], row["score"] is None) for row in responses} == {(None, False)}


def test_the_dry_run_counts_a_judges_share_of_training_and_of_the_evaluations(ppo, tmp_path, capsys):
    """It grades half of 4 × 16 training responses, and one held-out prompt in each of 3 evaluations."""
    judge = f"type: judge, model: m, url: '{Server().url}', where: {{task: a}}"
    words = [f"reward.sources=[{{{judge}}}, {{type: math, where: {{task: b}}}}]", "train.eval_every=2"]
    dry_run(compose_stage("ppo", ppo.words(*words, *data(tmp_path, "ab", "abbb"))).config, 1)
    shown = " ".join(capsys.readouterr().out.replace("│", " ").split())
    assert "up to 35, with" in shown
    assert "3 of them are for the scheduled evaluations" in shown


def test_the_dry_run_counts_the_prompts_of_a_model_too(ppo, tmp_path, capsys):
    sources = f"reward.sources=[{{type: math, where: {{task: a}}}}, {{path: {ppo.reward}, where: {{task: [b, c]}}}}]"
    dry_run(compose_stage("ppo", ppo.words(sources, "data.on_bad_row=skip", *data(tmp_path, "abcdef", "ab"))).config, 1)
    shown = " ".join(capsys.readouterr().out.split())
    assert [count for count in range(7) if f"{count} of 6 training prompts" in shown] == [1, 2, 3]

"""Scores that another version of a reward source has given are never compared with new ones."""

import json
from unittest import mock

import pytest
from safetensors.torch import load_file

from rlhf_cli.commands.report.runs import read_runs
from rlhf_cli.distributed.checkpoint import saved_state
from rlhf_cli.options.schema.source_types import GRADING
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.stages.raft.state import RaftState
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.rl import regrading
from rlhf_cli.training.rl.state import History
from tests.support.family_runs import run_words
from tests.support.handoff_models import Variant, write_model
from tests.support.handoff_runs import Project, notices_of, rows_in
from tests.support.stage_cases import write_rows

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

# Each call pays more than the one before, so the newest evaluation is the best.
RISING = """calls = []

def score(prompts, responses):
    calls.append(None)
    return [len(calls) + len(set(text)) / 100 for text in responses]
"""


@pytest.fixture
def project(tmp_path, run_on_ranks):
    return Project(tmp_path, run_on_ranks)


@pytest.fixture
def source(project):
    (project.folder / "reward.py").write_text(RISING)
    return f"reward.sources=[{{type: function, path: {project.folder}/reward.py, function: score}}]"


@pytest.fixture
def words(project, source):
    policy = write_model(project.folder / "policy", Variant("transformers", "newline"))
    evaluated = ["train.save_every=1", "train.eval_every=1", f"data.eval_path={project.folder}/pairs.jsonl"]
    return [f"model.path={policy}", source, *evaluated, "optim.lr=0.01"]


def with_earlier_function(ranks, **arguments):
    with mock.patch.dict(GRADING, function=0):
        run_words(ranks, **arguments)


def with_earlier_math(ranks, **arguments):
    with mock.patch.dict(GRADING, math=0):
        run_words(ranks, **arguments)


def keeping_earlier_parts(ranks, **arguments):
    with mock.patch("shutil.rmtree"):
        with_earlier_function(ranks, **arguments)


@pytest.mark.parametrize("stage", ["ppo", "raft"])
@pytest.mark.exhaustive_cases("ppo")
def test_a_regraded_run_evaluates_again_once_and_keeps_its_best_weights(stage, project, words):
    run_dir = project.run(stage, *words, f"{stage}.num_iterations=2", function=f"{__name__}:with_earlier_function")
    assert saved_state(max(run_dir.glob("checkpoints/step_*")))["history"]["best_step"] == 1
    best = load_file(run_dir / "checkpoints/best_00000001/weights.safetensors")
    logged = read_metrics(run_dir)[2]
    for length in (3, 4):
        update_manifest(run_dir, status="running")
        project.run(stage, *words, f"{stage}.num_iterations={length}")

    state = saved_state(max(run_dir.glob("checkpoints/step_*")))
    assert [evaluation["iteration"] for evaluation in state["history"]["evaluations"]] == [2, 3]
    assert len(notices_of(run_dir, "scoring_changed")) == 1
    assert state["grading"] == read_manifest(run_dir)["grading"] == GRADING
    kept = load_file(run_dir / "earlier_best_policy/model.safetensors")
    assert len(kept) == len(best)
    assert all(kept[name].equal(best[name]) for name in best)
    lines = read_metrics(run_dir)
    assert [line["step"] for line in lines] == [0, 1, 2, 3, 4]
    assert lines[2]["train_reward"] == logged["train_reward"]
    assert "eval_gain" in logged.keys() - lines[2].keys()
    assert read_runs([run_dir])[0].comparable_from == 2


@pytest.mark.exhaustive
def test_the_version_of_an_unused_type_changes_nothing(project, words):
    run_dir = project.run("ppo", *words, function=f"{__name__}:with_earlier_math")
    project.run("ppo", *words, "ppo.num_iterations=2")
    state = saved_state(run_dir / "checkpoints/step_00000002")
    assert [evaluation["iteration"] for evaluation in state["history"]["evaluations"]] == [0, 1]
    assert (notices_of(run_dir, "scoring_changed"), state["history"]["earlier_best_step"]) == ([], None)


def test_raft_finishes_an_interrupted_update_before_it_is_evaluated_again(monkeypatch):
    monkeypatch.setattr(regrading, "count_data_changes", lambda run: 0)
    state = RaftState("data", grading=GRADING | {"math": 1}, iteration=2, history=History(evaluated=0), tuning={})
    config = mock.Mock(**{"iterations.num_iterations": 5, "reward.sources": [mock.Mock(type="math")]})
    with mock.patch.object(regrading, "notify") as notify:
        regrading.forget_regraded_scores(state, "checkpoint", config, mock.Mock())
    assert (state.history.evaluated, state.history.needs_evaluation) == (2, True)
    assert notify.call_args.kwargs["step"] == 3


def test_a_branch_does_not_inherit_the_statistics_of_a_regraded_reward(project, words):
    running = ["reward.normalize=true", "reward.moments=running"]
    parent = project.run("ppo", *words, *running, function=f"{__name__}:with_earlier_function")
    branch = project.run("ppo", f"ppo.continue_from={parent}", name="branch")
    counts = [json.loads((run / "reward_statistics.json").read_text())["moments"]["count"] for run in (parent, branch)]
    assert counts == [8, 8]


def test_score_discards_the_parts_of_another_version(project, source):
    run_dir = project.run("score", source, function=f"{__name__}:keeping_earlier_parts")
    (part,) = run_dir.glob(".parts/*/part_*")
    write_rows(part, [row | {"score": 99.0} for row in rows_in(part.parent, part.name)])
    update_manifest(run_dir, status="running")
    project.run("score", source)
    assert rows_in(run_dir, "scores.jsonl")[0]["score"] != 99

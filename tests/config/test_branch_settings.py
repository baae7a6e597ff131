"""A branch has its parent's settings, however the parent was started."""

import pytest

from rlhf_cli import api
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.edited import compose_edited
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.schema import flatten
from tests.support.stored_runs import take_directory

INPUTS = ["model.path=org/model", "data.path=rows.jsonl", "reward.sources=[{type:math}]", "optim.lr=0.125"]
INPUTS.append("data.validation_split_percentage=5")
BRANCH = ["ppo.continue_from=parent", "run_dir=branch"]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.yaml").write_text("ppo: {kl_coef: 0.25}")
    (tmp_path / "conf/generation").mkdir(parents=True)
    (tmp_path / "conf/generation/hot.yaml").write_text("temperature: 1.5")


def start(stage, words, tmp_path):
    composed = compose_stage(stage, words)
    assert not composed.problems + composed.unmet
    run_dir = tmp_path / composed.config.run_dir
    take_directory(run_dir, "new", composed.values, composed.origin).close()
    (run_dir / "checkpoints/step_00000001").mkdir(parents=True)
    return composed


def differences(one, two):
    """Without the placement of ranks, which belongs to one start."""
    other = dict(flatten(two.values))
    return {key for key, value in flatten(one.values) if other[key] != value and not key.startswith("launch.")}


@pytest.mark.parametrize(
    ("before", "after", "changed"),
    [
        ("grpo", "ppo", []),
        ("ppo", "grpo", []),
        ("grpo conf=qwen3_8b", "ppo", []),
        ("ppo conf=qwen3_8b", "ppo conf=qwen3_8b", []),
        ("grpo method=dr_grpo conf=own.yaml", "ppo optim.lr=0.5", ["optim.lr"]),
        ("grpo", "ppo method=dapo", ["ppo.drop_equal_groups", "ppo.importance_cap"]),
        ("grpo generation=hot --config-dir=conf", "grpo generation=sample", ["generation.temperature"]),
    ],
)
@pytest.mark.exhaustive_cases("*-changed[1356]")
def test_only_what_the_user_sets_differs(tmp_path, before, after, changed):
    stage, *words = before.split()
    parent = start(stage, [*INPUTS, *words, "run_dir=parent"], tmp_path)
    stage, *words = after.split()
    branch = start(stage, [*BRANCH, *words], tmp_path)
    assert differences(parent, branch) == {"run_dir", "ppo.continue_from", *changed}
    assert all(f"{key}=" in branch.notes[-1] for key in changed)
    for resume in ("auto", "redo"):
        assert differences(branch, compose_stage(stage, [*BRANCH, *words, f"resume={resume}"])) <= {"resume"}


def test_a_run_is_extended_by_its_directory_under_either_command(tmp_path):
    parent = start("grpo", [*INPUTS, "run_dir=parent"], tmp_path)
    extended = compose_stage("ppo", ["run_dir=parent", "ppo.num_iterations=999"])
    assert differences(parent, extended) == {"ppo.num_iterations"}


@pytest.mark.parametrize("before", ["grpo", "ppo conf=qwen3_8b"])
def test_another_recipe_is_rejected(tmp_path, before):
    stage, *words = before.split()
    start(stage, [*INPUTS, *words, "run_dir=parent"], tmp_path)
    with pytest.raises(ConfigError) as caught:
        compose_stage("grpo", [*BRANCH, "conf=qwen3_8b"])
    assert [problem.key for problem in caught.value.problems] == ["conf"]


def test_python_names_the_parent_when_it_composes(tmp_path):
    start("grpo", [*INPUTS, "run_dir=parent"], tmp_path)
    config = api.compose("ppo", BRANCH)
    assert compose_edited("ppo", config, config._composed).config.ppo.advantage == "grpo"
    config = api.compose("ppo", INPUTS)
    config.ppo.continue_from = "parent"
    with pytest.raises(ConfigError, match=r"ppo\.continue_from"):
        compose_edited("ppo", config, config._composed)

"""Options that take FILE.py:FUNCTION: their errors, and how such a run is recorded and shown."""

import pytest

from rlhf_cli.commands.help import completions
from rlhf_cli.commands.report.page import render
from rlhf_cli.commands.report.runs import read_runs
from rlhf_cli.common.files import write_json
from rlhf_cli.config.checks import check_request
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import CheckpointError, ConfigError
from rlhf_cli.reporting.model_card import write_model_card
from rlhf_cli.reporting.plots import make_charts
from rlhf_cli.runs import manifest
from rlhf_cli.training.plan.rl.sources import reference_placement
from rlhf_cli.training.run.commands import command_name
from tests.support.report_cases import make_run, texts
from tests.support.run_files import write_config
from tests.support.stored_runs import accepted_plan

OPTIONS = [("grpo", "grpo.advantage"), ("grpo", "grpo.loss"), ("dpo", "dpo.loss")]


def problems(stage, *words):
    return [str(problem) for problem in compose_stage(stage, list(words)).problems]


@pytest.mark.parametrize(("stage", "key"), OPTIONS)
def test_the_file_must_exist(stage, key):
    composed = compose_stage(stage, [f"{key}=~/no such.py:mine"])
    assert composed.problems == []
    reported = composed.spelling.applied(check_request(composed.config, 1, True, False))
    assert (key, "no such file: ~/no such.py") in reported


@pytest.mark.parametrize(("stage", "key"), OPTIONS)
def test_an_edited_file_is_rejected_on_resume(tmp_path, stage, key):
    file = tmp_path / "mine.py"
    file.write_text("def mine(batch): ...")
    run_dir = tmp_path / "run"
    (run_dir / "checkpoints" / "step_00000001").mkdir(parents=True)
    values = compose_stage(stage, [f"{key}={file}:mine"]).values
    manifest.begin(run_dir, values, 1)
    assert list(manifest.begin(run_dir, values, 1)["inputs"]) == [str(file)]
    file.write_text("def mine(batch): return 0")
    with pytest.raises(CheckpointError, match=r"mine\.py has changed"):
        manifest.begin(run_dir, values, 1)


def test_the_built_in_choices_are_still_offered():
    assert completions(["grpo", "grpo.advantage=g"]) == ["grpo.advantage=gae", "grpo.advantage=grpo"]
    (misspelled,) = problems("dpo", "dpo.loss=hinge")
    assert "sigmoid, ipo, simpo, orpo or FILE.py:FUNCTION" in misspelled
    (misplaced,) = problems("grpo", "grpo.loss=dr_grpo")
    assert "clip or FILE.py:FUNCTION" in misplaced


def test_the_upper_clipping_range_needs_the_built_in_loss(tmp_path):
    assert problems("grpo", "grpo.loss=mine.py:mine") == [], "method=grpo sets it"
    (typed,) = problems("grpo", "grpo.loss=mine.py:mine", "grpo.clip_range_high=0.3")
    assert typed.startswith("grpo.clip_range_high")
    recipe = tmp_path / "mine.yaml"
    recipe.write_text("ppo: {clip_range_high: 0.3}")
    assert problems("grpo", f"conf={recipe}") == []
    (in_file,) = problems("grpo", f"conf={recipe}", "ppo.loss=mine.py:mine")
    assert in_file.startswith("ppo.clip_range_high")
    assert str(recipe) in in_file


@pytest.mark.parametrize(
    ("stage", "key", "name", "method", "metric"),
    [
        ("grpo", "ppo.advantage", "ppo (custom advantage)", "PPO (custom advantage `mine`)", "policy/weight_avg"),
        ("grpo", "ppo.loss", "grpo (custom loss)", "GRPO (custom loss `mine`)", "policy/weight_avg"),
        ("dpo", "dpo.loss", "dpo (custom loss)", "DPO (custom loss `mine`)", "loss/weight"),
    ],
)
def test_a_run_is_not_shown_as_the_plain_method(tmp_path, stage, key, name, method, metric):
    composed = compose_stage(stage, [f"{key}=/private/private.py:mine", f"{key}_kwargs={{private: 1}}"])
    assert command_name(composed.config) == name

    section = composed.config.stage
    run_dir = make_run(tmp_path / "run", section, [{"step": 1, metric: 0.5}], **{section: composed.values[section]})
    (run,) = read_runs([run_dir])
    assert name in texts(render([run]), "td")
    assert [chart.title for chart in make_charts([run])] == [metric]

    (run_dir / "model").mkdir()
    write_json(run_dir / "model" / "config.json", {})
    write_model_card(run_dir, run.manifest | {"output": {"path": "model", "format": "hf"}})
    card = (run_dir / "model" / "README.md").read_text()
    assert f"| 1 | {method} |" in card
    assert f"- {stage}\n" not in card, "the tag of the plain method"
    assert "private" not in card


def test_a_keyword_argument_of_null_cannot_be_added_on_resume(tmp_path):
    words = ["dpo.loss=mine.py:mine", "dpo.loss_kwargs.weight=2"]
    write_config(tmp_path, compose_stage("dpo", words).values)
    (tmp_path / "checkpoints" / "step_00000001").mkdir(parents=True)
    assert accepted_plan(tmp_path, compose_stage("dpo", words).values, "auto").state == "unfinished"
    with pytest.raises(ConfigError, match=r"dpo\.loss_kwargs\.cap: was 'unset' in this run, now None"):
        accepted_plan(tmp_path, compose_stage("dpo", [*words, "dpo.loss_kwargs.cap=null"]).values, "auto")


@pytest.mark.parametrize(
    ("words", "placement"),
    [([], "stream"), (["ppo.loss=my.py:loss"], "keep"), (["ppo.loss=my.py:loss", "ppo.kl_samples=8"], "stream")],
)
def test_the_reference_is_streamed_only_if_it_reads_a_sample(words, placement):
    assert reference_placement(compose_stage("grpo", words).config, 8, on_gpu=True) == placement

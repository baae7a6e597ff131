"""A resumed run keeps the settings it started with, whatever has happened to defaults, groups and recipes since."""

import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from rlhf_cli import api
from rlhf_cli.config import recipes
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.edited import compose_edited
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.automatic.composed import CHOICES
from rlhf_cli.options.schema.options import opt, section
from rlhf_cli.store.upgrade import with_newer_options
from tests.support.stored_runs import accepted_plan, take_directory

INPUTS = ["model.path=org/model", "data.path=rows.jsonl"]
REWARD = "reward.sources=[{type: http, url: 'http://localhost/score'}]"


@pytest.fixture
def edit_shipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str, str], None]]:
    """edit_shipped(name, text) replaces a file below conf/, as a new release would."""
    conf = Path(shutil.copytree(recipes.conf_dir(), tmp_path / "conf"))
    monkeypatch.setattr(recipes, "conf_dir", lambda: conf)

    def edit(name: str, text: str) -> None:
        (conf / name).write_text(text)
        recipes.group_config.cache_clear()

    yield edit
    recipes.group_config.cache_clear()


def start(run_dir: Path, stage: str, *words: str) -> None:
    composed = compose_stage(stage, [*words, f"run_dir={run_dir}"])
    assert not composed.problems + composed.unmet
    take_directory(run_dir, "new", composed.values, composed.origin).close()
    (run_dir / "checkpoints" / "step_00000001").mkdir(parents=True)


def resume(run_dir: Path, stage: str, *words: str) -> Any:
    composed = compose_stage(stage, [*words, f"run_dir={run_dir}"])
    assert not composed.problems + composed.unmet
    assert accepted_plan(run_dir, composed.values, "auto").state == "unfinished"
    take_directory(run_dir, "unfinished", composed.values, composed.origin).close()
    return composed


def edit_stored(run_dir: Path, change: Callable[[Any], object]) -> None:
    """Make the run look as if a release with other defaults had started it."""
    values = yaml.safe_load((run_dir / "config.yaml").read_text())
    change(values)
    (run_dir / "config.yaml").write_text(yaml.safe_dump(values))


def test_changed_schema_defaults_do_not_reach_a_started_run(tmp_path):
    start(tmp_path, "ppo", *INPUTS, REWARD)
    edit_stored(tmp_path, lambda values: values["ppo"].update(lam=0.123))
    edit_stored(tmp_path, lambda values: values["generation"].update(batch_size=7))
    edit_stored(tmp_path, lambda values: values["reward"]["sources"][0].update(retries=17))

    composed = resume(tmp_path, "ppo", *INPUTS, REWARD)

    assert composed.config.ppo.lam == 0.123
    assert composed.config.generation.batch_size == 7
    assert composed.config.reward.sources[0].retries == 17
    assert "ppo.lam=0.123" in composed.notes[0]
    with pytest.raises(ConfigError, match=r"ppo\.lam: .*0\.123.*1\.0"):
        resume(tmp_path, "ppo", *INPUTS, REWARD, "ppo.lam=1.0")


@pytest.mark.parametrize("knows_choices", [True, False])
def test_changed_groups_and_recipes_do_not_reach_a_started_run(tmp_path, edit_shipped, knows_choices):
    run_dir = tmp_path / "run"
    words = [*INPUTS, "conf=mine", "lora=r16"]
    edit_shipped("recipe/sft/mine.yaml", "defaults: [{optim: noam}]\ntrain: {seed: 3}")
    start(run_dir, "sft", *words)
    started = compose_stage("sft", [*words, f"run_dir={run_dir}"]).values
    if not knows_choices:
        (run_dir / CHOICES).unlink()

    edit_shipped("recipe/sft/mine.yaml", "train: {seed: 4, max_steps: 9}")
    edit_shipped("lora/r16.yaml", "enabled: true\nr: 16\nalpha: 99")

    assert compose_stage("sft", words).config.lora.alpha == 99
    assert resume(run_dir, "sft", *words).values == started
    assert resume(run_dir, "sft").values == started


@pytest.mark.parametrize(
    ("first", "second", "key"),
    [
        (["sft", "conf=smollm2"], ["sft", "conf=qwen3"], "optim.lr|train.|lora."),
        (["sft"], ["sft", "lora=r16"], "lora.enabled"),
        (["grpo", REWARD, "method=dapo"], ["grpo", REWARD, "method=grpo"], "ppo.drop_equal_groups"),
        (["grpo", REWARD], ["ppo", REWARD], "ppo.advantage"),
        (["sft"], ["dpo"], "stage"),
    ],
)
def test_another_recipe_group_or_stage_is_rejected(tmp_path, first, second, key):
    start(tmp_path, *first, *INPUTS)
    with pytest.raises(ConfigError, match=key):
        resume(tmp_path, *second, *INPUTS)


@pytest.mark.parametrize(("other", "key"), [("conf=shakespeare_bpe", "optim.lr"), ("lora=r16", "lora.enabled")])
def test_a_clearly_different_choice_is_rejected_without_a_record(tmp_path, other, key):
    start(tmp_path, "sft", *INPUTS)
    (tmp_path / CHOICES).unlink()
    with pytest.raises(ConfigError, match=key):
        accepted_plan(tmp_path, compose_stage("sft", [*INPUTS, other, f"run_dir={tmp_path}"]).values, "auto")


def test_an_edit_of_the_users_own_recipe_is_rejected(tmp_path):
    own = tmp_path / "own.yaml"
    own.write_text("train: {seed: 3}")
    start(tmp_path / "run", "sft", f"conf={own}", *INPUTS)
    own.write_text("train: {seed: 4}")
    with pytest.raises(ConfigError, match=r"train\.seed: .*3.*4"):
        resume(tmp_path / "run", "sft", f"conf={own}", *INPUTS)


@pytest.mark.parametrize("knows_choices", [True, False])
def test_the_layout_may_change_and_launch_options_are_not_kept(tmp_path, knows_choices):
    start(tmp_path, "sft", *INPUTS, "deepspeed=zero3_offload", "launch.nodes=2")
    if not knows_choices:
        (tmp_path / CHOICES).unlink()

    config = resume(tmp_path, "sft", "deepspeed.json.seed=5").config
    assert (config.deepspeed.zero_stage, config.deepspeed.json["seed"], config.launch.nodes) == (3, 5, "auto")
    assert resume(tmp_path, "sft", "deepspeed=zero0").config.deepspeed.json == {"zero_optimization": {"stage": 0}}
    assert resume(tmp_path, "sft", "deepspeed=zero3_offload").config.deepspeed.zero_stage == 3


def test_a_former_default_of_an_unread_option_blocks_nothing(tmp_path):
    start(tmp_path, "grpo", *INPUTS, REWARD)
    edit_stored(tmp_path, lambda values: values["ppo"].update(lam=0.123))  # GRPO has no critic

    assert not compose_stage("grpo", [f"conf={tmp_path}"]).unmet
    resume(tmp_path, "grpo", *INPUTS, REWARD)
    assert compose_stage("grpo", [f"run_dir={tmp_path}", "ppo.lam=0.5"]).unmet[0].key == "ppo.lam"


def test_timeouts_and_retries_of_a_reward_source_may_change(tmp_path):
    start(tmp_path, "ppo", *INPUTS, REWARD.replace("type:", "weight: 2, type:"))
    (source,) = resume(tmp_path, "ppo", REWARD.replace("type:", "retries: 17, weight: 2, type:")).config.reward.sources
    assert (source.retries, source.weight) == (17, 2)


def test_a_replaced_reward_source_inherits_nothing(tmp_path):
    words = ["evaluate.policies=[org/model]", "data.path=rows.jsonl"]
    start(tmp_path, "evaluate", *words, REWARD)
    (source,) = resume(tmp_path, "evaluate", *words, "reward.sources=[{path: org/reward}]").config.reward.sources
    assert (source.type, source.url) == ("model", None)


def test_a_run_without_progress_binds_nothing(tmp_path):
    start(tmp_path, "sft", *INPUTS, "train.seed=3")
    shutil.rmtree(tmp_path / "checkpoints")
    assert compose_stage("sft", [*INPUTS, f"run_dir={tmp_path}"]).config.train.seed == 0


def test_options_newer_than_a_run_take_their_declared_value():
    @dataclass
    class Entry:
        strict: bool = opt(True, "", before=False)

    @dataclass
    class Config:
        entry: Entry = section(Entry, "")
        entries: list[Entry] = opt([], "")
        limit: int = opt(3, "")

    found = with_newer_options(Config, {"entries": [{}, {"strict": True}]})
    assert found == {"entry": {"strict": False}, "entries": [{"strict": False}, {"strict": True}], "limit": 3}


def test_the_python_api_keeps_stored_settings_but_not_over_assignments(tmp_path):
    start(tmp_path, "sft", *INPUTS)
    edit_stored(tmp_path, lambda values: values["optim"].update(eps=0.125, max_grad_norm=0.25))
    config = api.compose("sft", INPUTS)
    config.run_dir = str(tmp_path)
    config.optim.eps = 0.5

    for edited, source in (config, config._composed), (replace(config), None):
        optim = compose_edited("sft", edited, source).config.optim
        assert (optim.eps, optim.max_grad_norm) == (0.5, 0.25)


def test_a_resumed_run_can_leave_the_split_of_vllm_to_the_plan(tmp_path):
    start(tmp_path, "grpo", *INPUTS, REWARD, "generation.engine=vllm", "generation.vllm.tensor_parallel=1")
    resumed = resume(tmp_path, "grpo", "generation.vllm.tensor_parallel=auto")
    assert resumed.values["generation"]["vllm"]["tensor_parallel"] == "auto"

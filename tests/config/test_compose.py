"""From the words of a command line to a config: what wins, what is refused, what comes from the environment."""

from __future__ import annotations

import re
from itertools import zip_longest
from pathlib import Path
from typing import Any

import pytest
import yaml

from rlhf_cli.commands.help import ALL, command_help, default_text
from rlhf_cli.config.applicable import applicable_options
from rlhf_cli.config.compose import Composed, compose_stage
from rlhf_cli.config.recipes import conf_dir, default_choices, options, recipes
from rlhf_cli.config.spelling import aliased
from rlhf_cli.config.switches import SWITCHES
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.automatic.descriptions import composed_default
from rlhf_cli.options.schema import STAGES, SftConfig, StageInfo, flatten, from_file, known_keys, to_dict
from rlhf_cli.options.schema.env_texts import variables
from rlhf_cli.runs.directory import freeze
from tests.support.stored_runs import take_directory


def sft(*words: str) -> Composed:
    return compose_stage("sft", list(words))


# --- what wins


def test_command_line_wins_over_recipe_over_group_over_schema(tmp_path: Path) -> None:
    """A group of the command line in what it sets, the rest is left to the recipe."""
    own = tmp_path / "sft.yaml"  # the stem of a shipped config, which must not hide this file
    own.write_text(
        "defaults: [{deepspeed: zero1}, {override /optim: noam}]\n"
        "optim: {lr: 3.0e-5, max_grad_norm: 0.5}\nlora: {enabled: false}\ndeepspeed: {json: {seed: 3}}\n"
    )
    config = sft(f"conf={own}", "train.seed=7").config
    assert (config.optim.schedule, config.optim.lr, config.train.seed) == ("inverse_sqrt", 3e-5, 7)
    assert (config.deepspeed.zero_stage, config.deepspeed.json["seed"]) == (1, 3)
    config = sft(f"conf={own}", "optim=noam", "lora=r16", "deepspeed=zero3", "optim.eps=1e-6").config
    assert (config.optim.lr, config.optim.eps, config.optim.max_grad_norm) == (1e-3, 1e-6, 0.5)
    assert config.lora.enabled
    assert (config.deepspeed.zero_stage, config.deepspeed.json["seed"]) == (3, 3)
    assert sft("deepspeed=zero0").config.deepspeed.json == {"zero_optimization": {"stage": 0}}, "nothing of zero2"


def test_the_config_of_a_run_repeats_it_elsewhere(tmp_path: Path) -> None:
    first = sft("conf=shakespeare_bpe", "deepspeed=zero3", "data.path=x.txt", "data.columns.prompt=question")
    take_directory(tmp_path / "run", "new", first.values | {"run_dir": str(tmp_path / "run")}).close()
    frozen = tmp_path / "run/config.yaml"
    assert sft(f"conf={frozen}").values == sft(f"conf={tmp_path / 'run'}").values == first.values
    changed = sft(f"conf={frozen}", "deepspeed=zero1", "optim.lr=1e-6").config
    assert changed.deepspeed.json == {"zero_optimization": {"stage": 1}}  # replaced, nothing left of zero3
    assert changed.optim.lr == 1e-6


@pytest.mark.parametrize("stage", list(STAGES.values()), ids=list(STAGES))
def test_everything_shipped_composes_and_is_described(stage: StageInfo) -> None:
    """Recipes compose in test_recipes."""
    groups = default_choices(stage)
    for chosen in zip_longest(*(options(group, stage) for group in groups)):
        words = [f"{group}={option}" for group, option in zip(groups, chosen, strict=True) if option]
        assert not compose_stage(stage.name, words).problems, words
    composed = compose_stage(stage.name, [])
    bare = dict(flatten(composed.values)) | composed.origin.chosen.replaced
    text = command_help(stage.name, ALL)
    shown = dict(re.findall(r"^  ([\w.]+)  \(.*, default (.*)\)$", text, re.MULTILINE))
    applicable = applicable_options(stage)
    for key, field in known_keys(stage.config).items():
        assert len(field.metadata["help"]) > 4, key
        if key in applicable and key != "deepspeed.json":  # which a bare command leaves to the group
            assert shown[aliased(stage, key)] == (composed_default(stage, key) or default_text(field, bare[key])), key
    for recipe in recipes(stage):
        head = [line for line in recipe.path.read_text().splitlines() if line.startswith("#")]
        assert head[1].startswith("# Hardware: "), recipe.name
        assert any(line.startswith(f"# Run:      rlhf {stage.name} conf={recipe.name}") for line in head), recipe.name
        assert any(line.startswith(f"# Override: rlhf {stage.name} conf={recipe.name}") for line in head), recipe.name


def test_no_file_in_conf_is_unused() -> None:
    shipped = {str(path.relative_to(conf_dir()).with_suffix("")) for path in conf_dir().rglob("*.yaml")}
    used = {stage.key for stage in STAGES.values()}
    for stage in STAGES.values():
        used |= {f"recipe/{stage.key}/{recipe.name}" for recipe in recipes(stage)}
        used |= {f"{group}/{option}" for group in default_choices(stage) for option in options(group, stage)}
    assert shipped == used


# --- words


@pytest.mark.parametrize(
    ("word", "key", "value"),
    [
        ("data.columns={prompt: Frage, response: Antwort}", "data.columns", {"prompt": "Frage", "response": "Antwort"}),
        ("data.columns.prompt=Größe (the first)", "data.columns", {"prompt": "Größe (the first)"}),
        ("data.columns.prompt=a=b {c}", "data.columns", {"prompt": "a=b {c}"}),
        ("data.row_format={prompt} -> {label}", "data.row_format", "{prompt} -> {label}"),
        ("data.path=a=b.txt", "data.path", "a=b.txt"),
        ("data.path=[a.txt,b.txt]", "data.path", ["a.txt", "b.txt"]),
        ("train.max_steps=1e3", "train.max_steps", 1000),
        ("++model.trainable.mode=lisa", "model.trainable.mode", "lisa"),
        ("deepspeed.json.zero_optimization.sub_group_size=1000000", "deepspeed.zero_stage", 2),  # merged into the group
    ],
)
def test_values_need_no_quotes(word: str, key: str, value: Any) -> None:
    composed = sft(word)
    found = composed.config
    for name in key.split("."):
        found = getattr(found, name)
    assert (composed.problems, found) == ([], value)


def test_what_a_recipe_brings_may_lie_idle() -> None:
    assert sft("conf=alpaca_qlora", "lora=none").problems == []


def test_every_key_in_our_tables_exists() -> None:
    known = {key for stage in STAGES.values() for key in known_keys(stage.config)}
    named = set(SWITCHES)
    for stage in STAGES.values():
        named |= {*stage.most_used.split(), *stage.not_applicable.split(), *(model.option for model in stage.inputs)}
        for entry in (*stage.may_change, *(stage.card_settings or ())):
            named |= {entry} if isinstance(entry, str) else {entry.entry, entry.option}
    assert [name for name in named if not any(key.startswith(name) for key in known)] == []


def test_what_does_not_fit_hides_no_other_problem() -> None:
    composed = sft("train.epochs=many", "optim.lrr=1", "lora=r16", "model.init=scratch", "model.path=1")
    assert {p.key for p in composed.problems} == {"train.epochs", "optim.lrr", "model.path"}
    assert {"lora.enabled", "data.path"} <= {p.key for p in composed.unmet}
    assert "model.path" not in {p.key for p in composed.unmet}, "once is enough"
    assert (sft().problems, {p.key for p in sft().unmet}) == ([], {"model.path", "data.path"})


# --- files


@pytest.mark.parametrize(
    ("text", "part"),
    [
        ("a: [1\n", "own.yaml:2 is not valid YAML"),
        ("- 1\n", "own.yaml must be a mapping"),
        ("defaults: [{optim: sgd}]\n", "defaults.optim: has no option 'sgd'; .* .in .*own.yaml"),
        ("defaults: [{ppo: x}]\n", "there is no ppo/x.yaml; searched: .* .in .*own.yaml:1"),
        ("defaults:\n- _self_\n- method: grpo\n", "defaults.method: is not a config group of `rlhf sft`.*own.yaml:3"),
        ("defaults: [{optim: 1}]\n", "each entry must be .*own.yaml:1"),
        ("defaults: [own]\n", "includes itself; .*own.yaml"),
        ("defaults: [{override /size: x}]\n", "In 'own.yaml': Could not override 'size'"),
        ("model: {path: '${a'}\n", "model.path: cannot be resolved: .*own.yaml:1"),
        ("stage: rm\n", "own.yaml is a config of `rlhf rm`"),
        ("optim: {lr: '${nowhere.at_all}'}\n", "optim.lr: .*key 'nowhere.at_all' not found .*own.yaml:1"),
        ("model: {path: '${oc.env:NOT_SET}'}\n", "model.path: .*'NOT_SET' not found.*own.yaml:1"),
    ],
)
def test_a_broken_file_is_one_clear_message(tmp_path: Path, text: str, part: str) -> None:
    path = tmp_path / "own.yaml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=part) as error:
        sft(f"conf={path}", "optim.lrr=1")
    assert "did you mean optim.lr?" in str(error.value), "other problems are told, too"


def test_problems_of_a_file_name_the_file(tmp_path: Path) -> None:
    path = tmp_path / "own.yaml"
    path.write_text("optim: {lrate: 1}\ntrain: {epochs: many}\ngeneration: 3\n")
    found = {problem.key: problem.message for problem in sft(f"conf={path}").problems}
    assert found.keys() == {"optim.lrate", "train.epochs", "generation"}
    for line, key in enumerate(["optim.lrate", "train.epochs", "generation"], start=1):
        assert found[key].endswith(f"(in {path}:{line})")


# --- the environment


def test_what_comes_from_the_environment_is_stored_as_a_reference(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = ["data.path=${oc.env:FOLDER}/rows.jsonl", "train.seed=${oc.env:SEED}", "data.packing=${oc.env:FLAG}"]
    words += ["optim.lr=${oc.env:RATE}", "model.dtype=${oc.env:NONE,fp32}", "model.path=${data.path}"]
    for name, value in {"FOLDER": "/secret", "SEED": "7", "RATE": "1e-3", "FLAG": "true"}.items():
        monkeypatch.setenv(name, value)
    composed = sft(*words)
    assert composed.problems + composed.unmet == []
    config = composed.config
    assert (config.data.path, config.data.packing) == ("/secret/rows.jsonl", True)
    assert (config.train.seed, config.optim.lr) == (7, 0.001)
    path = freeze(tmp_path, to_dict(config))
    stored = yaml.safe_load(path.read_text())
    assert stored["data"]["path"] == stored["model"]["path"] == "${oc.env:FOLDER}/rows.jsonl"
    assert (stored["train"]["seed"], stored["optim"]["lr"], stored["model"]["dtype"]) == (7, 0.001, "fp32")
    assert variables(path) == ["FOLDER"]
    assert from_file(SftConfig, path) == config
    monkeypatch.delenv("FOLDER")
    with pytest.raises(ConfigError, match=r"config.yaml refers to the environment variable FOLDER: not set on"):
        from_file(SftConfig, path)

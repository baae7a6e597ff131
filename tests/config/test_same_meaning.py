"""Every option and preset means the same as an argument, in a file, under `stages.NAME` and from Python."""

import json
import re
from functools import reduce

import pytest
import yaml

from rlhf_cli import api
from rlhf_cli.config.applicable import applicable_options
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.edited import compose_edited
from rlhf_cli.config.recipes import default_choices, options, recipes
from rlhf_cli.config.show import show_config
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.schema import STAGES, flatten
from rlhf_cli.options.schema.building import collect
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.options import fixed_choices

CANDIDATES = [True, False, 3, 5, 0.25, 4096, "text", ["text"], [3, 5], [0.25, 0.5], {"name": 3}, {"prompt": "text"}]
CANDIDATES += [[{"path": "org/other"}], [{"pattern": "x"}]]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def written(values, name="own.yaml"):
    with open(name, "w") as file:
        yaml.safe_dump(values, file)
    return f"conf={name}"


def nested(key, value):
    return reduce(lambda inner, name: {name: inner}, reversed(key.split(".")), value)


def outcome(compose, *arguments):
    """The values, and the problems without their places. From a file, an unread option may be only a warning."""
    try:
        composed = compose(*arguments)
    except ConfigError as error:
        return None, set(map(str, error.problems))
    problems = [*composed.problems, *composed.unmet, *composed.unread]
    return dict(flatten(composed.values)), {re.sub(r" \(in \S+\)$", "", str(problem)) for problem in problems}


def learned_reward(stage, key=None):
    """With it, the automatic values depend on which options are set."""
    return ["reward.sources=[{path: org/rm}]"] if stage.iterates and key != "reward.sources" else []


def other_value(stage, key, default):
    candidates = [*fixed_choices(stage.options[key].type), *CANDIDATES]
    fitting = (value for value in candidates if value != default and not collect(stage.config, nested(key, value))[1])
    return next(fitting, default)


def assigned(stage, words, key, value):
    config = api.compose(stage.name, words)
    *sections, name = key.split(".")
    section = reduce(getattr, sections, config)
    setattr(section, name, getattr(section, name) | value if isinstance(value, dict) else value)
    return compose_edited(stage.name, config, config._composed)


def differing_forms(stage, key, value):
    words = learned_reward(stage, key)
    argument = key + "=" + re.sub(r'"(\w+)":', r"\1:", json.dumps(value))
    expected = outcome(compose_stage, stage.name, [*words, argument])
    of_stage = {"stages": {stage.name: nested(key, value)}}
    forms = {
        "file": outcome(compose_stage, stage.name, [*words, written(nested(key, value))]),
        "stage's section": outcome(compose_stage, stage.name, [*words, written(of_stage)]),
        "stage's argument": outcome(compose_stage, stage.name, [*words, f"stages.{stage.name}.{argument}"]),
    }
    if key in stage.options:
        forms["Python"] = outcome(assigned, stage, words, key, value)
    if key in default_choices(stage):
        for entry in (key, f"{key}@stages.{stage.name}.{key}"):
            forms[entry] = outcome(compose_stage, stage.name, [*words, written({"defaults": [{entry: value}]})])
    return [f"{argument}: {form}" for form, found in forms.items() if found != expected]


def differing_forms_of_options(stage, keys):
    defaults = compose_stage(stage.name, []).values
    values = {key: other_value(stage, key, option_in(defaults, key)) for key in keys}
    return [form for key, value in values.items() for form in differing_forms(stage, key, value)]


@pytest.mark.slow
def test_the_first_option_of_each_type_means_the_same_everywhere():
    seen = set()
    for stage in STAGES.values():
        keys = []
        for key in applicable_options(stage):
            kind = re.sub(r"Literal\[.*?\]", "Literal", str(stage.options[key].type))
            if kind not in seen:
                seen.add(kind)
                keys.append(key)
        assert differing_forms_of_options(stage, keys) == []


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize("name", STAGES)
def test_every_option_means_the_same_everywhere(name):
    assert differing_forms_of_options(STAGES[name], applicable_options(STAGES[name])) == []


@pytest.mark.slow
@pytest.mark.exhaustive_cases("rm", "dpo", "kto", "ppo", "grpo", "raft", "distill")
@pytest.mark.parametrize("name", [name for name, stage in STAGES.items() if default_choices(stage)])
def test_a_preset_means_the_same_everywhere(name):
    stage = STAGES[name]
    presets = [(group, choice) for group in default_choices(stage) for choice in options(group, stage)]
    assert [form for preset in presets for form in differing_forms(stage, *preset)] == []


@pytest.mark.parametrize("name", STAGES)
@pytest.mark.exhaustive_cases("rm", "dpo", "kto", "ppo", "distill")
def test_a_printed_config_composes_to_itself_under_any_name(name, tmp_path, capsys):
    stage = STAGES[name]
    commands = [learned_reward(stage), *([f"conf={recipe.name}"] for recipe in recipes(stage)[:1])]
    if stage.trains:
        commands.append(["lora.r=4", "deepspeed=zero3_offload"])
    for words in commands:
        show_config(name, [*words, "run_dir=runs/mine", "resume=redo"])
        printed = capsys.readouterr().out
        for file_name in ("config.yaml", "other.yaml"):
            (tmp_path / file_name).write_text(printed)
            again = compose_stage(name, [f"conf={file_name}"])
            assert (again.values, again.problems, again.unread) == (yaml.safe_load(printed), [], [])

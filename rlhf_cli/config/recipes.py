"""The files below conf/ (stages, groups, recipes), and the one that `conf=` names. Without Hydra, so help is quick."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from rlhf_cli.common.bundled import conf_dir as conf_dir
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema import StageInfo, flatten, known_keys
from rlhf_cli.options.schema.options import nearest


class Recipe(NamedTuple):
    """name: as in conf=NAME; path: the file; purpose: its first line."""

    name: str
    path: Path
    purpose: str


def recipes(stage: StageInfo) -> list[Recipe]:
    paths = sorted((conf_dir() / "recipe" / stage.key).glob("*.yaml"))
    return [Recipe(path.stem, path, path.read_text("utf-8").partition("\n")[0].lstrip("# ")) for path in paths]


def examples(stage: StageInfo) -> list[str]:
    """Commands, from the head of the stage's file."""
    lines = (conf_dir() / f"{stage.key}.yaml").read_text(encoding="utf-8").splitlines()
    return [line.removeprefix("#   ") for line in lines if line.startswith("#   rlhf ")]


def options(group: str, stage: StageInfo) -> list[str]:
    """The choices of a config group that set nothing but options of this stage, e.g. deepspeed -> zero0, zero1 ..."""
    first_two = lambda key: key.split(".")[:2]  # of deepspeed.json.zero_optimization.stage: deepspeed.json, the option
    known = [first_two(key) for key in known_keys(stage.config)]
    fits = lambda option: all(first_two(key) in known for key, _ in flatten(group_config(group, option)))
    return [path.stem for path in sorted((conf_dir() / group).glob("*.yaml")) if fits(path.stem)]


@cache
def group_config(group: str, option: str) -> dict[str, Any]:
    """What a choice of a group sets: {section: options}. Read once, so it must not be changed."""
    text = (conf_dir() / group / f"{option}.yaml").read_text(encoding="utf-8")
    values = yaml.safe_load(text) or {}
    return values if "@package _global_" in text else {group: values}


@cache
def default_choices(stage: StageInfo) -> dict[str, str]:
    """The groups of a stage, and what it takes of each when nobody chooses another."""
    entries = yaml.safe_load((conf_dir() / f"{stage.key}.yaml").read_text(encoding="utf-8"))["defaults"]
    return {group: option for entry in entries for group, option in entry.items()}


def default_values(stage: StageInfo) -> dict[str, Any]:
    """What these groups set, by full names; over the schema's own defaults."""
    return {key: value for choice in default_choices(stage).items() for key, value in flatten(group_config(*choice))}


def wrong_choice(stage: StageInfo, group: str, option: str) -> str | None:
    """What is wrong with choosing `option` of `group`, or None."""
    groups = default_choices(stage)
    if group not in groups:
        return f"is not a config group of `rlhf {stage.name}`; groups: {', '.join(groups) or 'none'}"
    allowed = options(group, stage)
    if option not in allowed:
        return f"has no option {option!r}; {nearest(option, allowed)}allowed: {', '.join(allowed)}"
    return None


def find_recipe(stage: StageInfo, conf: str) -> Path:
    """conf: a shipped name, a path that ends in .yaml or .yml, or a run directory. Raises ConfigError."""
    if conf.lower().endswith((".yaml", ".yml")):
        path = Path(conf).expanduser()
        if not path.is_file():
            raise ConfigError(Problem("conf", f"no such file: {path}"))
        return path
    shipped = {recipe.name: recipe.path for recipe in recipes(stage)}
    if conf in shipped:
        return shipped[conf]
    if (Path(conf) / "config.yaml").is_file():
        return Path(conf) / "config.yaml"
    known = f"{nearest(conf, shipped)}shipped: {', '.join(shipped) or 'none yet'}"
    own = "To use your own file, give its path: conf=my/own.yaml"
    raise ConfigError(Problem("conf", f"no recipe {conf!r} for `rlhf {stage.name}`; {known}. {own}"))

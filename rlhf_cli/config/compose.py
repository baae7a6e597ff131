"""From the words of a command line to a stage's config. Each layer wins over those before it: schema, groups, recipe,
command line. On resume, the run's stored values replace all that the user did not set (`config/stored.py`).

The words have Hydra's grammar; OmegaConf merges the layers and resolves `${...}`.
"""

from __future__ import annotations

import dataclasses
import os
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException
from omegaconf.resolvers import oc

from rlhf_cli.config.choices import Origin
from rlhf_cli.config.hints.advice import as_text
from rlhf_cli.config.hints.messages import described, misplaced_value, positional, unknown_choice, unknown_option
from rlhf_cli.config.recipes import LoadedRecipe, default_choices, group_config, load_recipe
from rlhf_cli.config.run_dir import has_progress
from rlhf_cli.config.spelling import Spelling, canonical, conflicts
from rlhf_cli.config.stored import assigned, restore, upgraded
from rlhf_cli.errors import ConfigError, Problem, within
from rlhf_cli.schema import STAGES, StageInfo, flatten, known_keys, to_dict
from rlhf_cli.schema.options import collect, filled

FREE_FORM = (
    "deepspeed.json.",
    "data.columns.",
    "data.chat_template_kwargs.",
    "model.processor_kwargs.",
    "ppo.advantage_kwargs.",
    "ppo.loss_kwargs.",
    "dpo.loss_kwargs.",
)
SLOWEST = 20.0  # seconds in which ${...} must be resolved; it takes a quarter of one
# How an option begins: the setting with which it is read, and whether that is on. One that is typed is refused when
# nothing would read it; a recipe may keep those that another word switches off.
SWITCHES = {
    "lora.": ("lora.enabled=true (or lora=r16)", lambda c: c.lora.enabled),
    "model.arch.": ("model.init=scratch", lambda c: c.model.init == "scratch"),
    "model.tokenizer.vocab_size": ("model.tokenizer.train=bpe|word|char", lambda c: c.model.tokenizer.train != "none"),
    "model.trainable.last_layers": (
        "model.trainable.mode=last_layers",
        lambda c: c.model.trainable.mode == "last_layers",
    ),
    "model.trainable.patterns": ("model.trainable.mode=patterns", lambda c: c.model.trainable.mode == "patterns"),
    "model.trainable.lisa_": ("model.trainable.mode=lisa", lambda c: c.model.trainable.mode == "lisa"),
    "optim.min_lr_ratio": ("optim.schedule=linear or cosine", lambda c: c.optim.schedule in ("linear", "cosine")),
    "optim.min_warmup_steps": (
        "optim.warmup_ratio > 0",
        lambda c: c.optim.warmup_ratio > 0 or c.optim.min_warmup_steps == 0,  # none at all may be said of both
    ),
    "train.early_stopping.min_delta": (
        "train.early_stopping.patience > 0",
        lambda c: c.train.early_stopping.patience > 0,
    ),
    "generation.num_prompts": ("generation.prompts=[]", lambda c: not c.generation.prompts),
    "ppo.clip_range_high": ("ppo.loss=clip", lambda c: c.ppo.loss == "clip" or c.ppo.clip_range_high is None),
    "logging.wandb_project": ("logging.wandb=true", lambda c: c.logging.wandb),
    "logging.mlflow_experiment": ("logging.mlflow=true", lambda c: c.logging.mlflow),
    "logging.trackio_project": ("logging.trackio=true", lambda c: c.logging.trackio),
}
# Those that are also rejected in the user's own file, since the user would take them to be part of the loss.
SWITCHED_IN_FILES = ("ppo.clip_range_high",)


class Composed(NamedTuple):
    """config: the typed config, with defaults where a value does not fit; values: the same as plain values;
    recipe: the name for the run directory; problems: words that cannot be right (typos, types, choices);
    unmet: what the sections' checks find, required values among it; origin: what the user set;
    notes: for the user, about stored values that replace today's defaults; spelling: the user's names for options."""

    config: Any
    values: dict[str, Any]
    recipe: str | None
    problems: list[Problem]
    unmet: list[Problem]
    origin: Origin
    notes: list[str]
    spelling: Spelling


def compose_stage(stage_name: str, words: list[str], run_dir: Path | None = None) -> Composed:
    """Compose and check a config without stopping at the first problem.

    words: the command line after the stage, e.g. ["conf=hh_rlhf_llama_7b", "optim.lr=1e-5"].
    run_dir: overrides the config's (sweeps).
    Raises ConfigError for a recipe that cannot be read, and for `${...}` that cannot be resolved.
    """
    stage = STAGES[stage_name]
    confs = [word.removeprefix("conf=") for word in words if word.startswith("conf=")]
    written, choices, problems = _parse_words(stage, [word for word in words if not word.startswith("conf=")])
    typed = {canonical(stage, key): value for key, value in written.items()}
    problems += conflicts(stage, written)
    if len(confs) > 1:
        problems.append(Problem("conf", f"is given {len(confs)} times; name one recipe"))
    try:
        recipe = load_recipe(stage, confs[0]) if len(confs) == 1 else LoadedRecipe()
        spelling = Spelling(stage, (*(() if recipe.is_shipped or recipe.frozen else recipe.written), *written))
        merged, unknown = _split_unknown(stage.config, _merge(stage, recipe, choices, typed))
        config, unfit, unmet = collect(stage.config, merged)
        unfit = _unknown_options(spelling, unknown) + unfit
        origin = _origin(stage, recipe, choices, typed)
        notes: list[str] = []
        if resumed := _resumed_run(config, run_dir):
            values, notes = restore(to_dict(config), origin, resumed, spelling.shown)
            config, stored_unfit, unmet = collect(stage.config, values)
            unfit += [Problem(key, f"{message} (in {resumed / 'config.yaml'})") for key, message in stored_unfit]
    except ConfigError as error:
        raise ConfigError(problems + error.problems) from None

    def with_origin(problem: Problem) -> Problem:
        """Name the recipe's file where the value stands there."""
        is_there = any(f"{key}.".startswith(f"{problem.key}.") for key, _ in flatten(recipe.values))
        where = f" (in {recipe.path})" if is_there and problem.key not in typed else ""
        return Problem(problem.key, f"{problem.message}{where}")

    given = {key: as_text(value) for key, value in written.items()}
    for key, message in spelling.applied(map(with_origin, unfit)):
        problems.append(Problem(key, message + misplaced_value(stage.name, key, given)))
    in_own_file = {} if recipe.is_shipped or recipe.frozen else dict(flatten(recipe.values))
    for key in dict.fromkeys([*typed, *(key for key in SWITCHED_IN_FILES if key in in_own_file)]):
        for options, (setting, is_on) in SWITCHES.items():
            if key.startswith(options) and not setting.startswith(key) and not is_on(config):
                unused = Problem(key, f"is only used with {setting}; set that, or remove this option")
                problems += spelling.applied([with_origin(unused)])
    wrong = {canonical(stage, problem.key) for problem in problems}
    unmet = spelling.applied(with_origin(problem) for problem in unmet if problem.key not in wrong)
    return Composed(config, to_dict(config), recipe.name, problems, unmet, origin, notes, spelling)


def compose_edited(stage_name: str, config: Any, source: Composed | None) -> Composed:
    """Check a config that a Python program has built or edited, and restore the stored values if it resumes a run.

    source: what `config` was composed as before the edits; None if it was built from the schema's defaults.
    """
    schema = STAGES[stage_name].config
    values = to_dict(config)
    origin = source.origin if source else Origin(stage_name, None, {}, {})
    notes = source.notes if source else []
    spelling = source.spelling if source else Spelling(STAGES[stage_name])
    edited, unfit, unmet = collect(schema, values)
    if not unfit and (resumed := _resumed_run(edited, None)):
        initial = source.values if source else to_dict(schema())
        origin = origin._replace(given=assigned(schema, to_dict(edited), initial, origin.given))
        values, more_notes = restore(to_dict(edited), origin, resumed, spelling.shown)
        edited, unfit, unmet = collect(schema, values)
        notes = more_notes or notes
    return Composed(
        edited, to_dict(edited), None, spelling.applied(unfit), spelling.applied(unmet), origin, notes, spelling
    )


def _split_unknown(schema: Any, values: dict[str, Any], prefix: str = "") -> tuple[dict[str, Any], dict[str, Any]]:
    """The nested values that the schema has a place for, and the others by full key."""
    types = {field.name: field.type for field in dataclasses.fields(schema)}
    known: dict[str, Any] = {}
    unknown: dict[str, Any] = {}
    for name, value in values.items():
        key = f"{prefix}{name}"
        if name not in types:
            unknown |= flatten({key: value})
        elif not dataclasses.is_dataclass(types[name]):
            known[name] = value
        elif isinstance(value, dict):
            known[name], inner = _split_unknown(types[name], value, f"{key}.")
            unknown |= inner
        else:  # such as `model: org/name`
            unknown[key] = value
    return known, unknown


def _unknown_options(spelling: Spelling, unknown: dict[str, Any]) -> list[Problem]:
    """Problems with the keys of a file, or of `section={...}`."""
    given: dict[str, str | None] = {"conf": None}  # the file may have made the settings that a suggestion needs
    given |= {spelling.of(key): as_text(value) for key, value in unknown.items()}
    stage = spelling.stage.name
    return [Problem(key, unknown_option(stage, spelling.of(key), given, quote_value=False)) for key in unknown]


def _resumed_run(config: Any, run_dir: Path | None) -> Path | None:
    """The run directory that this config resumes, if any."""
    if run_dir is None and config.run_dir:
        run_dir = Path(config.run_dir).expanduser()
    return run_dir if run_dir is not None and config.resume != "never" and has_progress(run_dir) else None


def _origin(stage: StageInfo, recipe: LoadedRecipe, choices: dict[str, str], typed: dict[str, Any]) -> Origin:
    given = OmegaConf.create({} if recipe.is_shipped else recipe.values)
    for key, value in typed.items():
        OmegaConf.update(given, key, value, merge=True, force_add=True)
    values: Any = OmegaConf.to_container(given, resolve=False)
    if recipe.is_shipped:
        return Origin(stage.name, recipe.name, choices, values)
    return Origin(stage.name, None, recipe.choices | choices, values)


# --- the command line


def _parse_words(stage: StageInfo, words: list[str]) -> tuple[dict[str, Any], dict[str, str], list[Problem]]:
    """({key as written: value}, {group: option}, problems), each word checked against the schema before anything is
    composed, so that all mistakes are reported together.

    A leading + or ++ is allowed and means nothing: options are checked the same way, however they are written.
    """
    parser, known, groups = OverridesParser.create(), known_keys(stage.config), default_choices(stage)
    typed: dict[str, Any] = {}
    choices: dict[str, str] = {}
    problems: list[Problem] = []
    given: dict[str, str | None] = dict(word.lstrip("+").partition("=")[::2] for word in words)
    for word in words:
        if "=" not in word.lstrip("="):
            problems.append(_not_an_assignment(stage, word))
            continue
        key, text = word.lstrip("+").split("=", 1)
        name = canonical(stage, key)
        hint = "str" if name.startswith("data.columns.") else str(known[name].type) if name in known else ""
        is_mapping = text.startswith("{") and _is_section(stage, name)
        if not (hint or is_mapping or name.startswith((*FREE_FORM, "~")) or key in groups):
            problems.append(Problem(key, unknown_option(stage.name, key, given)))
            continue
        wrong = None
        try:
            override = _parse(parser, key, text, hint or "str" * (key in groups and not is_mapping))
        except HydraException as error:
            reason = str(error).splitlines()[0].removeprefix("Error parsing override ").strip()
            tip = f"Quote values that contain , = or brackets: '{key}=\"...\"'"
            problems.append(Problem(key, f"cannot be read: {reason}. {tip}"))
            continue
        if override.is_delete():
            key, wrong = key.lstrip("~"), "cannot be deleted; set it to null"
        elif override.is_sweep_override():
            wrong = f"has several values ({text}); add -m for a sweep, or write a list: [{text}]"
        elif is_mapping:
            typed |= _options_in(stage, key, override.value())
        elif key in groups:
            wrong = unknown_choice(stage.name, key, text)
            choices |= {} if wrong else {key: text}
        elif hint.startswith("list[") and isinstance(override.value(), dict):
            wrong = f"got one mapping; allowed: a list of them, in brackets: {key}=[{text}]"
        else:
            typed[key] = override.value()
        if wrong:
            problems.append(Problem(key, wrong))
    return typed, choices, problems


def _is_section(stage: StageInfo, name: str) -> bool:
    return any(known.startswith(f"{name}.") for known in known_keys(stage.config))


def _options_in(stage: StageInfo, key: str, value: Any) -> dict[str, Any]:
    """The options that `section={name: value}` sets, by full key."""
    if not (isinstance(value, dict) and _is_section(stage, canonical(stage, key))):
        return {key: value}
    options: dict[str, Any] = {}
    for name, inner in value.items():
        options |= _options_in(stage, f"{key}.{name}", inner)
    return options


def _parse(parser: OverridesParser, key: str, text: str, hint: str) -> Any:
    """A word in Hydra's grammar. A text option takes any text: {prompt}{label}, a=b, 50% ... need no quotes."""
    quoted = '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
    is_text = ("str" in hint or "FunctionName" in hint) and not hint.startswith("dict")
    try:
        override = parser.parse_override(f"{key}={text}")
    except HydraException:
        if not is_text:
            raise
        return parser.parse_override(f"{key}={quoted}")
    is_container = not override.is_sweep_override() and isinstance(override.value(), dict | list)
    return parser.parse_override(f"{key}={quoted}") if is_text and is_container and "list" not in hint else override


def _not_an_assignment(stage: StageInfo, word: str) -> Problem:
    tips = {"~": " (~ is not supported; set the option to null)", "=": " (no spaces around =)"}
    tip = tips.get(word[:1], "")
    if not word.startswith("=") and (advice := positional(stage.name, word)):
        tip = f"; did you mean {described(advice)}?"
    return Problem("", f"{word!r} is not of the form key=value{tip}")


# --- layers


@cache
def _schema_defaults(stage: StageInfo) -> DictConfig:
    """The first layer. Built once, so it must not be changed; a merge copies it."""
    return OmegaConf.create(to_dict(stage.config()))


def _merge(stage: StageInfo, recipe: LoadedRecipe, choices: dict[str, str], typed: dict[str, Any]) -> Any:
    """Plain values without `${...}`. Texts remember the environment variables that they come from (FromEnv)."""
    if recipe.frozen:  # complete; a newly chosen group replaces its section
        stored = upgraded(stage.config, recipe.values)
        layers = [{section: values for section, values in stored.items() if section not in choices}]
    else:  # a group from the command line wins over the recipe, in what it sets
        groups = default_choices(stage) | recipe.choices
        layers = [group_config(*choice) for choice in groups.items() if choice[0] not in choices]
        layers.append(recipe.values)
    layers += [group_config(*choice) for choice in choices.items()]

    def resolved() -> Any:
        config = OmegaConf.merge(_schema_defaults(stage), *layers)
        for key, value in typed.items():
            OmegaConf.update(config, key, value, merge=True, force_add=True)
        if stage.alias:  # for ${grpo.NAME}
            OmegaConf.update(config, stage.alias, f"${{{stage.stage}}}", force_add=True)
        as_written = lambda name, *default: f"${{oc.env:{name}}}" if name in os.environ else oc.env(name, *default)
        OmegaConf.register_new_resolver("oc.env", as_written, replace=True)
        try:
            values: Any = OmegaConf.to_container(config, resolve=True)
            return filled({key: value for key, value in values.items() if canonical(stage, key) == key})
        finally:
            OmegaConf.register_new_resolver("oc.env", oc.env, replace=True)

    try:
        return within(SLOWEST, resolved)
    except TimeoutError as error:
        reason = f"{error}; check for circular or deeply nested ${{...}} references"
    except OmegaConfBaseException as error:
        reason = str(error).splitlines()[0].removeprefix("KeyError raised while resolving interpolation: ")
    where = f" ({recipe.path})" if recipe.path else ""
    raise ConfigError(Problem("", f"the config cannot be composed{where}: {reason}"))

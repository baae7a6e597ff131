"""Merge the layers of a config, apply the command line, and resolve `${...}`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from datetime import datetime
from functools import cache
from typing import Any, NamedTuple

from omegaconf import DictConfig, ListConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException
from omegaconf.resolvers import oc

from rlhf_cli.config.applicable import has_option
from rlhf_cli.config.hydra_internals import using_resolvers
from rlhf_cli.config.layers import BY_STAGE, VARS, Layer
from rlhf_cli.config.spelling import aliased, canonical
from rlhf_cli.config.words import ANY_VALUE, Words, list_of
from rlhf_cli.errors import ConfigError, Problem, within
from rlhf_cli.options.schema import STAGES, StageInfo, flatten, to_dict
from rlhf_cli.options.schema.options import filled, nearest

SLOWEST = 20.0  # seconds in which each pass must resolve ${...}; a pass takes about 0.25 s
ABSENT = object()


class Sources(NamedTuple):
    """Where the values of a config came from. by_key: the last layer that sets each full key, the latest last."""

    stage: StageInfo
    by_key: dict[str, Layer]

    def layer(self, key: str) -> Layer | None:
        """The last layer that sets `key`, a part of it or what contains it; None for a default."""
        name = f"{key.partition('[')[0]}."
        related = (layer for k, layer in reversed(self.by_key.items()) if _overlap(f"{k}.", name))
        return next(related, None)

    def place(self, key: str) -> str | None:
        """FILE:LINE if the value stands in a file."""
        layer = self.layer(key)
        return layer.place(key, aliased(self.stage, key)) if layer and layer.file else None


class Merged(NamedTuple):
    """A config before it is checked against the schema.

    Attributes:
        values: Plain values without `${...}`. Texts remember the environment variables that they come from (FromEnv).
        unresolved: Problems with `${...}`; those options are left out of `values`.
        problems: With words that change or delete what is not there.
        uses_time: Whether a value has `${now:...}`.
        run_dir_time: Its patterns in `run_dir`.
    """

    values: dict[str, Any]
    sources: Sources
    unresolved: list[Problem]
    problems: list[Problem]
    uses_time: bool
    run_dir_time: str


def merge(stage: StageInfo, layers: Sequence[Layer], words: Words, hydra: Mapping[str, str], now: datetime) -> Merged:
    """Raises ConfigError if layers have a list and a mapping under one key, or if resolving does not end.

    Args:
        hydra: The values of `${hydra:KEY}`.
        now: The time of `${now:...}`.
    """
    config = _schema_defaults(stage).copy()
    sources = Sources(stage, {})
    for layer in layers:
        with _located(lambda key, layer=layer: f" (in {layer.place(key)})"):  # type: ignore[misc]
            config.merge_with(layer.values)
        _note(sources, layer)
    is_for_others = _for_other_stages(stage, layers, sources)
    with _located(lambda key: ""):
        problems = _apply_deletions(stage, config, words, layers, sources)
        problems += _apply_assignments(stage, config, words, sources)
        _update_skipped(config, words, is_for_others)
    if stage.alias:  # for ${grpo.NAME}
        config[stage.alias] = f"${{{stage.stage}}}"

    unresolved: list[Problem] = []
    patterns = []

    def time(pattern: object) -> str:
        patterns.append(pattern)
        return now.strftime(str(pattern))

    def hydra_value(key: str, available: Mapping[str, str] = hydra) -> str:
        if key not in available:
            raise KeyError(f"${{hydra:{key}}} is not available; allowed: {', '.join(available)}")
        return available[key]

    def shared_hydra_value(key: str) -> str:
        return hydra_value(key, {name: value for name, value in hydra.items() if name != "job.name"})

    def resolve() -> dict[str, Any]:
        names = [str(name) for name in config if name not in (VARS, BY_STAGE, stage.alias)]
        return _resolved(config, names, "", is_for_others, unresolved)

    # Set and restore the resolvers in this thread: the worker thread keeps running after a timeout.
    try:
        if BY_STAGE in config:
            with using_resolvers({"oc.env": _as_reference, "now": _not_shared, "hydra": shared_hydra_value}):
                within(SLOWEST, lambda: _guard_other_stages(stage, config))
        with using_resolvers({"oc.env": _as_reference, "now": time, "hydra": hydra_value, "not_shared": _not_shared}):
            values = within(SLOWEST, resolve)
            num_patterns = len(patterns)
            if patterns and "run_dir" in values:
                OmegaConf.select(config, "run_dir")  # which adds its patterns once more
    except TimeoutError as error:
        reason = f"{error}; check for circular or deeply nested ${{...}} references"
        files = dict.fromkeys(str(layer.file.path) for layer in layers if layer.file and not layer.file.is_shipped)
        where = f" ({', '.join(files)})" if files else ""
        raise ConfigError(Problem("", f"the config cannot be composed{where}: {reason}")) from None
    return Merged(
        filled(values), sources, unresolved, problems, bool(patterns), "".join(map(str, patterns[num_patterns:]))
    )


def serves_several_stages(layers: Sequence[Layer]) -> bool:
    return any(BY_STAGE in layer.values for layer in layers)


@cache
def _schema_defaults(stage: StageInfo) -> DictConfig:
    """The first layer. Built once, so it must not be changed."""
    return OmegaConf.create(to_dict(stage.config()))


def _overlap(first: str, second: str) -> bool:
    return first.startswith(second) or second.startswith(first)


def _note(sources: Sources, layer: Layer) -> None:
    for key, value in flatten(layer.values):
        if value != "???" and (value != {} or sources.layer(key) is None):  # neither replaces a value
            sources.by_key.pop(key, None)
            sources.by_key[key] = layer


@contextmanager
def _located(where: Callable[[str], str]) -> Iterator[None]:
    try:
        yield
    except RecursionError:
        raise ConfigError(Problem("", f"the config is nested too deeply{where('')}")) from None
    except (OmegaConfBaseException, TypeError, ValueError, IndexError) as error:
        key = str(getattr(error, "full_key", None) or "")
        raise ConfigError(Problem(key, f"cannot be merged: {str(error).splitlines()[0]}{where(key)}")) from None


def _apply_deletions(
    stage: StageInfo, config: DictConfig, words: Words, layers: Sequence[Layer], sources: Sources
) -> list[Problem]:
    """Apply each ~KEY of the command line. A deleted option has the stage's default again."""
    problems = []
    for written, expected in words.deleted.items():
        key = canonical(stage, written)
        value = _unresolved_value(config, key)
        if value is ABSENT:
            problems.append(Problem(written, "cannot be deleted, since no file sets it"))
        elif expected is not ANY_VALUE and not is_same(value, expected):
            problems.append(Problem(written, f"is not {expected!r}, so it is not deleted; write ~{written}"))
        else:
            parent, _, name = key.rpartition(".")
            section = OmegaConf.select(config, parent)
            del section[int(name) if isinstance(section, ListConfig) else name]
            if any(f"{option}.".startswith(f"{key}.") for option in stage.options):  # not an entry of a mapping
                defaults = _schema_defaults(stage).copy()
                defaults.merge_with(*(layer.values for layer in layers if layer.is_preset))
                OmegaConf.update(config, key, _unresolved_value(defaults, key))
            _note(sources, Layer({key: None}))
    return problems


def _apply_assignments(stage: StageInfo, config: DictConfig, words: Words, sources: Sources) -> list[Problem]:
    """Apply each KEY=VALUE of the command line. Variables come first, since other values may refer to them."""
    problems = []
    variables = {key: value for key, value in words.written.items() if key.startswith(f"{VARS}.")}
    for written, value in (variables | words.by_stage | words.written).items():
        key = canonical(stage, written)
        if key.startswith(f"{VARS}.") and written not in words.added and _unresolved_value(config, key) is ABSENT:
            known = [name for name in sources.by_key if name.startswith(f"{VARS}.")]
            problems.append(Problem(key, f"is in no config file; {nearest(key, known)}to add it, write +{key}=..."))
        _copy_referenced_sections(config, key)
        if message := _missing_entry(stage, config, key):
            problems.append(Problem(written, message))
            continue
        OmegaConf.update(config, key, value, merge=True, force_add=True)
        _note(sources, Layer({key: value}))
    return problems


def _update_skipped(config: DictConfig, words: Words, is_for_others: Callable[[str], bool]) -> None:
    """Override a file's options for other stages, so that `${train.seed}` has the same value in every stage."""
    for skipped in words.skipped:
        for key, value in flatten(skipped.values):
            if is_for_others(key):
                OmegaConf.update(config, key, value, merge=True)


def _missing_entry(stage: StageInfo, config: DictConfig, key: str) -> str | None:
    """Return an error message if a key names a list entry that does not exist."""
    option = list_of(stage, key)
    if option is None:
        return None
    index = key.removeprefix(f"{option}.").partition(".")[0]
    if _unresolved_value(config, f"{option}.{index}") is not ABSENT:
        return None
    entries = _unresolved_value(config, option)
    reason = f"it has {len(entries)}, counted from 0" if isinstance(entries, list) else "it is not a list"
    return f"{option} has no entry {index}: {reason}; give the list first"


def _copy_referenced_sections(config: DictConfig, key: str) -> None:
    """Replace `optim: ${vars.optim}` by its content, which setting one option of it would otherwise discard."""
    section: Any = config
    for name in key.split(".")[:-1]:
        place: Any = _index(section, name) if isinstance(section, ListConfig) else name
        if place is None or not (isinstance(place, int) or (isinstance(section, DictConfig) and name in section)):
            return
        if OmegaConf.is_interpolation(section, place) and OmegaConf.is_config(section[place]):
            section[place] = OmegaConf.to_container(section[place])
        section = section[place]


def _index(entries: Sized, name: str) -> int | None:
    """The position in a list that a part of a key stands for, if there is one."""
    return int(name) if name.removeprefix("-").isdecimal() and -len(entries) <= int(name) < len(entries) else None


def _guard_other_stages(stage: StageInfo, config: DictConfig) -> None:
    """Make `${stages.OTHER.KEY}` fail if that value depends on which stage is running, rather than give a wrong one."""
    shared = OmegaConf.create({name: _unresolved_value(config, name) for name in (VARS, BY_STAGE) if name in config})
    for key, value in flatten(_unresolved_value(shared, BY_STAGE), f"{BY_STAGE}."):
        if "${" in str(value) and not key.startswith(f"{BY_STAGE}.{stage.name}."):
            try:
                selected = OmegaConf.select(shared, key)
                if OmegaConf.is_config(selected):
                    OmegaConf.to_container(selected, resolve=True)
            except (OmegaConfBaseException, RecursionError):
                OmegaConf.update(config, key, f"${{not_shared:{key}}}", merge=False)


def _not_shared(key: str) -> None:
    raise KeyError(
        f"{key} can be read by another stage only if it depends on nothing but `{VARS}`, `{BY_STAGE}` and the"
        f" environment, and all of those exist; move what it needs to `{VARS}`"
    )


def _unresolved_value(config: DictConfig, key: str) -> Any:
    value: Any = OmegaConf.to_container(config)
    for name in key.split("."):
        if isinstance(value, list) and (index := _index(value, name)) is not None:
            value = value[index]
        else:
            value = value.get(name, ABSENT) if isinstance(value, dict) else ABSENT
    return value


def is_same(value: object, typed: object) -> bool:
    """A file's 1e-5 is still text here."""
    try:
        return value == typed or (isinstance(value, str) and float(value) == typed)
    except ValueError:
        return False


def _for_other_stages(stage: StageInfo, layers: Sequence[Layer], sources: Sources) -> Callable[[str], bool]:
    """Whether a key is skipped: a file's top level sets it, and only other stages that are under `stages` have it."""
    listed = {STAGES[name] for layer in layers for name in layer.values.get(BY_STAGE, ()) if name in STAGES}

    def is_for_others(key: str) -> bool:
        layer = sources.by_key.get(key)
        if not listed or layer is None or layer.file is None or layer.section:
            return False
        return not has_option(stage, key) and any(has_option(other, key) for other in listed)

    return is_for_others


def _resolved(
    section: DictConfig, names: Sequence[Any], prefix: str, is_skipped: Callable[[str], bool], problems: list[Problem]
) -> dict[str, Any]:
    """Resolve one option after the other, so that every one that fails is reported."""
    values: dict[str, Any] = {}
    for name in names:
        key = f"{prefix}{name}"
        if is_skipped(key):
            continue
        try:
            value = "???" if OmegaConf.is_missing(section, name) else section[name]
            if isinstance(value, DictConfig) and value and not OmegaConf.is_interpolation(section, name):
                if inner := _resolved(value, list(value), f"{key}.", is_skipped, problems):
                    values[name] = inner
            else:
                values[name] = OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value
        except (OmegaConfBaseException, RecursionError) as error:
            reason = str(error).splitlines()[0].removeprefix("KeyError raised while resolving interpolation: ")
            problems.append(Problem(key, f"cannot be resolved: {reason}"))
    return values


def _as_reference(name: str, *default: Any) -> Any:
    """`oc.env`, which leaves a variable that is set for `filled`, so that its value is never stored."""
    return f"${{oc.env:{name}}}" if name in os.environ else oc.env(name, *default)

"""Replace the path in `deepspeed.json=FILE` by layers with the file's content, which is what a run then stores."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.config.choices import Origin
from rlhf_cli.config.deepspeed_settings import Translation, translate
from rlhf_cli.config.interpolation import resolve
from rlhf_cli.config.layers import Layer, Source, is_same
from rlhf_cli.config.merge import Merged
from rlhf_cli.config.search_path import ConfigFile
from rlhf_cli.data.rows import is_too_deep
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema import DeepspeedConfig, StageInfo, flatten
from rlhf_cli.options.schema.building import nested
from rlhf_cli.options.schema.sections import mapping
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.artifacts import near

SECTION = "deepspeed"
OPTION = "deepspeed.json"
WARMUP_RATIO = "optim.warmup_ratio"
WARMUP_STEPS = "optim.min_warmup_steps"


class Expanded(NamedTuple):
    """The layers of a request without the path. `path` is None if no file is in effect."""

    layers: list[Layer]
    path: Path | None = None
    notes: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()


def expand_file(stage: StageInfo, layers: list[Layer], hydra: Mapping[str, str]) -> Expanded:
    """Read the last DeepSpeed file that a request names. Like a choice of the group, it replaces earlier ones.

    Args:
        hydra: The values of `${hydra:KEY}`.

    Raises:
        ConfigError: The file cannot be read or used.
    """
    values = [mapping(layer.values.get(SECTION)).get("json") for layer in layers]
    positions = [position for position, value in enumerate(values) if isinstance(value, str) and value != "???"]
    if not positions or OPTION not in stage.options:
        return Expanded(layers)
    position = positions[-1]
    earlier = [_without_section(layer) for layer in layers[: position + 1]]
    later = [*_own_settings(layers[:position]), *layers[position + 1 :]]
    if any(layer.preset_name and layer.group == SECTION for layer in later):
        return Expanded([*earlier, *later])
    name = _resolved(str(values[position]), stage, [*earlier, *later], hydra)
    if not isinstance(name, str):  # a reference to a mapping, or one whose failure is reported later
        return Expanded(layers)

    # With its folder, a file named deepspeed.json cannot be mistaken for the option in a message.
    file = ConfigFile(Path(name).expanduser().absolute())
    translation = _read(file.path)
    chosen = [layer for layer in [*earlier, *later] if layer.position]
    own = {key: "(deleted)" if layer.is_deletion else value for layer in chosen for key, value in flatten(layer.values)}
    _drop_unused_options(stage, translation, own)
    _note_overridden_settings(translation, own)
    options = {"deepspeed.name": DeepspeedConfig.FILE, OPTION: translation.json}
    section = Layer.of(options, layers[position].source)._replace(file=file)
    others = section._replace(values=nested(stage.config, translation.options))
    settings = ", ".join(f"{key}={value}" for key, value in translation.options.items())
    notes = (f"{file.path} sets {settings}",) if settings else ()
    ignored = tuple(_warnings(file.path, translation))
    return Expanded([*earlier, section, *later, others], file.path, notes, ignored)


def changes_since(run_dir: Path, path: Path | None, values: Mapping[str, Any]) -> list[str]:
    """Return a note if a file gives a resumed run other settings for DeepSpeed than it has stored."""
    if path is None:
        return []
    stored = dict(flatten(mapping(mapping(StoredRun.open(run_dir).config.get(SECTION)).get("json"))))
    current = dict(flatten(values[SECTION]["json"]))
    keys = [key for key in stored | current if stored.get(key) != current.get(key)]
    changes = ", ".join(f"{key}: {stored.get(key, 'unset')} -> {current.get(key, 'unset')}" for key in keys)
    return [f"{path} differs from the stored settings of {run_dir} ({changes})"] if keys else []


def _without_section(layer: Layer) -> Layer:
    values = {name: value for name, value in layer.values.items() if name != SECTION}
    if layer.preset_name and layer.group == SECTION:
        return Layer(values, Source.DEFAULT)
    return layer._replace(values=values)


def _own_settings(layers: list[Layer]) -> Iterator[Layer]:
    """Yield the user's mappings under `deepspeed.json`, other than in a choice of the group."""
    for layer in layers:
        settings = mapping(mapping(layer.values.get(SECTION)).get("json"))
        if settings and layer.position and not layer.preset_name and layer.package != SECTION:
            yield layer._replace(values={SECTION: {"json": settings}})


def _resolved(text: str, stage: StageInfo, layers: list[Layer], hydra: Mapping[str, str]) -> object:
    if "${" not in text:
        return text
    named = Layer({"file": text}, Source.ARGUMENT)
    return resolve(Origin(Merged(stage, [*layers, named])), hydra, datetime.now())[0].merged.raw.get("file")


def _read(path: Path) -> Translation:
    if not path.is_file():
        raise ConfigError(Problem(OPTION, f"no such file: {path}{near(path)}"))
    try:
        content = json.loads(path.read_bytes(), object_pairs_hook=_without_repeats)
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(Problem(OPTION, f"{path} cannot be read as JSON: {error}")) from None
    if not isinstance(content, dict) or is_too_deep(content):
        raise ConfigError(Problem(OPTION, f"{path} must hold one object of DeepSpeed's settings"))
    translation = translate(content)
    if translation.errors:
        raise ConfigError([Problem(OPTION, f"{message} (in {path})") for message in translation.errors])
    return translation


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    for key, count in Counter(key for key, _ in pairs).items():
        if count > 1:
            raise ValueError(f"{key!r} is set {count} times")
    return dict(pairs)


def _drop_unused_options(stage: StageInfo, translation: Translation, own: Mapping[str, Any]) -> None:
    """Take out the options that the stage lacks or that the user sets, and name those whose value is lost."""
    if WARMUP_RATIO in own and WARMUP_STEPS in translation.options:  # together, they stand for one setting
        translation.options.pop(WARMUP_RATIO, None)
        steps = translation.options.pop(WARMUP_STEPS)
        translation.unapplied[f"{WARMUP_STEPS}={steps}"] = f"your own {WARMUP_RATIO} takes precedence"
    for key, value in list(translation.options.items()):
        if key in stage.options and key not in own:
            continue
        del translation.options[key]
        if key not in stage.options:
            translation.unapplied[f"{key}={value}"] = f"`rlhf {stage.name}` has no such option"
        elif not is_same(own[key], value):
            translation.unapplied[f"{key}={value}"] = f"your own value {own[key]} takes precedence"


def _note_overridden_settings(translation: Translation, own: Mapping[str, Any]) -> None:
    for key, value in flatten(translation.json):
        if not is_same(own_value := own.get(f"{OPTION}.{key}", value), value):
            translation.unapplied[f"{key}={value}"] = f"your own value {own_value} takes precedence"


def _warnings(path: Path, translation: Translation) -> Iterator[str]:
    for reason in dict.fromkeys(translation.unapplied.values()):
        settings = ", ".join(key for key, own in translation.unapplied.items() if own == reason)
        yield f"{path}: not applied: {settings} ({reason})"

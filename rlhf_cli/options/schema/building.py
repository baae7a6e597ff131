"""Turn plain values into a typed config, with every problem collected, and back."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import socket
import typing
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

from rlhf_cli.common.files import read_yaml
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema.env_texts import (
    filled,
    variables,
)
from rlhf_cli.options.schema.options import (
    AUTO,
    LIMITS,
    UNIONS,
    FunctionName,
    Unread,
    Unset,
    describe_type,
    is_unset,
    item_class,
    split_function,
    suggest,
)
from rlhf_cli.options.schema.removed import removal_of


def build(cls: type, values: Mapping[str, Any]) -> Any:
    """Make a `cls` (a dataclass of this package) from nested plain values.

    Raises ConfigError with all problems: unknown keys (nearest known key named), wrong types, values out of range; if
    there is none, whatever the sections' own `check` finds.
    """
    config, unfit, unmet = collect(cls, values)
    if unfit or unmet:
        raise ConfigError(unfit or unmet)
    return config


def collect(cls: type, values: Mapping[str, Any]) -> tuple[Any, list[Problem], list[Problem]]:
    """Like `build`, but return the config, the invalid values, and the problems that the sections' checks find.

    In the config an option that does not fit has its default.
    """
    unfit: list[Problem] = []
    config = _build(cls, values, "", unfit, cls)
    wrong = {problem.key for problem in unfit}
    return config, unfit, [problem for problem in _check(config, "") if problem.key not in wrong]


def check(config: Any) -> None:
    """Raise ConfigError with what the sections' own checks find in a config that was changed in code."""
    if problems := [problem for problem in _check(config, "") if not isinstance(problem, Unread)]:
        raise ConfigError(problems)


def from_file(cls: type, path: Path) -> Any:
    """Read a frozen config.yaml. Raises ConfigError when this process lacks a variable that it refers to."""
    unset = [name for name in variables(path) if name not in os.environ]
    if unset:
        refers = f"{path} refers to the environment variable"
        raise ConfigError([Problem("", f"{refers} {name}: not set on {socket.gethostname()}") for name in unset])
    return build(cls, filled(read_yaml(path)))


def to_dict(config: Any) -> dict[str, Any]:
    """A config as nested plain values; what is stored or shown of it goes through `written` or `public`."""

    def section_values(items: list[tuple[str, Any]]) -> dict[str, Any]:
        return {name: repr(value) if isinstance(value, Unset) else value for name, value in items}

    return dataclasses.asdict(config, dict_factory=section_values)


def flatten(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """`{"a": {"b": 1}}` -> ("a.b", 1). An empty mapping is a value."""
    for key, value in values.items():
        name = f"{prefix}{key}"
        if isinstance(value, Mapping) and value:
            yield from flatten(value, f"{name}.")
        else:
            yield name, value


def nested(cls: Any, values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Normalize the values of a hand-written file for the config class `cls`.

    A dotted key ("optim.lr") is nested, as on the command line. A section, mapping or list whose entries are all
    commented out is removed. Raises ConfigError if a key has different values in dotted and in nested form.
    """
    hints = {field.name: field.type for field in dataclasses.fields(cls)}
    result: dict[str, Any] = {}
    for key, value in values.items():
        name, *inner = key.split(".") if isinstance(key, str) else [key]
        for part in reversed(inner):
            value = {part: value}
        hint = hints.get(name)
        is_section = dataclasses.is_dataclass(hint)
        if value is None and (is_section or typing.get_origin(hint) in (dict, list)):
            continue
        if is_section and isinstance(value, Mapping):
            value = nested(hint, value, f"{prefix}{name}.")
        result = united(result, {name: value}, prefix)
    return result


def united(first: Mapping[str, Any], second: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return two nested mappings as one. Raises ConfigError where they disagree."""
    result = dict(first)
    for key, value in second.items():
        if key not in first:
            result[key] = value
        elif isinstance(first[key], Mapping) and isinstance(value, Mapping):
            result[key] = united(first[key], value, f"{prefix}{key}.")
        elif first[key] != value:
            raise ConfigError(Problem(f"{prefix}{key}", f"is set twice, to {first[key]!r} and {value!r}; keep one"))
    return result


def type_defaults(cls: Any, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults of a section that depend on its option `type`."""
    return cls.type_defaults(values) if hasattr(cls, "type_defaults") else {}


def _build(cls: Any, values: Any, prefix: str, problems: list[Problem], root: type) -> Any:
    """None for what is no section at all. root: the class in which a misspelt key is looked for."""
    if not isinstance(values, Mapping):
        problems.append(Problem(prefix.rstrip("."), f"must be a section of options, got {values!r}"))
        return None
    fields = {field.name: field for field in dataclasses.fields(cls)}
    fitting: dict[str, Any] = type_defaults(cls, values)
    for name, value in values.items():
        key = f"{prefix}{name}"
        if name not in fields:
            problems.append(Problem(key, f"is not an option{suggest(key, root)}"))
            continue
        hint: Any = fields[name].type
        item = item_class(hint)
        if dataclasses.is_dataclass(hint):
            if (built := _build(hint, value, f"{key}.", problems, root)) is not None:
                fitting[name] = built
        elif item and isinstance(value, list | tuple):
            entries = [_build(item, entry, f"{key}[{i}].", problems, item) for i, entry in enumerate(value)]
            fitting[name] = [entry for entry in entries if entry is not None]
        elif is_unset(fields[name], value) or (isinstance(value, Unset) and isinstance(fields[name].default, Unset)):
            continue  # the default
        elif fields[name].metadata["auto"] is not None and (value == AUTO or isinstance(value, Unset)):
            fitting[name] = fields[name].metadata["auto"]
        elif value is None and fields[name].default is None:
            continue  # the default, which may depend on the type
        else:
            limits = fields[name].metadata["limits"]
            try:
                fitting[name] = _convert(value, hint, limits)
            except ValueError, OverflowError:
                allowed = f"got {value!r}; allowed: {describe_type(hint, limits)}"
                problems.append(Problem(key, removal_of(key, value) or allowed))
    return cls(**fitting)


def _convert(value: Any, hint: Any, limits: Mapping[str, float]) -> Any:
    """Convert a value to the hinted type without loss: 1 -> 1.0, 1e3 -> 1000, "1e-5" -> 0.00001, "true" -> True.

    Raises ValueError when it is of another type, and for a number beyond the limits; NaN always is.
    """
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    if hint is Any and isinstance(value, dict | list):  # it may hold paths
        hint = dict[str, Any] if isinstance(value, dict) else list[Any]
    origin = typing.get_origin(hint)
    args = typing.get_args(hint)
    if origin in UNIONS:
        for kind in sorted(args, key=lambda kind: kind is float):  # 1 stays an integer where one is allowed
            with contextlib.suppress(ValueError):
                return _convert(value, kind, limits)
    if origin is Literal:
        choice = "none" if value is None else value  # as YAML reads a bare null
        if choice not in args:
            raise ValueError(f"{value!r} is not one of {args}")
        return args[args.index(choice)]  # the schema's string, since a choice from the environment is not a secret
    if origin is list and isinstance(value, list | tuple):
        return [_convert(entry, args[0], limits) for entry in value]
    if origin is dict and isinstance(value, Mapping):
        return {key: _convert(entry, args[1], limits) for key, entry in value.items()}
    return _convert_scalar(value, hint, limits)


def _convert_scalar(value: Any, hint: Any, limits: Mapping[str, float]) -> Any:
    if hint in (int, float):
        return _convert_number(value, hint, limits)
    if hint is bool and value in ("true", "false"):
        return value == "true"
    if hint is Any or (hint in (str, bool, type(None)) and isinstance(value, hint)):
        return value
    if hint is FunctionName and isinstance(value, str) and split_function(value):
        return value
    raise ValueError(f"{value!r} is not of type {hint}")


def _convert_number(value: Any, kind: type, limits: Mapping[str, float]) -> float:
    """Convert a number or a string: YAML 1.1 reads 1e-5 as a string, and an environment variable is always one."""
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        raise ValueError(f"{value!r} is not a number")
    if kind is int and isinstance(value, float) and not value.is_integer():
        raise ValueError(f"{value!r} is not an integer")
    number = kind(value)
    if number != number or not all(LIMITS[name][1](number, limit) for name, limit in limits.items()):
        raise ValueError(f"{value!r} is NaN or out of range")
    return number


def _check(config: Any, prefix: str) -> Iterator[Problem]:
    """What the `check` of each section finds, the innermost first."""
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        if dataclasses.is_dataclass(value):
            yield from _check(value, f"{prefix}{field.name}.")
        elif item_class(field.type):
            for i, entry in enumerate(value):
                yield from _check(entry, f"{prefix}{field.name}[{i}].")
    if hasattr(config, "check"):
        for problem in config.check():
            yield type(problem)(f"{prefix}{problem.key}", problem.message)

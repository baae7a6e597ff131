"""Make changed or frozen copies of a config."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any, TypeVar

ConfigT = TypeVar("ConfigT")


def with_values(config: ConfigT, options: Mapping[str, Any]) -> ConfigT:
    """Return a typed config with these values, by full key."""
    result: Any = config
    for key, value in options.items():
        name, _, rest = key.partition(".")
        result = dataclasses.replace(
            result, **{name: with_values(getattr(result, name), {rest: value}) if rest else value}
        )
    return result


def with_options(values: dict[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return nested plain values with these options, by full key."""
    for key, value in options.items():
        name, _, rest = key.partition(".")
        values = values | {name: with_options(values[name], {rest: value}) if rest else value}
    return values


def option_in(values: Any, key: str) -> Any:
    """Return an option or a section of nested plain values; None if they lack it."""
    for name in key.split("."):
        values = values.get(name) if isinstance(values, Mapping) else None
    return values


def frozen(config: ConfigT) -> ConfigT:
    """Return a copy that rejects assignments, in all of its sections."""
    original: Any = config
    values = {field.name: getattr(original, field.name) for field in dataclasses.fields(original)}
    sections = {name: frozen(value) for name, value in values.items() if dataclasses.is_dataclass(value)}
    result = dataclasses.replace(original, **sections)
    result._is_frozen = True
    return result

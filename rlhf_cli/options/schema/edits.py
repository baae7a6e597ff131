"""Address the parts of a config, and make changed or frozen copies of it."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from typing import Any

Keys = tuple[Any, ...]  # the path to a nested value; a key of a free-form mapping may contain dots


class Absent(Enum):
    VALUE = "absent"


ABSENT = Absent.VALUE


class Whole(dict[str, Any]):
    """A mapping that counts as one value, so that it replaces another instead of being merged with it."""


def leaves(values: Mapping[Any, Any], parents: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """Like `flatten`, with the path of each value."""
    for name, value in values.items():
        if type(value) is dict and value:
            yield from leaves(value, (*parents, name))
        else:
            yield (*parents, name), value


def from_leaves(values: Mapping[Keys, Any]) -> dict[str, Any]:
    result: dict[str, Any] = {}
    for keys, value in values.items():
        section = result
        for name in keys[:-1]:
            section = section.setdefault(name, {})
        section[keys[-1]] = value
    return result


def dotted(keys: Keys) -> str:
    return ".".join(map(str, keys))


def overlap(first: str, second: str) -> bool:
    """Return whether two full keys are equal, or one names a part of the other."""
    return f"{first}.".startswith(f"{second}.") or second.startswith(f"{first}.")


def is_index(name: object) -> bool:
    return isinstance(name, str) and name.removeprefix("-").isdecimal()


def value_at(values: Any, keys: Sequence[Any]) -> Any:
    """Return a part of nested mappings and lists, or ABSENT."""
    try:
        for name in keys:
            values = values[int(name) if is_index(name) and isinstance(values, list) else name]
    except LookupError, TypeError:
        return ABSENT
    return values


def contains(values: Any, keys: Sequence[Any]) -> bool:
    return value_at(values, keys) is not ABSENT


def with_values[ConfigT](config: ConfigT, options: Mapping[str, Any]) -> ConfigT:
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


def frozen[ConfigT](config: ConfigT) -> ConfigT:
    """Return a copy that rejects assignments, in all of its sections."""
    original: Any = config
    values = {field.name: getattr(original, field.name) for field in dataclasses.fields(original)}
    sections = {name: frozen(value) for name, value in values.items() if dataclasses.is_dataclass(value)}
    result = dataclasses.replace(original, **sections)
    result._is_frozen = True
    return result

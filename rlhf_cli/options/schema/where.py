"""The forms of a reward source's option `where`. reward/where.py compares it with rows."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from rlhf_cli.errors import Problem


def conditions(where: Mapping[str, Any], prefix: str = "") -> dict[str, list[Any]]:
    """The allowed values by column. Nested mappings become dotted names."""
    found: dict[str, list[Any]] = {}
    for name, wanted in where.items():
        if isinstance(wanted, Mapping) and wanted:
            found |= conditions(wanted, f"{prefix}{name}.")
        else:
            found[f"{prefix}{name}"] = list(wanted) if isinstance(wanted, list | tuple) else [wanted]
    return found


def check_where(where: Mapping[str, Any]) -> Iterator[Problem]:
    for name, wanted in conditions(where).items():
        if not wanted or not all(isinstance(value, str | int | float | None) for value in wanted):
            allowed = "a string, number, boolean or null, or a nonempty list of them"
            yield Problem(f"where.{name}", f"got {wanted!r:.60}; allowed: {allowed}")


def describe_where(where: Mapping[str, Any]) -> str:
    """For example: dataset is "gsm8k" or "MATH", and level is 3."""
    parts = [f"{name} is {' or '.join(map(describe_value, wanted))}" for name, wanted in conditions(where).items()]
    return ", and ".join(parts)


def describe_value(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)

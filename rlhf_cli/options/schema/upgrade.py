"""Complete a stored config with the options that were added after its release."""

from __future__ import annotations

import copy
import dataclasses
import re
from collections.abc import Mapping
from typing import Any

from rlhf_cli.options.schema.edits import ABSENT, value_at
from rlhf_cli.options.schema.options import Unread, collect, item_class, known_keys, to_dict, type_defaults


def upgraded(schema: type, values: Mapping[str, Any]) -> dict[str, Any]:
    """A complete config that any release wrote, with the options that were added since."""
    return reset_unread(schema, with_newer_options(schema, values), given={})


def reset_unread(schema: type, values: dict[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Give today's default to options that nothing reads, since validation rejects any other value for them."""
    config, _, problems = collect(schema, values)
    result = copy.deepcopy(values)
    for problem in problems:
        path = re.findall(r"\w+", problem.key)
        if not isinstance(problem, Unread) or contains(given, path):
            continue
        section = config
        target: Any = result
        for name in path[:-1]:
            section = section[int(name)] if name.isdecimal() else getattr(section, name)
            target = target[int(name) if name.isdecimal() else name]
        defaults = to_dict(type(section)()) | type_defaults(type(section), target)
        target[path[-1]] = defaults[path[-1]]
    return result


def contains(values: Any, path: list[str]) -> bool:
    return value_at(values, path) is not ABSENT


def with_newer_options(schema: Any, values: Mapping[str, Any]) -> dict[str, Any]:
    """Give each missing option the value of its `before`."""
    result = dict(values)
    for field in dataclasses.fields(schema):
        value = values.get(field.name, {})
        if dataclasses.is_dataclass(field.type):
            if isinstance(value, Mapping):
                result[field.name] = with_newer_options(field.type, value)
        elif field.name not in values:
            result[field.name] = copy.deepcopy(field.metadata["before"])
        elif (item := item_class(field.type)) and is_list_of_sections(value):
            result[field.name] = [with_newer_options(item, entry) for entry in value]
    return result


def dated_options(schema: type) -> list[str]:
    """Return the options that get another value than their default if a stored config lacks them."""
    fields = {key: field for key, field in known_keys(schema).items() if field.default is not dataclasses.MISSING}
    return [key for key, field in fields.items() if field.metadata["before"] != field.default]


def is_list_of_sections(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(entry, Mapping) for entry in value)

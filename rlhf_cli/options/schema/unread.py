"""Reset the options that nothing reads, in values that come from a stored run."""

from __future__ import annotations

import copy
import re
from collections.abc import Mapping
from typing import Any

from rlhf_cli.options.schema.building import collect, to_dict, type_defaults
from rlhf_cli.options.schema.edits import contains
from rlhf_cli.options.schema.options import Unread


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

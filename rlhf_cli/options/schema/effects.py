"""Read from the definitions of options whether they affect a run's result."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.options import known_keys
from rlhf_cli.options.schema.reward import RewardSourceConfig


def neutral_options(config: Any) -> list[str]:
    """Return the full keys of the options that do not affect the result of this config."""

    def within(cls: Any, prefix: str, section_affects: bool) -> Iterator[str]:
        for field in dataclasses.fields(cls):
            declared = field.metadata["affects_result"]
            affects = section_affects if declared is None else declared
            if dataclasses.is_dataclass(field.type):
                yield from within(field.type, f"{prefix}{field.name}.", section_affects and affects)
            elif not (affects(config) if callable(affects) else affects):
                yield prefix + field.name

    return list(within(type(config), "", True))


def length_options(schema: type) -> list[str]:
    """Return the full keys of the options that extend a run when they are raised."""
    return [key for key, field in known_keys(schema).items() if field.metadata["extends"]]


def is_among(key: str, options: Collection[str]) -> bool:
    """Return whether a flattened key is one of these options, or an entry of one that is a mapping."""
    return any(f"{key}.".startswith(f"{option}.") for option in options)


# Options of a reward source or a judge that affect how it is called, but not its results.
CALL_OPTIONS = tuple(neutral_options(RewardSourceConfig()))


def without_call_options(values: Mapping[str, Any], key: str) -> Any:
    """Return an option of a nested config, in a form that does not depend on how its reward sources are called."""
    value = option_in(values, key)
    return [source | dict.fromkeys(CALL_OPTIONS) for source in value or ()] if key == "reward.sources" else value

"""Keep released commands valid that turn off refilling in a recipe which has since gained a `ppo.lag`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rlhf_cli.options.schema.edits import with_options
from rlhf_cli.options.schema.sections import mapping


def without_recipe_lag(values: dict[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values without a lag if `generation.refill` is off, unless the lag is among the user's `given`."""
    is_inherited = mapping(values.get("ppo")).get("lag") and "lag" not in mapping(given.get("ppo"))
    if is_inherited and mapping(values.get("generation")).get("refill") is False:
        return with_options(values, {"ppo.lag": 0})
    return values

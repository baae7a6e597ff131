"""Releases up to 0.6.0 did not record which values of config.yaml a rule had chosen."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rlhf_cli.options.automatic.optimization import MINI_BATCHES, PPO_EPOCHS
from rlhf_cli.options.automatic.table import composed_options
from rlhf_cli.options.schema.edits import option_in

EARLIER_STEPS = {PPO_EPOCHS: 4, MINI_BATCHES: 1}


def possibly_chosen(values: Mapping[str, Any]) -> list[str]:
    """Return the options of such a run that today's rules may choose again, so that an upgrade alone changes none."""
    if values["defaults_of"] == "0.5.0":  # that release chose none
        return []
    # No rule has chosen `manifest`, which the recipes of earlier releases set.
    keys = [key for key in composed_options(values["stage"]) if option_in(values, key) != "manifest"]
    if all(option_in(values, key) == value for key, value in EARLIER_STEPS.items()):
        return [key for key in keys if key not in EARLIER_STEPS]
    return keys

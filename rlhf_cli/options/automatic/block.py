"""The block of automatic values that the dry run, the log and the report show, and how a run stores it."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Callable, Mapping
from typing import Any

from rlhf_cli.options.automatic.models import MEMORY
from rlhf_cli.options.automatic.rule import ChosenValues, is_automatic

Lines = dict[str, ChosenValues]  # by the name of the rule, in the order of the table
WIDTH = 80
REASON_COLUMN = 34
# A run prints the lines with these options, and its memory plan. The other lines go to its log.
TUNED_OPTIONS = (
    "optim.lr",
    "ppo.critic_lr",
    "ppo.kl_coef",
    "ppo.kl_in",
    "ppo.kl_controller",
    "raft.kl_coef",
    "raft.kl_controller",
    "dpo.beta",
    "dpo.sft_coef",
    "kto.desirable_weight",
    "data.max_length",
    "data.max_prompt_length",
    "generation.max_new_tokens",
)


def as_typed(value: object) -> str:
    """Format a value for the command line."""
    if value is ...:
        return "?"
    if isinstance(value, float):
        return f"{value:g}"
    return json.dumps(value) if value is None or isinstance(value, bool) else str(value)


def as_arguments(values: Mapping[str, Any]) -> str:
    return " ".join(f"{key}={as_typed(value)}" for key, value in values.items())


def visible(lines: Lines) -> Lines:
    """Drop each line that shares an option with a later one."""
    kept = {}
    later: set[str] = set()
    for name, choice in reversed(lines.items()):
        if later.isdisjoint(choice.values):
            kept[name] = choice
        later |= choice.values.keys()
    return dict(reversed(kept.items()))


def printed(lines: Lines) -> Lines:
    """Select the lines that a run prints. One that awaits a measurement is printed when it is complete."""

    def is_printed(name: str, values: Mapping[str, Any]) -> bool:
        keeps_raw_scale = values.get("reward.normalize") is False  # which changes the meaning of a KL coefficient
        return name == MEMORY.name or keeps_raw_scale or not values.keys().isdisjoint(TUNED_OPTIONS)

    complete = {name: choice for name, choice in lines.items() if ... not in choice.values.values()}
    return {name: choice for name, choice in complete.items() if is_printed(name, choice.values)}


def shown_values(lines: Lines) -> dict[str, Any]:
    """Return the values that the user sees, by option."""
    return {key: value for choice in visible(lines).values() for key, value in choice.values.items()}


def repeated_values(stored: Mapping[str, Any], typed: Mapping[str, Any], manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a run left automatic and that are now set to the values it shows, all by full key."""
    shown = shown_values(from_json(manifest.get("automatic")))
    unset = [key for key in shown if key in stored and key in typed and is_automatic(key, stored[key])]
    return {key: typed[key] for key in unset if as_typed(typed[key]) == as_typed(shown[key])}


def format_block(title: str, lines: Lines, spelled: Callable[[str], str] = str) -> str:
    """Put each reason beside or below its options, which stay on one line so that they can be copied."""
    rows = [f"{title}:"]
    indent = " " * REASON_COLUMN
    for name, (values, reason) in lines.items():
        options = f"  {spelled(as_arguments(values)) or name}  "
        text = textwrap.wrap(spelled(reason), WIDTH - REASON_COLUMN, break_long_words=False, break_on_hyphens=False)
        if len(options) <= REASON_COLUMN:
            options = options.ljust(REASON_COLUMN) + text.pop(0)
        rows += [options.rstrip(), *(indent + part for part in text)]
    return "\n".join(rows)


def to_json(lines: Lines) -> list[dict[str, Any]]:
    return [{"rule": name, **choice._asdict()} for name, choice in lines.items()]


def from_json(stored: Any) -> Lines:
    """Read stored lines. No run depends on a missing or damaged one."""
    try:
        return {line["rule"]: ChosenValues(dict(line["values"]), str(line["reason"])) for line in stored}
    except TypeError, KeyError, ValueError:
        return {}

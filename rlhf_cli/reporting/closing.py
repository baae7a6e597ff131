"""The last lines of a run: its result, the notices that affect it, and the commands to run next."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.cells import cell_len

from rlhf_cli.common import notices
from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.common.wrapping import wrap_line
from rlhf_cli.errors import message
from rlhf_cli.options.schema.stages.info import REWARD
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.next_commands import shows_next_commands

MAX_LINES = 18  # they fit a screen of 24 lines, with the last metrics
HELD_OUT = {
    "eval_reward": "reward",
    "eval_kl_per_token": "KL to the teacher per token",
    "eval_accuracy": "accuracy",
    "eval_rewards/accuracies": "accuracy",
    "eval_rewards/auc": "AUC",
    "eval_loss": "loss",
    "alignment_tax": "alignment tax",
}


def describe_metrics(metrics: Mapping[str, float]) -> str:
    """A run's main held-out metrics with their initial values, or else its last one in training."""

    def change(name: str) -> str:
        return " → ".join(f"{metrics[key]:.3f}" for key in (f"{name}_before", name) if key in metrics)

    if held_out := [f"{label} {change(name)}" for name, label in HELD_OUT.items() if name in metrics]:
        return f"held-out {', '.join(held_out)}"
    labels = dict.fromkeys(REWARD, "reward") | {"loss": "loss"}
    in_training = [f"training {label} {change(name)}" for name, label in labels.items() if name in metrics]
    return f"{', '.join(in_training[:1])}; there is no held-out result".lstrip("; ")


def show_closing(
    display: Display, result: Sequence[str], extras: Sequence[str], commands: Sequence[str], log: Path
) -> None:
    """Print the result, and fill up to `MAX_LINES` lines, as the terminal counts them.

    The notices that affect the result are stated if this command has not yet printed them, and otherwise only named.
    If they are too long, they precede the result.

    Args:
        result: Paragraphs that are always shown.
        extras: Paragraphs that are added in this order, as far as they fit, and otherwise logged. Indented lines are
            cut, not wrapped.
        commands: The first is always shown, except in a chain. They are never wrapped, so that they can be pasted.
    """
    width = display.width
    commands = commands if shows_next_commands() else []
    result = [with_stage(text) for text in result]
    extras = [with_stage(text) for text in extras]
    new, earlier = notices.handler.closing_notices()

    def lines_of(*paragraphs: str) -> list[str]:
        return [_cut_if_indented(line, width) for text in paragraphs for line in message(text).splitlines()]

    def room(*parts: Sequence[str]) -> int:
        wrapped = [piece for lines in parts for line in lines for piece in wrap_line(line, width)]
        return MAX_LINES - sum(max(1, math.ceil(cell_len(line) / width)) for line in wrapped)

    lines = lines_of(*result)
    recaps = lines_of(*(notice.recap for notice in new), *name_warnings(earlier))
    ending = [f"details: {log}", *(f"next: {command}" for command in commands[:1])]
    above = []
    if room(lines, recaps, ending) < 0:
        above = lines_of(*(notice.recap for notice in new))
        recaps = lines_of(*name_warnings([*earlier, *new]))
    for extra in extras:
        if room(lines, recaps, ending, lines_of(extra)) >= 0:
            lines += lines_of(extra)
        else:
            display.detail(extra)
    for command in commands[1:]:
        if room(lines, recaps, ending, [line := f"      {command}"]) >= 0:
            ending.append(line)
    for line in [*[""] * bool(above), *above, "", *lines, *recaps, *ending]:
        display.say(line)


def describe_defaults(manifest: Mapping[str, Any]) -> str:
    """Return what the saved chat template adds to a bare question, or ""."""
    options = manifest.get("template_options") or {}
    defaults = [f"{name}={value!r:.40}" for name, value in options.get("chat_template_kwargs", {}).items()]
    if text := options.get("system_prompt"):
        defaults.insert(0, f"the system prompt {text[:40] + '...' * (len(text) > 40)!r}")
    return ", ".join(defaults)


def name_warnings(warnings: Sequence[notices.Notice]) -> list[str]:
    """Return a line with the codes of warnings that have been printed; none if there are none."""
    codes = ", ".join(dict.fromkeys(notice.name for notice in warnings))
    return [f"warnings above: {codes}"] if codes else []


def _cut_if_indented(line: str, width: int) -> str:
    if line.startswith(" ") and len(line) > width:
        return f"{line[: width - 4]} ..."
    return line

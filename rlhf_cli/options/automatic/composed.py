"""What `Phase.CONFIG` has chosen for a command, and how that reaches the ranks and a dry run."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.options.automatic.block import Lines, from_json, to_json

CHOICES = "choices.json"


class Chosen(NamedTuple):
    """config.yaml has these values like any others, so choices.json records that they were automatic.

    Attributes:
        replaced: The values that the chosen ones have replaced.
        is_grpo: The method is GRPO or one of its variants.
    """

    lines: Lines
    replaced: dict[str, Any]
    is_grpo: bool

    def to_json(self) -> dict[str, Any]:
        return self._asdict() | {"lines": to_json(self.lines)}


def read_chosen(run_dir: Path) -> Chosen | None:
    """Return None if the record is missing or damaged."""
    try:
        stored = json.loads((run_dir / CHOICES).read_bytes())["automatic"]
        return Chosen(from_json(stored["lines"]), dict(stored["replaced"]), stored["is_grpo"])
    except OSError, ValueError, KeyError, TypeError:
        return None


class PlannedCommand(NamedTuple):
    """What a dry run must know beside its config. `resumed` is the run that the command would resume."""

    chosen: Chosen | None = None
    resumed: Path | None = None


planned_command: ContextVar[PlannedCommand] = ContextVar("planned_command")


@contextmanager
def planning(command: PlannedCommand) -> Iterator[None]:
    token = planned_command.set(command)
    try:
        yield
    finally:
        planned_command.reset(token)

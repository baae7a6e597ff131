"""Settle once whether a reward function gets strings or message lists, where its signature leaves that open.

Every rank records its form after its first successful call. A resumed run starts with the recorded form, and ranks
that disagree stop the run, so that no two responses of a run are scored in different ways.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.common.files import write_json
from rlhf_cli.common.presence import entries
from rlhf_cli.errors import CheckpointError
from rlhf_cli.reward.function.conventions import Convention

FORMS = ".reward_forms"  # in the run directory
VERSION = 1


class Form(NamedTuple):
    """How a function is called. messages: None = as the data has its prompts."""

    convention: Convention
    messages: bool | None


def recorded_forms(run_dir: Path, key: str) -> set[Form]:
    """The forms in which the ranks of all starts have called a function. Raises CheckpointError."""
    forms = set()
    for path in entries(run_dir / FORMS, f"{key}-*.json"):
        try:
            stored = json.loads(path.read_bytes())
            forms.add(Form(stored["convention"], stored["messages"]))
        except (ValueError, KeyError, TypeError) as error:
            raise CheckpointError(f"{path} is corrupt ({error!r}); remove it") from None
    return forms


def record_form(run_dir: Path, key: str, rank: int, form: Form) -> None:
    write_json(run_dir / FORMS / f"{key}-{rank}.json", {"version": VERSION, **form._asdict()})

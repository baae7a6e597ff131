"""The notes of items that await their verdict: a comment, a rewrite and flags, and which text box is open."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from rlhf_cli.common.files import read_object, write_text
from rlhf_cli.errors import RunFailed
from rlhf_cli.stages.annotate.study import Line

DRAFTS = "drafts.json"
TEXTS = ("comment", "rewritten")  # what a rater may add: a reason, a better response
OPEN = "open"  # the text whose box is open, or None


class Drafts:
    """The fields that a rater has changed since their last verdict, by the ticket of the showing."""

    def __init__(self, run_dir: Path):
        self._path = run_dir / DRAFTS
        self._drafts: dict[str, Line] = read_object(self._path)

    def get(self, ticket: str) -> Line:
        return self._drafts.get(ticket, {})

    def update(self, ticket: str, changes: Line) -> None:
        """The changes are on the disk when this returns. Raises RunFailed."""
        self._save(self._drafts | {ticket: self.get(ticket) | changes})

    def remove(self, ticket: str) -> None:
        """Raises RunFailed."""
        if ticket in self._drafts:
            self._save({other: draft for other, draft in self._drafts.items() if other != ticket})

    def _save(self, drafts: dict[str, Line]) -> None:
        try:
            if drafts:
                write_text(self._path, json.dumps(drafts))
            else:
                self._path.unlink(missing_ok=True)
        except OSError as error:
            raise RunFailed(f"{self._path} cannot be written ({error})") from error
        self._drafts = drafts


def check_changes(changes: Line) -> None:
    """Raise ValueError unless the page could have sent these fields."""
    for name, value in changes.items():
        is_text = name in TEXTS and isinstance(value, str)
        is_flags = name == "flags" and isinstance(value, list)
        if not (is_text or is_flags or (name == OPEN and value in (*TEXTS, None))):
            raise ValueError(f"the field {name}")


def notes_in(fields: Mapping[str, object], flags: Sequence[str]) -> Line:
    """The notes that an answer stores: the texts that are not blank, and those of `flags` that are set."""
    notes: Line = {name: text for name in TEXTS if isinstance(text := fields.get(name), str) and text.strip()}
    given = fields.get("flags")
    if isinstance(given, list) and (chosen := [flag for flag in flags if flag in given]):
        notes["flags"] = chosen
    return notes

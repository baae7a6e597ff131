"""A run's history: the changes between its starts, because of which its config alone does not describe its training."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.files import is_private_file, write_text
from rlhf_cli.common.presence import is_file
from rlhf_cli.store.layout import RUN_CONFIG
from rlhf_cli.store.manifest import entries, read_manifest

COMMENT = "# history of this run: "  # begins a line of config.yaml


class Change(NamedTuple):
    """One change during a run. Runs were trained alike only if their changes are equal.

    Attributes:
        label: Its kind, for a table. Where a notice reports the change, this is its code.
        text: A phrase without directories, so that a model card can show it.
        replaced: The digest of the code before an edit.
    """

    label: str
    text: str
    replaced: str | None = None


def history_of(manifest: Mapping[str, Any]) -> list[Change]:
    """Describe a run's extensions, new learning rates, edited code and changed data; [] if it had none."""
    changes = []
    lengths = manifest.get("extended_from")
    for option, earlier in lengths.items() if isinstance(lengths, dict) else ():
        changes.append(Change("extended", f"{option} was extended from {', then from '.join(map(str, earlier))}"))
    for rate in entries(manifest, "rate_changes"):
        if rate.get("step") != 0:  # otherwise all of its steps had the new rate
            text = f"{rate.get('option')} went from {rate.get('before')} to {rate.get('after')}{_when(rate)}"
            changes.append(Change("rate_changed", text))
    for edit in entries(manifest, "code_changes"):
        text = f"{Path(str(edit.get('path'))).name} was edited{_when(edit)}"
        changes.append(Change("edited code", text, edit.get("before")))
    if entries(manifest, "data_changes"):
        changes.append(Change("data_changed", "the data changed when the run was resumed"))
    return list(dict.fromkeys(changes))


def _when(entry: Mapping[str, Any]) -> str:
    """The step is unknown until the ranks have found a checkpoint."""
    return "" if entry.get("step") is None else f" after step {entry['step']}"


def note_history(run_dir: Path) -> None:
    """Put a run's history at the top of its config.yaml, which is often handed on alone."""
    path = run_dir / RUN_CONFIG
    if not is_file(path):
        return
    comments = [f"{COMMENT}{' '.join(change.text.split())}\n" for change in history_of(read_manifest(run_dir))]
    stored = path.read_text(encoding="utf-8").splitlines(keepends=True)
    lines = [*comments, *(line for line in stored if not line.startswith(COMMENT))]
    if lines != stored:
        write_text(path, lines, is_private_file(path))


def noted_history(config_text: str) -> list[str]:
    """Return the phrases that `note_history` has put into a file."""
    return [line.removeprefix(COMMENT) for line in config_text.splitlines() if line.startswith(COMMENT)]

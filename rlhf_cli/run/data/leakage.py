"""Detect evaluation rows that this run or an earlier stage trained on."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.artifacts import read_manifest
from rlhf_cli.data.arrays import ComparisonRows, TokenRows
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.text import PreparedText
from rlhf_cli.errors import ModelError

TRAINED_ROWS = "train_rows.npy"  # in a run directory


def _row_digests(rows: TokenRows | ComparisonRows) -> tuple[np.ndarray, np.ndarray]:
    """(digest (N,) of every text, the row (N,) that it belongs to)."""
    if isinstance(rows, TokenRows):
        return rows.row_digests, rows.row_digests  # windows of one row share its digest
    return rows.sequence_digests, rows.owners


def trained_digests(rows: TokenRows | ComparisonRows) -> np.ndarray:
    """Return the digests (N,) of the texts that a run trains on. A weight below 1 leaves some rows out."""
    repeats = rows.repeats if isinstance(rows, TokenRows) else rows.repeats[rows.owners]
    digests: np.ndarray = _row_digests(rows)[0][repeats > 0]
    return digests


def eval_rows_seen(run_dir: Path, data: PreparedText | PreparedComparisons) -> tuple[list[Leak], list[str]]:
    """Keep digests of what a run trains on in its directory -> (who trains on evaluation rows, a warning for each)."""
    save_row_digests(run_dir, trained_digests(data.train))
    if data.eval is None:
        return [], []
    digests, owners = _row_digests(data.eval)
    leaked, total = find_leaked(run_dir, digests, owners), len(np.unique(owners))
    return leaked, [entry.warning(total, own=entry.run_dir == str(run_dir)) for entry in leaked]


class Leak(NamedTuple):
    """run_dir: an earlier run, or this one; rows: how many evaluation rows it trained on; None: it cannot be known."""

    run_dir: str
    rows: int | None

    def warning(self, total: int, own: bool) -> str:
        """A line for the user. total: evaluation rows in all; own: it is the run that evaluates."""
        if self.rows is None:
            return (
                f"warning: {self.run_dir} has no record of its training rows ({TRAINED_ROWS} is missing);"
                " evaluation rows may be among them"
            )
        if own:
            return (
                f"warning: {self.rows} of {total} evaluation rows are also training rows, so evaluation metrics will"
                " be optimistic. Set data.deduplicate=true to drop repeated rows."
            )
        return (
            f"warning: {self.rows} of {total} evaluation rows were trained on in {self.run_dir}, so evaluation"
            " metrics will be optimistic. Use the same validation split in every stage, or set data.eval_path."
        )


def save_row_digests(run_dir: Path, digests: np.ndarray) -> None:
    """Keep the digests (N,) uint64 of the rows that a run trains on."""
    aside = run_dir / f".tmp.{TRAINED_ROWS}"
    np.save(aside, np.unique(digests))
    aside.rename(run_dir / TRAINED_ROWS)


def find_leaked(run_dir: Path, digests: np.ndarray, owners: np.ndarray) -> list[Leak]:
    """The runs among `run_dir` and all that it builds on which trained on rows with one of these digests.

    digests (N,) uint64: of texts; owners (N,): the row that each text belongs to (a pair has two).
    """
    found, runs = [], [str(run_dir)]
    for earlier in runs:  # which grows
        file, manifest = Path(earlier) / TRAINED_ROWS, dict[str, Any]()
        with suppress(ModelError):  # a damaged relative is no reason to stop
            manifest = read_manifest(Path(earlier))
        for parent in manifest.get("parents") or []:
            if parent.get("run_dir") and parent["run_dir"] not in runs:
                runs.append(parent["run_dir"])
        if file.is_file():
            count = len(np.unique(owners[np.isin(digests, np.load(file))]))
            if count:
                found.append(Leak(earlier, count))
        elif not Path(earlier).is_dir() or manifest.get("data"):
            found.append(Leak(earlier, None))
    return found

"""JSON Lines files of the scripts in this folder."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any


def read_rows(path: Path, *columns: str) -> list[dict[str, Any]]:
    """Return the rows of a file that `rlhf generate` wrote. Exits with an error unless they have these columns."""
    try:
        with path.open(encoding="utf-8") as file:
            rows = [json.loads(line) for line in file if line.strip()]
    except (OSError, ValueError) as error:
        raise SystemExit(f"error: cannot read {path}: {error}") from None
    if not rows or not all(isinstance(row, dict) and row.keys() >= set(columns) for row in rows):
        raise SystemExit(f"error: {path} needs rows with {', '.join(columns)}; see data/instructions/README.md")
    return rows


def write_rows(path: Path, rows: Iterable[dict[str, Any]]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".{path.name}")
    partial.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    partial.replace(path)
    print(f"wrote {path}")

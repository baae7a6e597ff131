"""A long pass over the data before training: it shows its progress and resumes after a stop or a kill.

Finished parts are kept beside the cache entry that the results are meant for, and so are valid for the same inputs.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import numpy as np

from rlhf_cli.data.prepare.cache import append_columns, load_entry, new_entry
from rlhf_cli.distributed.ranks import broadcast_object
from rlhf_cli.errors import DataError
from rlhf_cli.training.run.partial import Progress
from rlhf_cli.training.run.session import Run

SAVE_SECONDS = 30.0

# The name of a split and the numbers of some of its rows -> their results, the same on every rank
Measure = Callable[[str, np.ndarray], np.ndarray]


def measure_in_parts(
    measure: Measure, num_rows: Mapping[str, int], window: int, entry: Path, unit: str, run: Run
) -> dict[str, np.ndarray]:
    """The results for all rows of each split, in their order. All ranks call it.

    Args:
        num_rows: By the name of the split.
        window: Rows in each call of `measure`.
        entry: The cache entry that the caller will write; call `remove_parts` then.
        unit: What a row is called in the progress display.
    """
    stored = broadcast_object({name: _stored(entry, name) for name in num_rows} if run.ranks.is_main else {})
    done = sum(end for end, _ in stored.values())
    progress = Progress(run, done, sum(num_rows.values()), unit)
    results = {}
    for name, count in num_rows.items():
        saved_end, parts = stored[name]
        num_saved = len(parts)
        saved_at = time.monotonic()
        for first in range(saved_end, count, window):
            end = min(first + window, count)
            parts.append(measure(name, np.arange(first, end)))
            if run.ranks.is_main and (end == count or time.monotonic() >= saved_at + SAVE_SECONDS):
                _store(_folder(entry) / f"{name}-{saved_end}", end, np.concatenate(parts[num_saved:]))
                saved_end = end
                num_saved = len(parts)
                saved_at = time.monotonic()
            done += end - first
            progress.show(done)
        results[name] = np.concatenate(parts)
    run.stop_progress()
    return results


def remove_parts(entry: Path) -> None:
    shutil.rmtree(_folder(entry), ignore_errors=True)


def _folder(entry: Path) -> Path:
    return entry.with_name(f"{entry.name}.parts")


def _stored(entry: Path, name: str) -> tuple[int, list[np.ndarray]]:
    """How many rows of a split are done, and their results. A missing or corrupt part ends them."""
    end = 0
    parts = []
    while (found := load_entry(_folder(entry) / f"{name}-{end}")) is not None:
        end = found[0]["end"]
        parts.append(np.array(found[1]["part"]["results"]))
    return end, parts


def _store(part: Path, end: int, results: np.ndarray) -> None:
    # Another run on the same inputs may just remove the parts. A cache that cannot be written is reported at the end.
    with suppress(DataError), new_entry(part) as (folder, info):
        append_columns(folder / "part", {"results": results})
        info["end"] = end

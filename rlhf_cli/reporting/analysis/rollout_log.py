"""Store the responses of every iteration in rollouts/, within logging.max_rollouts_mb."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import json_lines, write_text
from rlhf_cli.common.notices import notify
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.errors import DataError
from rlhf_cli.reporting.analysis.stored import ROLLOUTS, rollout_files, rollout_path

Row = dict[str, Any]


def describe_limit(max_mb: float) -> tuple[str, str]:
    """The row of a dry run."""
    stored = f"in rollouts/, at most {max_mb:,g} MB spread over the run" if max_mb else "none in rollouts/"
    return "stored responses", f"{stored} (logging.max_rollouts_mb)"


def group_text(run_dir: Path, iteration: int, rows: Iterable[Row]) -> str:
    """Return the lines of a group, and keep its images. If that fails, the group is dropped with a warning."""
    try:
        return json_lines({"iteration": iteration} | row for row in with_kept_images(rows, run_dir))
    except (OSError, DataError) as error:
        _warn_of_failure(iteration, error)
        return ""


def _warn_of_failure(iteration: int, error: Exception) -> None:
    notify("write_failed", f"responses of iteration {iteration} were not stored: {error}", subject=ROLLOUTS)


class RolloutLog:
    """The writer of rollouts/, on rank 0.

    The limit is spread evenly over the run: iteration i of N stores its groups in order until the folder holds i / N
    of it. That depends only on the earlier files, so a resumed run stores the same responses.

    Args:
        iteration: The last one that is finished. Files of later ones are removed, since they will be repeated.
    """

    def __init__(self, run_dir: Path, iteration: int, num_iterations: int, max_mb: float):
        self.run_dir = run_dir
        self.num_iterations = num_iterations
        self.max_bytes = max_mb * 1e6
        self.num_bytes = 0
        for number, path in rollout_files(run_dir).items():
            if number > iteration:
                path.unlink()
            else:
                self.num_bytes += path.stat().st_size

    def write(self, iteration: int, groups: Iterable[str]) -> None:
        """Store an iteration, given the `group_text` of each of its groups. A failure is only a warning."""
        if not self.max_bytes:
            return
        allowed = self.max_bytes * iteration / self.num_iterations
        total = self.num_bytes
        parts = []
        for text in filter(None, groups):
            size = len(text.encode())
            if total >= allowed or total + size > self.max_bytes:
                notify("skipped_rows", self._describe_omission(iteration, size), subject=ROLLOUTS)
                break
            parts.append(text)
            total += size
        try:
            if parts:
                write_text(rollout_path(self.run_dir, iteration), parts)
                self.num_bytes = total
        except OSError as error:
            _warn_of_failure(iteration, error)

    def _describe_omission(self, iteration: int, group_bytes: int) -> str:
        """What the limit costs. An extended run may have used most or all of it already."""
        last_omitted = int(self.num_bytes * self.num_iterations / self.max_bytes)
        if self.num_bytes + group_bytes > self.max_bytes:
            omitted = f"is full and omits all responses from iteration {iteration} on"
        elif last_omitted > iteration:
            omitted = f"omits all responses of iterations {iteration} to {last_omitted}, and some after them"
        else:
            omitted = f"omits some responses from iteration {iteration} on"
        return f"rollouts/ {omitted}; raise logging.max_rollouts_mb (now {self.max_bytes / 1e6:g}) to store them"

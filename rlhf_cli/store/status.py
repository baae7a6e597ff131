"""The statuses of a run, and the legal changes between them."""

from __future__ import annotations

from typing import Literal

Status = Literal["running", "complete", "failed", "interrupted"]
ENDED: tuple[Status, ...] = ("complete", "failed", "interrupted")

# A killed run stays `running` (see live.py). A complete one runs again only at a new command, which first keeps a copy
# of a trained result (`versions.keep_result`).
NEXT_STATUSES: dict[Status, tuple[Status, ...]] = {
    "running": ENDED,
    "complete": ("running",),
    "failed": ("running", "complete"),  # the user may accept the result with which it has failed
    "interrupted": ("running",),
}


def check_change(before: Status | None, after: Status) -> None:
    """Assert that a change of status is legal. A manifest without a known status may get any."""
    if before in NEXT_STATUSES and after != before:
        assert after in NEXT_STATUSES[before], f"the status of a run cannot change from {before} to {after}"

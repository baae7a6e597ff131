"""Which stored runs are outdated: their inputs have changed, or come from a run that is outdated itself."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from rlhf_cli.errors import RlhfError
from rlhf_cli.runs.inputs import ComparedInput, Upcoming
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.judgements import has_judgements
from rlhf_cli.store.needed import shown
from rlhf_cli.store.versions import is_set_aside


class Outdated:
    """Compares the inputs of each run once. All paths of runs are resolved.

    Args:
        upcoming: What earlier stages of a chain will change. They have been checked themselves.

    Attributes:
        unchecked: For each run whose inputs could not be compared, the reason.
    """

    def __init__(self, upcoming: Upcoming | None = None) -> None:
        self._upcoming = upcoming or {}
        self.unchecked: dict[Path, str] = {}
        self._compared: dict[Path, list[ComparedInput]] = {}

    def reasons(self, run_dir: Path, descendants: tuple[Path, ...] = ()) -> list[str]:
        """Why a run is outdated; [] if it is not."""
        return self.reasons_among(self.inputs(run_dir), (*descendants, run_dir))

    def reasons_among(self, inputs: Iterable[ComparedInput], visited: tuple[Path, ...]) -> list[str]:
        """Why these inputs outdate a run. `visited` has that run and those that it was reached from."""
        found = []
        for named, state in inputs:
            parent = named.run_dir
            if state in ("changed", "upcoming"):
                found.append(f"{named.option}: {shown(named.place)} has changed")
            elif parent in visited or parent in self._upcoming:
                continue
            elif parent and not _is_final(parent) and self.reasons(parent, visited):
                found.append(f"{named.option}: {shown(parent)} is outdated")
        return found

    def replaced_parents(self, run_dir: Path) -> set[Path]:
        """The run directories that no longer hold the result that a run was made from."""
        changed = (named.run_dir for named, state in self.inputs(run_dir) if state == "changed")
        return {parent for parent in changed if parent is not None}

    def inputs(self, run_dir: Path) -> list[ComparedInput]:
        if run_dir not in self._compared:
            self._compared[run_dir] = []
            try:
                self._compared[run_dir] = StoredRun.open(run_dir).intact().input_states(upcoming=self._upcoming)
            except (RlhfError, OSError, ValueError, TypeError, LookupError, AttributeError) as error:  # corrupt files
                self.unchecked[run_dir] = str(error)
        return self._compared[run_dir]


def _is_final(run_dir: Path) -> bool:
    """Whether no command will replace a run: it holds judgements, or is set aside, or is a checkpoint of such a run."""
    return has_judgements(run_dir) or any(map(is_set_aside, (run_dir, run_dir.parent.parent)))

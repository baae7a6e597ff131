"""Keep the user's code fixed while a run lasts, and resume with edited code only on request (resume=edited)."""

from __future__ import annotations

import os
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import digest_file
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import is_file
from rlhf_cli.common.user_code.imports import Imports
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.errors import CheckpointError
from rlhf_cli.runs.input_files import IMPORTED, recorded_inputs
from rlhf_cli.store.manifest import read_manifest, update_manifest

COPY = "code"  # in a run directory; nothing imports from it


def read_code(run_dir: Path) -> dict[str, bytes]:
    """Return the Python files in the manifest by real path, and copy them into the run. Rank 0 only."""
    sources = {}
    for named, files in recorded_inputs(run_dir, read_manifest(run_dir)).values():
        if named.kind != "code" or not is_file(named.place):
            continue
        source = sources[os.path.realpath(named.place)] = named.place.read_bytes()
        if [sha256(source).hexdigest()] != [stamp["digest"] for stamp in files.values()]:
            raise CheckpointError(f"{named.path} was edited while the run was starting; run the command again")
        for place in Imports(named.place).unresolved if IMPORTED not in named.option else ():
            advice = "Name it in an import statement, with its folder on PYTHONPATH"
            notify("untracked_import", f"{place} loads code whose edits this run cannot notice. {advice}")
    for path, source in sources.items():
        copy = run_dir / COPY / Path(path).relative_to(os.path.commonpath([Path(file).parent for file in sources]))
        if is_file(copy) and copy.read_bytes() != source:  # an earlier version stays
            copy.rename(f"{copy}.{digest_file(copy)[:12]}")
        if not is_file(copy):
            copy.parent.mkdir(parents=True, exist_ok=True)
            aside = copy.with_name(f".{copy.name}.tmp")
            aside.write_bytes(source)
            aside.rename(copy)
    return sources


def apply_code_changes(run_dir: Path, state: Any, say: Callable[[str], None]) -> list[str]:
    """Bring a loop's state up to the manifest's `code_changes`, and record their step. All ranks call it.

    Returns:
        The options whose files were edited since the state was saved.
    """

    def record_step() -> list[dict[str, Any]]:
        changes = read_manifest(run_dir).get("code_changes") or []
        pending = changes[state.num_code_changes :]
        for change in pending:
            change["step"] = state.num_scored_steps
        if pending:
            update_manifest(run_dir, code_changes=changes)
        return list(pending)

    pending = from_main(record_step)
    if pending:
        state.num_code_changes += len(pending)
        state.forget_scores()
        files = ", ".join(dict.fromkeys(change["path"] for change in pending))
        say(f"using the edited {files} after step {state.num_scored_steps}; the best evaluation so far is reset")
    return [change["option"] for change in pending]

"""Resume from a checkpoint that is older than an edit of the user's code (resume=edited)."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from rlhf_cli.artifacts import read_manifest, update_manifest
from rlhf_cli.runtime.distributed import from_main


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

"""Choose and check the rows of an annotation run before another stage reads them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from rlhf_cli.common.files import read_object
from rlhf_cli.errors import DataError
from rlhf_cli.store.judgements import has_judgements, have_judgements_changed
from rlhf_cli.store.layout import ANNOTATION, COMPARISONS, JUDGEMENTS, REWRITTEN
from rlhf_cli.store.manifest import read_manifest


def rewrites_of(run_dir: Path) -> Path | None:
    """Return the file of the responses that raters wrote, which SFT reads in place of a run's comparisons."""
    file = run_dir / REWRITTEN
    return file if has_judgements(run_dir) and file.is_file() else None


def annotation_notes(file: Path) -> Iterator[str]:
    """Yield how much of an unfinished annotation a data file holds; nothing for any other file.

    Raises:
        DataError: The run has ended, and the file is older than its judgements.
    """
    run_dir = file.parent
    if file.name not in (COMPARISONS, REWRITTEN) or not has_judgements(run_dir):
        return
    status = read_manifest(run_dir).get("status")
    if status != "running" and have_judgements_changed(run_dir):
        problem = f"{run_dir / JUDGEMENTS} has changed since {file.name} was written"
        raise DataError(f"{problem}; run its `rlhf annotate` command again")
    progress = read_object(run_dir / ANNOTATION).get("raters", {}).values()
    num_judged = sum(judged for judged, _ in progress)
    num_planned = sum(planned for _, planned in progress)
    if num_judged < num_planned:
        yield f"{run_dir} is unfinished: reading {num_judged} of its {num_planned} planned judgements"

"""Choose and check the rows of an annotation run before another stage reads them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from rlhf_cli.common.files import read_object
from rlhf_cli.common.presence import is_file
from rlhf_cli.errors import DataError
from rlhf_cli.store.judgements import has_judgements, have_judgements_changed
from rlhf_cli.store.layout import ANNOTATION, COMPARISONS, JUDGEMENTS, REWRITTEN
from rlhf_cli.store.manifest import read_manifest

PREFERENCE_FORMATS = ("paired", "ranked")  # with these, SFT asks for the preferred responses of a run


def only_rewrites(output: Path) -> Path | None:
    """Return the file of the responses that raters wrote, if a run's output has no comparison."""
    file = output.with_name(REWRITTEN)
    return file if is_file(file) and not output.stat().st_size else None


def rewrites_problems(paths: Sequence[str], format: str) -> Iterator[str]:
    """Describe each entry of SFT's `data.path` that has rewrites and preferred responses, and names only the run."""
    if format in PREFERENCE_FORMATS:
        return
    listed = [Path(path).expanduser().resolve() for path in paths]
    for path, run_dir in zip(paths, listed, strict=True):
        has_both = all(is_file(file) and file.stat().st_size for file in (run_dir / REWRITTEN, run_dir / COMPARISONS))
        if has_both and has_judgements(run_dir) and run_dir / REWRITTEN not in listed:
            rewritten = Path(path, REWRITTEN)
            preferred = Path(path, COMPARISONS)
            yield (
                f"{path} has the raters' rewrites in {rewritten} and their preferred responses in {preferred}. Name"
                f" the file to train on, or both: 'data.path=[{rewritten},{preferred}]'"
            )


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

"""Choose and check the rows of an annotation run before another stage reads them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from rlhf_cli.common.files import read_object, read_rows
from rlhf_cli.common.presence import is_file
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema.data import SourceConfig, TextDataConfig
from rlhf_cli.store.judgements import has_judgements, have_judgements_changed, with_ties
from rlhf_cli.store.layout import ANNOTATION, COMPARISONS, DEMONSTRATIONS, JUDGEMENTS, REWRITTEN
from rlhf_cli.store.manifest import read_manifest

PREFERENCE_FORMATS = ("paired", "ranked")  # with these, SFT asks for the preferred responses of a run


def imitates(data: SourceConfig) -> bool:
    """Return whether SFT reads the data, and leaves the choice of a run's rows to us."""
    return isinstance(data, TextDataConfig) and data.format not in PREFERENCE_FORMATS


def only_rewrites(output: Path) -> Path | None:
    """Return the file of the responses that raters wrote, if a run's output has no comparison."""
    file = output.with_name(REWRITTEN)
    return file if is_file(file) and not output.stat().st_size else None


def with_rewrites(output: Path) -> Path:
    """Return the file that SFT reads for a run's output, in which any rewrites replace preferred responses."""
    file = output.with_name(DEMONSTRATIONS)
    return file if is_file(file) else output


def results_problem(data: SourceConfig, path: str, file: Path) -> str | None:
    """Describe the problem if an entry of `data.path` leads to stored comparisons that would give the wrong rows."""
    run_dir = file.parent
    if file.name != COMPARISONS or not has_judgements(run_dir):
        return None
    advice = "run its `rlhf annotate` command again"
    if imitates(data) and Path(path).expanduser() == run_dir and is_file(run_dir / REWRITTEN):
        return f"{run_dir} has rewrites, but lacks {DEMONSTRATIONS}; {advice}"
    rated, _ = read_rows(file, lambda row: "scores" in row)
    if any(with_ties(row["scores"]) != row["scores"] for row in rated):
        return f"{file} has preferences between equally rated responses; {advice}"
    return None


def annotation_notes(file: Path) -> Iterator[str]:
    """Yield how much of an unfinished annotation a data file holds; nothing for any other file.

    Raises:
        DataError: The run has ended, and the file is older than its judgements.
    """
    run_dir = file.parent
    if file.name not in (COMPARISONS, REWRITTEN, DEMONSTRATIONS) or not has_judgements(run_dir):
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

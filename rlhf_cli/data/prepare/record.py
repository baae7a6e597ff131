"""What a run records about a prepared dataset, in order to resume on the same data."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli import __version__
from rlhf_cli.common.presence import is_dir, is_file
from rlhf_cli.data.prepare import cache
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.prepare.text import PreparedText
from rlhf_cli.data.read.folders import folder_splits, held_out_splits
from rlhf_cli.errors import CheckpointError

type Prepared = PreparedText | PreparedComparisons | PreparedPrompts
type Prepare[PreparedT: Prepared] = Callable[[Any], PreparedT]  # takes the data options


class Record(NamedTuple):
    """What a run knows about one of its datasets.

    Attributes:
        run_digest: The digest in the run's checkpoints. It never changes.
        parser: The `parser_version` that made the tokens; None if the run has not recorded it.
        digest: Under that parser, the digest of files, options, tokenizer and template; for prompts, of their contents.
        entry: The name of the cache entry, if it is known.
        sources: The statistics of each path, as in the manifest.
        options: Data options that the run needs in order to read its files with that parser.
    """

    run_digest: str
    parser: str | None
    digest: str
    entry: str | None
    sources: list[dict[str, Any]]
    options: dict[str, Any]

    def differs_only_in_date(self, other: Record) -> bool:
        """Whether two cache entries have the same inputs but for the date (see `cache.entry_path`)."""
        if self.entry is None or other.entry is None:
            return False
        differs = self.entry.split("-")[:-1] != other.entry.split("-")[:-1]
        return differs and self.entry.partition("-")[0] == other.entry.partition("-")[0]


def parser_version() -> str:
    """Digests are comparable only within one version, since they cover the names of all data options."""
    return f"{__version__}/{cache.READING}"


def record_of(prepared: Prepared, run_digest: str, options: dict[str, Any]) -> Record:
    entry = prepared.entry.name if prepared.entry else None
    return Record(run_digest, parser_version(), prepared.digest, entry, prepared.info, options)


def data_changed(run_dir: Path, changed: list[str]) -> CheckpointError:
    what = ", ".join(changed) or "its files, its tokenizer or its chat template"
    problem = f"the data has changed since {run_dir} was started ({what})"
    return CheckpointError(f"{problem}; restore it, or use another run_dir")


def _has_skipped_files(path: Path) -> bool:
    """Whether it is a folder without a training split, whose held-out files another parser may have read too."""
    splits = folder_splits(path, None, lambda _: None) if is_dir(path) else {}
    return "train" not in splits and bool(held_out_splits(splits))


def edited_files(old: Record, new: Record) -> list[str]:
    """The sources whose content differs. Another parser may have read other files of a directory."""
    edited = []
    for then, now in zip(old.sources, new.sources, strict=False):
        is_same = then.get("digest") == now["digest"]
        path = Path(now["path"]).expanduser()
        has_same_files = is_file(path) or old.parser == new.parser or (old.parser and not _has_skipped_files(path))
        if not is_same and has_same_files:
            edited.append(now["path"])
        elif is_same and then.get("images_digest") != now.get("images_digest"):
            edited.append(f"the images of {now['path']}")
    return edited

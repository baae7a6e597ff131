"""What a run records about a prepared dataset, in order to resume on the same tokens."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from rlhf_cli import __version__
from rlhf_cli.data.prepare import cache
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.prepare.text import PreparedText

PreparedT = TypeVar("PreparedT", PreparedText, PreparedComparisons, PreparedPrompts)
# (data options, the cache entry to open or None to parse the files) -> the data
Prepare = Callable[[Any, Path | None], PreparedT]


class Record(NamedTuple):
    """What a run knows about one of its datasets.

    Attributes:
        run_digest: The digest in the run's checkpoints. It never changes.
        parser: The release and parser version that made the tokens; None for releases without data.json.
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

    @property
    def has_current_parser(self) -> bool:
        """Whether this release makes the same tokens from the same inputs, whichever release wrote the record."""
        return self.parser is not None and self.parser.endswith(f"/{cache.READING}")

    @property
    def has_comparable_digest(self) -> bool:
        """Whether the same inputs have the same digest today, even if they are now parsed differently."""
        return self.parser is not None and self.parser.rpartition("/")[2] in cache.COMPARABLE_READINGS

    def differs_only_in_date(self, other: Record) -> bool:
        """Whether two cache entries have the same inputs but for the date (see `cache.entry_path`)."""
        if self.entry is None or other.entry is None:
            return False
        differs = self.entry.split("-")[:-1] != other.entry.split("-")[:-1]
        return differs and self.entry.partition("-")[0] == other.entry.partition("-")[0]


def parser_version() -> str:
    return f"{__version__}/{cache.READING}"

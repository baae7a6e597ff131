"""Train pairs without a prompt as plain text only if no other pair has one, and no other column could be it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from itertools import islice

from rlhf_cli.data.parse.fields import find_column, is_hh
from rlhf_cli.data.parse.layouts import standard_row
from rlhf_cli.data.parse.samples import ENDINGS
from rlhf_cli.data.parse.unused_columns import has_text
from rlhf_cli.data.read.sources import Source, SourceError, open_all_sources, read_file, read_files
from rlhf_cli.data.read.streams import Rows
from rlhf_cli.data.rows import PairRow, Row, RowError
from rlhf_cli.options.schema.data import WEIGHT, TokenSourceConfig

ALLOW = "data.allow_missing_prompt=true"
PLAIN = "as plain text, without the chat template"
SCORED_AS_TEXT = f"pairs without a prompt are scored {PLAIN}. If a column holds it, set data.columns.prompt"
# The columns of a pair that are known to hold no prompt. `rlhf annotate` writes the last three.
KNOWN = ("chosen", "rejected", "margin", WEIGHT, ENDINGS, "rater", "flags")


class MissingPrompts:
    """Checks the pairs without a prompt in one pass over the data.

    The first such pair of a file has the whole file read, so the verdict depends on neither the order of the rows nor
    `data.limit`. Files whose pairs all have a prompt cost nothing.
    """

    def __init__(self, data: TokenSourceConfig):
        self._data = data
        self._prompted_rows: dict[tuple[int, int], str | None] = {}

    def check(self, source: Source, file_number: int, pair: PairRow) -> None:
        """Accept a pair without a prompt, with a warning, or reject it.

        Raises:
            RowError: Other rows of the file have a prompt.
            DataError: The whole file seems to have lost its prompts, which skipping rows would only hide.
        """
        key = (source.number, file_number)
        if key not in self._prompted_rows:
            self._prompted_rows[key] = self._survey(source, file_number, pair)
        if prompted := self._prompted_rows[key]:
            detail = f"{prompted} has one ({ALLOW} trains such pairs {PLAIN})"
            raise RowError(pair.source, "a pair without a prompt", detail)

    def _survey(self, source: Source, file_number: int, first: PairRow) -> str | None:
        """Return the place of a row with a prompt in this file. If there is none, check the file as a whole."""
        unread = None
        for row in self._standard(read_file(source, file_number)):
            if self._has_prompt(row):
                return row.source
            unread = unread or _unread_text(row)
        if not unread and (other := self._first_prompted):
            unread = f"{first.source}: the pairs of this file have no prompt, but {other.source} has one. Add them"
        if unread:
            problem = f"{unread}, or set {ALLOW} to train on the two sides {PLAIN}"
            raise SourceError(source.key, problem, {"allow_missing_prompt": True})
        source.warn(
            f"{source.path}: pairs without a prompt are trained {PLAIN}. Add a column `prompt` if they are responses;"
            f" if plain text is intended, {ALLOW} silences this warning"
        )
        return None

    @cached_property
    def _first_prompted(self) -> Row | None:
        """A comparison with a prompt, among the first rows of all files."""
        files = (rows for source in open_all_sources(self._data) for rows in read_files(source, self._data.columns))
        firsts = (row for rows in files for row in islice(self._standard(rows), 1))
        compared = (row for row in firsts if find_column(row.values, "chosen") or find_column(row.values, "responses"))
        return next(filter(self._has_prompt, compared), None)

    def _standard(self, rows: Rows) -> Iterator[Row]:
        return (row for raw in rows if isinstance(row := standard_row(self._data, raw), Row))

    def _has_prompt(self, row: Row) -> bool:
        if find_column(row.values, "prompt") or find_column(row.values, "messages"):
            return True
        chosen = row.values.get(find_column(row.values, "chosen") or "")
        return isinstance(chosen, list | dict) or (self._data.format == "auto" and is_hh(chosen))


def _unread_text(row: Row) -> str | None:
    """Describe the columns that may hold the row's prompt, with advice."""
    start = f"{row.source}: the pair has no prompt, but"
    known = {find_column(row.values, name) for name in KNOWN}
    if columns := [name for name, value in row.values.items() if name not in known and has_text(value)]:
        advice = f"If one is the prompt, set data.columns.prompt={' or '.join(columns)}"
        return f"{start} it has text in unused columns. {advice}"
    # pandas numbers its rows in a column without a name.
    if cell := next((cell for cell in row.unnamed if cell.strip() and not cell.isdecimal()), None):
        return f"{start} a column without a name has text ({cell!r:.60}). If it is the prompt, name it `prompt`"
    return None

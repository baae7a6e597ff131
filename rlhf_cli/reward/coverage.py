"""Count the rows that each reward source applies to, and report a mistaken `where` before any model is loaded."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice

from rlhf_cli.common.notices import notify
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.options.schema.verifiers import deciding_sources
from rlhf_cli.options.schema.where import conditions, describe_value, describe_where
from rlhf_cli.reward.columns import all_columns
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.reward.where import applies, is_equal, matches, may_skip_rows, values_in

ROWS = "rows"
TRAINING = "training prompts"  # which a held_out_only source never gets
EVALUATED = "evaluated prompts"
MAX_VALUES_SHOWN = 10


@dataclass
class RowCounts:
    """The rows of one split. A row is unscored if no source that makes up the reward applies to it."""

    num_rows: int = 0
    by_source: Counter[str] = field(default_factory=Counter)
    num_unscored: int = 0
    first_unscored: str = ""

    @property
    def fractions(self) -> dict[str, float]:
        return {name: count / self.num_rows for name, count in self.by_source.items()}


def check_coverage(
    sources: Sequence[RewardSourceConfig],
    splits: Mapping[str, Iterable[ScoredText]],
    needs_all_sources: bool = True,
    needs_all_prompts: bool = False,
) -> dict[str, RowCounts]:
    """Count the rows of each source, and warn of those with none. If no source can skip a row, none is read.

    Args:
        splits: One text for each row, by the split's name in messages.
        needs_all_sources: If false, the errors are only warnings while a weighted source applies to some row.
        needs_all_prompts: An unscored training prompt is an error.

    Raises:
        DataError: A source applies to no row, or its `where` names a column that no row has.
    """
    if not any(map(may_skip_rows, sources)):
        return {split: RowCounts() for split in splits}
    names = source_names(sources)
    surveys = [_Survey(source, names[number], number) for number, source in enumerate(sources)]
    deciding = {name for name, decides in zip(names, deciding_sources(sources), strict=True) if decides}
    coverage = {split: _count(surveys, deciding, split, texts) for split, texts in splits.items()}
    problems = [survey.problem() for survey in surveys]
    has_reward = any(survey.num_applied for survey in surveys if survey.name in deciding)
    if any(problems) and (needs_all_sources or not has_reward):
        raise DataError(". ".join(next(filter(None, problems))))
    for survey, found in zip(surveys, problems, strict=True):
        if found:
            notify("suspect_data", found[0])
        else:
            survey.warn()
    for split, counts in coverage.items():
        if counts.num_unscored:
            count = f"{counts.num_unscored:,} of {counts.num_rows:,} {split}"
            problem = f"no weighted reward source applies to {count}, so they are unscored"
            advice = "Give them the values that a source's `where` selects, add a source for them, or remove them"
            message = f"{problem}; the first is {counts.first_unscored}. {advice}"
            if needs_all_prompts and split == TRAINING:
                raise DataError(f"reward.sources: {message}. To run with them unscored, set data.on_bad_row=skip")
            notify("unscored", message, subject=split)
    return coverage


def describe_coverage(coverage: Mapping[str, RowCounts]) -> list[tuple[str, str]]:
    """Rows for the dry run's table."""
    cells: dict[str, list[str]] = {}
    unscored = []
    for split, counts in coverage.items():
        for name, count in counts.by_source.items():
            cells.setdefault(f"rows of {name}", []).append(f"{count:,} of {counts.num_rows:,} {split}")
        if counts.num_rows:
            unscored.append(f"{counts.num_unscored:,} of {counts.num_rows:,} {split}")
    cells["rows without a reward"] = unscored
    return [(title, ", ".join(parts)) for title, parts in cells.items() if parts]


def _count(surveys: Sequence[_Survey], deciding: set[str], split: str, texts: Iterable[ScoredText]) -> RowCounts:
    surveys = [survey for survey in surveys if not (split == TRAINING and survey.config.held_out_only)]
    counts = RowCounts()
    for text in texts:
        applying = {survey.name: int(survey.add(text)) for survey in surveys}
        counts.num_rows += 1
        counts.by_source.update(applying)
        if deciding and not any(applying[name] for name in deciding):
            counts.num_unscored += 1
            counts.first_unscored = counts.first_unscored or text.source
    return counts


class _Survey:
    """Collects the reasons why one source skips rows."""

    def __init__(self, config: RewardSourceConfig, name: str, number: int):
        self.config = config
        self.name = name
        self.key = f"reward.sources[{number}]"
        self.num_rows = 0
        self.num_applied = 0
        self.num_foreign = 0
        self.first_foreign = ""
        self.columns: set[str] = set()
        self.unseen = conditions(config.where)
        self.seen: dict[str, set[str]] = {column: set() for column in self.unseen}

    def add(self, text: ScoredText) -> bool:
        """Return whether the source applies to this row."""
        self.num_rows += 1
        for column, seen in self.seen.items():
            if not seen:
                self.columns.update(map(str, all_columns(text)))
            for value in values_in(text.columns, column) if self.unseen[column] or not seen else ():
                self.unseen[column] = [wanted for wanted in self.unseen[column] if not is_equal(value, wanted)]
                if value is not None and len(seen) <= MAX_VALUES_SHOWN:
                    seen.add(f"{describe_value(value):.40}")
        if applies(self.config, text):
            self.num_applied += 1
            return True
        if matches(self.config.where, text.columns):
            self.num_foreign += 1
            self.first_foreign = self.first_foreign or text.source
        return False

    def problem(self) -> tuple[str, str] | None:
        """Return why the source does not fit the data, and the remedy."""
        if not self.num_rows:
            return None
        for column, seen in self.seen.items():
            if not seen:
                columns = ", ".join(sorted(self.columns))
                problem = f"no row has a value in {column!r}; the columns are {columns}"
                return f"{self.key}.where: {problem}", "Add that column to the data, or correct its name"
        if self.num_applied:
            return None
        if self.num_foreign:
            return self._foreign, f"Use data with math answers, or set {self.key}.reference to their column"
        rows = "evaluated prompt" if self.config.held_out_only else "row"
        found = "".join(f"; {self._values(column)}" for column, unseen in self.unseen.items() if unseen)
        problem = f"there is no {rows} where {describe_where(self.config.where)}{found}"
        return f"{self.key}.where: {problem}", "Use data that has such rows, or correct or remove the source"

    def warn(self) -> None:
        for column, unseen in self.unseen.items():
            if unseen and self.num_rows:
                problem = f"there is no row where {describe_where({column: unseen})}"
                notify("suspect_data", f"{self.key}.where: {problem}; {self._values(column)}")
        if self.num_foreign:
            advice = f"Other tasks' plain references are still graded, so select the math rows with {self.key}.where"
            notify("reward_input", f"{self._foreign}. {advice}")

    @property
    def _foreign(self) -> str:
        rows = f"{self.num_foreign:,} of {self.num_rows:,} rows, whose reference is an object or test code"
        return f"reward source {self.name!r} skips {rows} instead of a math answer; the first is {self.first_foreign}"

    def _values(self, column: str) -> str:
        more = " and others" if len(self.seen[column]) > MAX_VALUES_SHOWN else ""
        return f"{column} has {', '.join(islice(sorted(self.seen[column]), MAX_VALUES_SHOWN))}{more}"

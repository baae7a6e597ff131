"""Responses that are marked desirable or undesirable, for KTO.

They are stored as comparisons whose rank is the label: one response is a group of one, and a pair stays a group of two,
so that it is never divided between training and evaluation and its prompt can be computed once.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from rlhf_cli.data.arrays import ComparisonRows, Tokens
from rlhf_cli.data.images import ImageTokens
from rlhf_cli.data.parse.formats import answer_rows, describe_formats, to_training
from rlhf_cli.data.parse.verdicts import KNOWN, KTO_TAG, VERDICTS, read_label
from rlhf_cli.data.prepare.comparisons import (
    CACHE_VERSION,
    IDENTICAL,
    PreparedComparisons,
    comparison_columns,
    comparison_rows,
    fit_sequences,
)
from rlhf_cli.data.prepare.examples import Example, both_sides, eval_count
from rlhf_cli.data.prepare.held_out import last_units, split_examples
from rlhf_cli.data.prepare.parallel import Encode, Tokenization
from rlhf_cli.data.prepare.parse_ahead import parse_examples
from rlhf_cli.data.prepare.summary import Report
from rlhf_cli.data.prepare.text import load_tokens, write_tokens
from rlhf_cli.data.read.sources import Source, eval_paths
from rlhf_cli.data.render.templates import Template
from rlhf_cli.data.render.tokenize import NOTHING_TRAINED, OVERLONG, make_encoder
from rlhf_cli.data.rows import DialogueRow, PairRow, ParsedRow, RowError, is_blank
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import FeedbackDataConfig

DESIRABLE = 0.0  # the ranks of a pair's chosen and rejected side
UNDESIRABLE = 1.0
LAYOUTS = (
    f"KTO trains on responses with a column `label` or `{KTO_TAG}`, or on pairs:\n"
    f"{describe_formats(('text2text', 'conversation', 'paired'))}\n"
    "Map the file's columns to these names with data.columns={name: column}"
)


def prepare_feedback(
    data: FeedbackDataConfig,
    tokenizer: Any,
    tokenizer_digest: str,
    template: Template,
    report: Report,
    processor: ImageTokens | None = None,
) -> PreparedComparisons:
    """Read, tokenize and cache the data, or open it from the cache, as `prepare_comparisons` does."""

    def write(folder: Path, sources: list[Source], eval_sources: list[Source], has_images: bool) -> dict[str, Any]:
        encoder = make_encoder(tokenizer, processor, has_images)
        tokenization = Tokenization(data, [*sources, *eval_sources], encoder, template, report, "dpo")
        take = last_units if data.samples_rows else last_of_each_label  # `auto` splits as in the other stages
        own = split_examples(data, partial(_examples, data, sources), tokenization.encode, by_row=False, take=take)
        examples = both_sides(own, _examples(data, eval_sources))
        chunks = tokenization.chunks(examples, partial(fit_sequences, data, _why_useless))
        write_tokens(folder, chunks, partial(comparison_columns, {}, has_images))
        return {}

    identity = {"feedback": CACHE_VERSION, "tokenizer": tokenizer_digest}
    found = load_tokens(data, identity, template, write, partial(comparison_rows, data), report, processor)
    evaluation = found.eval
    if evaluation is not None and eval_paths(data):
        evaluation = replace(evaluation, paths=tuple(eval_paths(data)))
    kind: Any = "pairs" if (found.train.counts == 2).all() else "responses"
    return PreparedComparisons(
        found.train, evaluation, found.info["sources"], found.digest, kind, (), True, found.entry
    )


def report_labels(data: PreparedComparisons, report: Report) -> None:
    """Print how many responses each label has."""
    desirable, undesirable = _label_counts(data.train)
    line = f"labels: {desirable:,} desirable and {undesirable:,} undesirable responses to train on"
    if data.eval is not None:
        line += ", {:,} and {:,} to evaluate on".format(*_label_counts(data.eval))
    report(line)


def label_totals(rows: ComparisonRows) -> list[float]:
    """Return the numbers of desirable and undesirable responses, each counted with its row's repeats and weight."""
    weights = (rows.repeats * rows.weights_of(np.arange(len(rows))))[rows.owners]
    return [float(weights[rows.ranks == label].sum()) for label in (DESIRABLE, UNDESIRABLE)]


def _label_counts(rows: ComparisonRows) -> tuple[int, int]:
    repeats = rows.repeats[rows.owners]
    desirable = int(repeats[rows.ranks == DESIRABLE].sum())
    return desirable, int(repeats.sum()) - desirable


def last_of_each_label(keys: np.ndarray, units: np.ndarray, percentage: float) -> np.ndarray:
    """A `Take` of about `percentage` of each label. Of pairs with distinct prompts, these are the last rows."""
    labels = [(DESIRABLE, UNDESIRABLE) if count == 2 else (rank,) for rank, count in keys[["rank", "num_texts"]]]
    totals = Counter(chain(*labels))
    goals = {label: eval_count(total, percentage) for label, total in totals.items()}
    by_unit = defaultdict(list)
    for row in reversed(range(len(units))):
        by_unit[units[row]].append(row)
    is_taken = np.zeros(len(units), np.bool_)
    taken: Counter[float] = Counter()
    for rows in by_unit.values():
        counts = Counter(label for row in rows for label in labels[row])
        is_needed = any(taken[label] < goals[label] for label in counts)
        # A label keeps a response to train on, and gets at most about twice its goal.
        fits = all(taken[label] + n < min(totals[label], 2 * goals[label] + 2) for label, n in counts.items())
        if is_needed and fits:
            is_taken[rows] = True
            taken += counts
    return is_taken


def _examples(data: FeedbackDataConfig, sources: Sequence[Source], encode: Encode | None = None) -> Iterator[Example]:
    def to_example(source: Source, row: ParsedRow) -> Example | str:
        if isinstance(row, PairRow) and row.prompt is not None:
            example = Example(source, answer_rows(row), (DESIRABLE, UNDESIRABLE), line=row.line)
        elif isinstance(row, DialogueRow):
            label = DESIRABLE if _is_desirable(data, source, row) else UNDESIRABLE
            example = Example(source, (_last_turn(row),), (label,), line=row.line)
        else:
            raise DataError(f"{row.source}: is not a prompt with one labeled response or with a pair. {LAYOUTS}")
        if any(map(is_blank, example.texts)):
            return "an empty response"
        return example if len(set(example.digests)) == len(example.texts) else IDENTICAL

    return parse_examples(data, sources, to_example, encode)


def _is_desirable(data: FeedbackDataConfig, source: Source, row: DialogueRow) -> bool:
    """Raises RowError for a missing label, and DataError for an unknown one.

    Skipping those would be wrong: of ratings from 1 to 5, only the worst would remain, as desirable.
    """
    is_mapped = "label" in data.columns and "label" in row.columns
    column = KTO_TAG if KTO_TAG in row.columns and not is_mapped else "label"
    if column not in row.columns:
        raise RowError(row.source, "no label", LAYOUTS)
    if column in source.stats.other_columns:
        source.stats.other_columns.remove(column)
    value = row.columns[column]
    text = read_label(value)
    if not text:
        raise RowError(row.source, "a missing label", f"{column!r} is {value!r}")
    if text not in VERDICTS:
        raise DataError(
            f"{row.source}: {column!r} is {value!r}; allowed: {KNOWN}. Convert ratings to one of these first, or"
            " name another column with data.columns.label=COLUMN"
        )
    return VERDICTS[text]


def _last_turn(row: DialogueRow) -> DialogueRow:
    """The label is about what the assistant does after the user's last message, tool calls included."""
    trimmed = to_training(row)
    assert isinstance(trimmed, DialogueRow)
    if row.num_context:
        return trimmed
    roles = [message.role for message in trimmed.messages]
    if roles and "user" not in roles:
        raise RowError(row.source, "a conversation without a user message", "KTO needs a prompt")
    last_user = max((number for number, role in enumerate(roles) if role == "user"), default=0)
    return replace(trimmed, num_context=roles.index("assistant", last_user) if roles else 0)


def _why_useless(example: Example, fitted: list[Tokens]) -> str | None:
    if not all(trained[1:].any() for _, trained in fitted):
        return NOTHING_TRAINED
    if len({ids.tobytes() for ids, _ in fitted}) < len(fitted):
        is_truncated = any(
            len(ids) < len(whole) for (ids, _), (whole, _) in zip(fitted, example.sequences, strict=True)
        )
        return OVERLONG if is_truncated else IDENTICAL
    return None

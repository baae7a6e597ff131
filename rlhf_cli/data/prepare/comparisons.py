"""Pairs, rankings and labelled texts -> token sequences in groups, prepared once and cached."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from rlhf_cli.data.arrays import ComparisonRows, Tokens, repeats_from_weights
from rlhf_cli.data.images import ImageTokens
from rlhf_cli.data.parse.formats import answer_rows, describe_formats
from rlhf_cli.data.prepare.cache import Columns
from rlhf_cli.data.prepare.examples import Example, both_sides, parsed_rows, shown, weight_column
from rlhf_cli.data.prepare.held_out import is_frequent, percentage_for, split_examples
from rlhf_cli.data.prepare.images import image_columns
from rlhf_cli.data.prepare.labels import (
    Spellings,
    label_of,
    label_order,
    merge_spellings,
    report_labels,
    stratified_draw,
)
from rlhf_cli.data.prepare.parallel import Encode, Tokenization, cuts_images, exceeds
from rlhf_cli.data.prepare.parse_ahead import parse_examples
from rlhf_cli.data.prepare.summary import Report, nothing_left
from rlhf_cli.data.prepare.text import load_tokens, sequence_limit, write_tokens
from rlhf_cli.data.read.sources import Source, eval_paths, open_eval_sources, open_sources, paths_of
from rlhf_cli.data.render.score_token import (
    OWN_TOKEN,
    TOKEN,
    ScoreToken,
    scored_ending,
)
from rlhf_cli.data.render.templates import Template
from rlhf_cli.data.render.tokenize import OVERLONG, Purpose, make_encoder
from rlhf_cli.data.rows import LabelledRow, PairRow, ParsedRow, RankedRow, RowError, TextRow, is_blank
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import ComparisonDataConfig, PreferenceDataConfig

CACHE_VERSION = 3  # of the columns in an entry

Kind = Literal["pairs", "rankings", "labels", "responses"]  # the last: of KTO, where not all rows are pairs
KINDS: dict[type, Kind] = {PairRow: "pairs", RankedRow: "rankings", LabelledRow: "labels"}
SINGULAR: dict[Kind, str] = {"pairs": "a pair", "rankings": "a ranking", "labels": "a labelled text"}
IDENTICAL = "identical sides"
RENAMING = (
    "Map the file's columns to these names with data.columns={name: column}. If a number or letter in another column"
    " marks the better response, convert the rows to chosen and rejected first"
)


class PreparedComparisons(NamedTuple):
    """train and eval groups; info: one entry per data.path and data.eval_path for the manifest; digest of it all.

    labels: their names in order, empty for pairs and rankings. templated: whether rows go through the template, because
    they have a prompt. entry: the cache entry that holds the tokens. num_added: the last training rows, which were made
    from the others and are in no file.
    """

    train: ComparisonRows
    eval: ComparisonRows | None
    info: list[dict[str, Any]]
    digest: str
    kind: Kind
    labels: tuple[str, ...]
    templated: bool
    entry: Path | None = None
    num_added: int = 0

    @property
    def labelled(self) -> ComparisonRows:
        """The training rows that were read."""
        return self.train.part(0, len(self.train) - self.num_added) if self.num_added else self.train

    @property
    def sequences_per_row(self) -> int:
        """Sequences that a row counts as in train.micro_batch_size; a ranking of K counts as K / 2 rows."""
        return 1 if self.kind in ("labels", "responses") else 2


class Survey(NamedTuple):
    """The class names in order, their other spellings, and the keys of the labelled texts to evaluate on."""

    names: tuple[str, ...] = ()
    spellings: Spellings = {}
    held_out: set[int] | None = None


def prepare_comparisons(
    data: PreferenceDataConfig,
    tokenizer: Any,
    tokenizer_digest: str,
    template: Template,
    report: Report,
    processor: ImageTokens | None = None,
    score_token: ScoreToken = OWN_TOKEN,
) -> PreparedComparisons:
    """Read, tokenize and cache the data, or open it from the cache.

    Of pairs and rankings, `held_out_rows` are for evaluation. Of labelled texts, a fraction of each label is, sampled
    with `data.split_seed`. Which rows these are does not depend on the tokenizer.
    Raises DataError for rows and files that cannot be used, or if nothing is left to train or to evaluate on.
    """
    purpose: Purpose = "reward" if isinstance(data, ComparisonDataConfig) else "dpo"

    def write(folder: Path, sources: list[Source], eval_sources: list[Source], has_images: bool) -> dict[str, Any]:
        first = first_row(data, [*sources, *eval_sources])
        labels, spellings, held_out = survey_rows(data, sources, eval_sources, first)
        encoder = make_encoder(tokenizer, processor, has_images)
        tokenization = Tokenization(
            data, [*sources, *eval_sources], encoder, template, report, purpose, score_token=score_token
        )
        examples = both_sides(
            _split_examples(data, sources, first, spellings, held_out, tokenization.encode),
            comparison_examples(data, eval_sources, first, spellings),
        )
        templated = getattr(first, "prompt", None) is not None
        num_last = 0
        if data.overlong == "truncate" and purpose != "dpo":
            num_last = max(1, len(scored_ending(encoder, template, score_token))) if templated else 1
        chunks = tokenization.chunks(examples, partial(fit_sequences, data, _why_useless, num_last=num_last))
        to_columns = partial(comparison_columns, {label: number for number, label in enumerate(labels)}, has_images)
        write_tokens(folder, chunks, to_columns)
        return {"kind": _kind(first), "labels": labels, "spellings": spellings, "templated": templated}

    identity = {"comparisons": CACHE_VERSION, "tokenizer": tokenizer_digest, "purpose": purpose}
    if score_token != OWN_TOKEN:  # the digests of stored runs lack it
        identity[TOKEN] = (score_token.rule, score_token.pad_id)
    found = load_tokens(data, identity, template, write, partial(comparison_rows, data), report, processor)
    train, evaluation, info, entry = found
    if evaluation is not None and eval_paths(data):
        evaluation = replace(evaluation, paths=tuple(eval_paths(data)))
    labels = tuple(info["labels"])
    sides = [side for side in (train, evaluation) if side is not None]
    report_labels(labels, info.get("spellings", {}), sides, report)
    return PreparedComparisons(
        train, evaluation, info["sources"], found.digest, info["kind"], labels, info["templated"], entry
    )


def fit_sequences(
    data: PreferenceDataConfig,
    why_useless: Callable[[Example, list[Tokens]], str | None],
    example: Example,
    num_last: int = 0,
) -> list[Tokens] | str:
    """Return the example's sequences within the maximum length, or the reason to drop it.

    Args:
        why_useless: Gives a reason to drop an example with these fitted sequences, or None.
        num_last: How many final tokens survive truncation, for a reward model's head.
    """
    limit = sequence_limit(data)
    is_long = exceeds(example, limit)
    num_first = limit - num_last
    if is_long and (data.overlong != "truncate" or num_first < 1 or cuts_images(example, num_first)):
        return OVERLONG

    def fit(values: np.ndarray) -> np.ndarray:
        return values if len(values) <= limit else np.delete(values, slice(num_first, len(values) - num_last))

    fitted = [Tokens(fit(ids), fit(trained)) for ids, trained in example.sequences]
    if reason := why_useless(example, fitted):
        return reason
    if is_long:
        example.source.stats.overlong["truncate"] += 1
    return fitted


def _why_useless(example: Example, fitted: list[Tokens]) -> str | None:
    if example.label is None and _are_identical(fitted):
        return IDENTICAL if _are_identical(example.sequences) else OVERLONG
    return None


def _are_identical(sequences: list[Tokens]) -> bool:
    return len({ids.tobytes() for ids, _ in sequences}) < 2


def comparison_texts(data: PreferenceDataConfig, template: Template) -> Iterator[str]:
    """The texts of the training side as the model will see them, to train a tokenizer on."""
    sources = open_sources(data, data.path)
    first = first_row(data, sources)
    _, spellings, held_out = survey_rows(data, sources, open_eval_sources(data), first)
    return shown(_split_examples(data, sources, first, spellings, held_out), template)


# --- rows


def first_row(data: PreferenceDataConfig, sources: Sequence[Source]) -> ParsedRow:
    """The first row that can be read, a ranking if a source has some; all others have to be of its kind. Beside
    rankings a pair is a ranking of two."""
    found = [row for source in sources for _, row in islice(parsed_rows(data, [source]), 1)]
    if not found:
        infos = [source.as_info() for source in sources]
        raise nothing_left("nothing is left to train on", infos, data)
    row = next((row for row in found if isinstance(row, RankedRow)), found[0])
    if not (isinstance(row, PairRow | RankedRow) or isinstance(data, ComparisonDataConfig)):
        what = "a labelled text" if isinstance(row, LabelledRow) else "not a comparison"
        raise DataError(
            f"{row.source}: is {what}. DPO trains on pairs or rankings of responses:\n"
            f"{describe_formats(('paired', 'ranked'))}\n{RENAMING}\n"
            "`rlhf kto` trains on single responses that are labeled good or bad. A classifier of labelled texts"
            " (rlhf rm) can be a reward source for PPO, GRPO and RAFT"
        )
    return row


def comparison_examples(
    data: PreferenceDataConfig,
    sources: Sequence[Source],
    first: ParsedRow,
    spellings: Spellings,
    encode: Encode | None = None,
) -> Iterator[Example]:
    """Every row of these sources that says something. Raises DataError for a row of another kind than the first."""

    def to_example(source: Source, row: ParsedRow) -> Example | str:
        example = _example(first, source, row, spellings)
        return _why_dropped(example) or example

    return parse_examples(data, sources, to_example, encode)


def _split_examples(
    data: PreferenceDataConfig,
    sources: Sequence[Source],
    first: ParsedRow,
    spellings: Spellings,
    held_out: Container[int] | None,
    encode: Encode | None = None,
) -> Iterator[Example]:
    """Yield the examples of data.path with their sides. `held_out` is from `survey_rows`."""
    read = partial(comparison_examples, data, sources, first, spellings)
    if held_out is not None:
        for example in read(encode):
            example.held_out = example.digests[0] in held_out
            yield example
    elif isinstance(data, ComparisonDataConfig):
        yield from split_examples(data, read, encode, by_row=data.split_by == "row", seed=data.split_seed)
    else:
        yield from split_examples(data, read, encode)


def _kind(row: ParsedRow) -> Kind:
    if type(row) in KINDS:
        return KINDS[type(row)]
    raise DataError(
        f"{row.source}: has neither responses to compare nor a text with a label. A reward model trains on\n"
        f"{describe_formats(('paired', 'ranked', 'labelled'))}\n{RENAMING}"
    )


def _example(first: ParsedRow, source: Source, row: ParsedRow, spellings: Spellings) -> Example:
    kind, expected = _kind(row), _kind(first)
    if kind != expected and "labels" in (kind, expected):
        raise DataError(
            f"{row.source}: is {SINGULAR[kind]}, but {first.source} is {SINGULAR[expected]}; a reward model trains"
            " on either comparisons or labels, so remove one kind from data.path and data.eval_path"
        )
    if isinstance(row, PairRow):
        if row.margin and expected == "rankings":
            why = f"{first.source} is a ranking, so pairs are read as rankings of two, which have no margin"
            raise RowError(row.source, "a margin beside rankings", why)
        return Example(source, answer_rows(row), (0.0, 1.0), row.margin or 0.0, line=row.line)
    if isinstance(row, RankedRow):
        return Example(source, answer_rows(row), row.ranks, line=row.line)
    assert isinstance(row, LabelledRow)
    return Example(source, (TextRow(row.text, row.source, row.columns),), label=label_of(row, spellings), line=row.line)


def _why_dropped(example: Example) -> str | None:
    """Why a row says nothing, in words that can be counted."""
    if any(map(is_blank, example.texts)):
        return "an empty answer" if example.label is None else "empty"
    if example.label is not None:
        return None
    if len(set(example.ranks)) < 2:
        return "no two answers differ in rank"
    return None if len(set(example.digests)) > 1 else IDENTICAL


# --- labels and held-out rows


def survey_rows(
    data: PreferenceDataConfig, sources: Sequence[Source], eval_sources: Sequence[Source], first: ParsedRow
) -> Survey:
    """Read all rows, if their labels are needed before they are tokenized."""
    if isinstance(data, ComparisonDataConfig) and isinstance(first, LabelledRow):
        return _survey_labels(data, sources, eval_sources, first)
    return Survey()


def _survey_labels(
    data: ComparisonDataConfig, sources: Sequence[Source], eval_sources: Sequence[Source], first: ParsedRow
) -> Survey:
    """Raises DataError if there is only one class."""
    counts: Counter[str] = Counter()
    for _, row in chain(parsed_rows(data, sources), parsed_rows(data, eval_sources)):
        with suppress(RowError):  # reported below
            counts.update([label_of(row, {})] if isinstance(row, LabelledRow) else [])
    spellings = merge_spellings(counts)
    texts: defaultdict[tuple[int, str], list[int]] = defaultdict(list)  # entry of data.path and label -> digests
    for example in comparison_examples(data, sources, first, spellings):
        texts[example.source.number if data.splits_each_path else 0, str(example.label)].append(example.digests[0])
    eval_labels = {str(example.label) for example in comparison_examples(data, eval_sources, first, spellings)}
    names = label_order({label for _, label in texts} | eval_labels)
    if len(names) == 1:
        raise DataError(
            f"data.path: every row has the label {names[0]!r}; a classifier needs at least two labels."
            " Check data.path and data.limit, or name the column with data.columns={label: ...}"
        )
    num_rows = sum(map(len, texts.values()))
    percentage = percentage_for(data.validation_split_percentage, num_rows, num_rows) if data.splits_rows else 0.0
    digests = np.array(list(chain(*texts.values())), np.uint64)
    frequent = set(digests[is_frequent(digests)].tolist())  # they could only be held out whole
    strata = [
        [text for text in texts[entry, name] if text not in frequent] for entry in range(len(sources)) for name in names
    ]
    held_out = stratified_draw(strata, percentage, data.split_seed)
    return Survey(names, spellings, held_out)


# --- tokens


def comparison_columns(label_numbers: dict[str, int], has_images: bool, examples: list[Example]) -> Columns:
    sequences = [ids for example in examples for ids, _ in example.sequences]
    of_images = image_columns(example.images for example in examples) if has_images else {}
    weights = weight_column([example.weight for example in examples])
    return (
        of_images
        | weights
        | {
            "input_ids": np.concatenate(sequences),
            "trained": np.concatenate([trained for example in examples for _, trained in example.sequences]),
            "offsets": np.cumsum([len(ids) for ids in sequences]),
            "groups": np.cumsum([len(example.texts) for example in examples]),
            "ranks": np.array([rank for example in examples for rank in example.ranks]),
            "margins": np.array([example.margin for example in examples]),
            "labels": np.array([-1 if example.label is None else label_numbers[example.label] for example in examples]),
            "sequence_digests": np.array([digest for example in examples for digest in example.digests], np.uint64),
            "row_numbers": np.array([example.number for example in examples]),
            "sources": np.array([example.source.number for example in examples], np.int32),
            "lines": np.array([example.line for example in examples]),
        }
    )


def comparison_rows(data: PreferenceDataConfig, columns: Columns, path_weights: list[float] | None) -> ComparisonRows:
    once = np.ones(len(columns["sources"]), np.int64)
    rows = ComparisonRows(**columns, repeats=once, paths=tuple(paths_of(data.path)), images=None)
    if path_weights is None:
        return rows
    of_groups = np.add.reduceat(rows.sequence_digests, rows.groups[:-1])  # wraps around
    weights = np.array(path_weights)[rows.sources]
    return replace(rows, repeats=repeats_from_weights(weights, of_groups, rows.row_numbers))

"""Turn data files into cached token sequences with a loss mask, for supervised fine-tuning.

read/sources.py (raw rows) -> examples.py (parsed and filtered) -> parallel.py -> `write_tokens`, which fills an entry
of cache.py; `load_tokens` opens it. comparisons.py takes the same path with its own examples.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain, groupby, islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.common.presence import exists
from rlhf_cli.data import rows
from rlhf_cli.data.arrays import ComparisonRows, TokenRows, Tokens, repeats_from_weights
from rlhf_cli.data.images import ImageTokens
from rlhf_cli.data.parse.formats import refuse_misreadings, skip_reason, to_training, unread_prompt
from rlhf_cli.data.prepare import cache, images
from rlhf_cli.data.prepare.cache import Columns, append_columns, load_entry, new_entry
from rlhf_cli.data.prepare.examples import Example, both_sides, eval_count, shown, weight_column
from rlhf_cli.data.prepare.held_out import split_examples
from rlhf_cli.data.prepare.parallel import Encode, Tokenization, exceeds
from rlhf_cli.data.prepare.parse_ahead import parse_examples
from rlhf_cli.data.prepare.summary import Report, nothing_left, report_mixture, report_stats
from rlhf_cli.data.prepare.tokenized import TokenCheck, reject_unread_mask
from rlhf_cli.data.read.sources import Source, eval_paths, open_eval_sources, open_sources, paths_of
from rlhf_cli.data.render import tokenize
from rlhf_cli.data.render.images import truncated
from rlhf_cli.data.render.templates import Template
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import DataConfig, TrainingSourceConfig
from rlhf_cli.options.schema.data import DEFAULT_WINDOW, WEIGHT
from rlhf_cli.options.schema.options import AutoLength, known_length

CACHE_VERSION = 1  # of the columns in an entry

Writer = Callable[[Path, list[Source], list[Source], bool], dict[str, Any]]


class PreparedText(NamedTuple):
    """The training and evaluation sequences.

    Attributes:
        info: For the manifest, one item per entry of `data.path` and `data.eval_path`.
        digest: Identifies the files, the settings, the tokenizer and the template.
        entry: The cache entry that holds the tokens.
    """

    train: TokenRows
    eval: TokenRows | None
    info: list[dict[str, Any]]
    digest: str
    entry: Path | None = None


def sequence_limit(data: TrainingSourceConfig) -> int:
    """Return `data.max_length`. If no model has resolved "auto", there is no limit."""
    return known_length(data.max_length, AutoLength(sys.maxsize))


def prepare_text(
    data: DataConfig,
    tokenizer: Any,
    tokenizer_digest: str,
    template: Template,
    report: Report,
    processor: ImageTokens | None = None,
) -> PreparedText:
    """Read, tokenize and cache the data, or open it from the cache.

    Raises DataError for rows and files that cannot be used, or if nothing is left to train or to evaluate on.
    """

    def write(folder: Path, sources: list[Source], eval_sources: list[Source], has_images: bool) -> dict[str, Any]:
        encoder = tokenize.make_encoder(tokenizer, processor, has_images)
        read = partial(text_examples, data, sources, encoder)
        tokenization = Tokenization(data, [*sources, *eval_sources], encoder, template, report, "sft", data.loss_on)
        own = split_examples(data, read, tokenization.encode, sources=sources)
        examples = both_sides(own, text_examples(data, eval_sources, encoder))
        chunks = tokenization.chunks(examples, partial(_fit, data))
        write_tokens(folder, chunks, partial(_columns, has_images))
        for stats in (source.stats for source in sources):
            if stats.kept > stats.rows:  # a single document in two parts is still one row
                stats.kept = stats.rows
                stats.overlong = Counter(set(stats.overlong))
        return {}

    identity = {"version": CACHE_VERSION, "filters": vars(data.filters), "tokenizer": tokenizer_digest}
    found = load_tokens(data, identity, template, write, _token_rows, report, processor)
    return PreparedText(found.train, found.eval, found.info["sources"], found.digest, found.entry)


def _fit(data: DataConfig, example: Example) -> list[Tokens] | str:
    """Apply `data.overlong` to the sequences of a row, of which a conversation may have one per turn."""
    (text,) = example.texts
    limit = sequence_limit(data)
    mode = data.overlong_mode
    if isinstance(text, rows.DialogueRow | rows.TokenizedRow):
        overlong = "truncate" if mode == "auto" else mode or "drop"
    else:
        overlong = "split" if mode == "auto" else mode or "split"
    if isinstance(limit, AutoLength) and overlong == "split" and isinstance(text, rows.TextRow) and text.document:
        limit = min(limit, DEFAULT_WINDOW)  # a whole file has no length of its own to follow
    is_long = exceeds(example, limit)
    if is_long and overlong == "drop":
        return tokenize.OVERLONG
    if example.spans:
        return _fit_with_images(example, limit, is_long)
    fitted = [tokenize.fit_length(tokens, limit, overlong) for tokens in example.sequences]
    kept = [tokens for found in fitted if not isinstance(found, str) for tokens in found]
    if is_long and kept:
        example.source.stats.overlong[overlong] += 1
    return kept or tokenize.NOTHING_TRAINED


def _fit_with_images(example: Example, limit: int, is_long: bool) -> list[Tokens] | str:
    """Rows with images are never split, since a later window would train a response without its images."""
    cut = [truncated(tokens, spans, limit) for tokens, spans in zip(example.sequences, example.spans, strict=True)]
    example.spans = [spans for _, spans in filter(None, cut)]
    if is_long and example.spans:
        example.source.stats.overlong["truncate"] += 1
    return [tokens for tokens, _ in filter(None, cut)] or tokenize.NOTHING_TRAINED


def train_texts(data: DataConfig, template: Template) -> Iterator[str]:
    """The texts of the training side as the model will see them, to train a tokenizer on: dialogues in their template,
    whose own words a tokenizer of words or characters has to know."""
    sources = open_sources(data, data.path)
    read = partial(text_examples, data, sources, None)
    return shown(split_examples(data, read, sources=sources), template)


def text_examples(
    data: DataConfig, sources: Sequence[Source], encoder: tokenize.Encoder | None = None, encode: Encode | None = None
) -> Iterator[Example]:
    """Yield the examples of SFT, without filtered rows. `encoder` is None while the tokenizer is being trained."""
    tokenizer = None if encoder is None else encoder.tokenizer
    token_check = None if encoder is None else TokenCheck(data, encoder)

    def from_tokens(source: Source, row: rows.TokenizedRow) -> Example | str:
        if token_check is None:
            raise DataError(
                f"{row.source}: input_ids need the tokenizer that made them; name it with model.tokenizer.path and set"
                " model.tokenizer.train=none"
            )
        row = token_check.for_training(source, row)
        return rows.drop_reason(row, data.filters) or Example(source, (row,), sequences=list(row.sequences))

    def to_example(source: Source, row: rows.ParsedRow) -> Example | str:
        if data.format == "auto" and data.row_format is None:
            refuse_misreadings(row, checks_label=data.strict)
            reject_unread_mask(row)
            # No option sets the format of the text in eval.tax_path, which is never trained on.
            if data.LENGTH_KEY and type(row) is rows.TextRow and (problem := unread_prompt(row)):
                raise DataError(f"{row.source}: {problem}")
        if reason := skip_reason(row, is_as_given=data.format == "text2text"):
            return reason
        if isinstance(row, rows.TokenizedRow):
            return from_tokens(source, row)
        text = to_training(row)
        return rows.drop_reason(text, data.filters) or Example(source, (text,))

    examples = parse_examples(data, sources, to_example, encode, data.row_format, tokenizer)
    for _, own in groupby(examples, lambda example: example.source.number if data.splits_each_path else 0):
        yield from cut_lone_document(own, data.validation_split_percentage, data.splits_each_path)


def cut_lone_document(examples: Iterator[Example], percentage: float, is_mixed: bool) -> Iterator[Example]:
    """The examples; if they are one single .txt, two: the last `percentage` of its characters from the line break
    before on is held out. One that is too short for that stays whole if it `is_mixed` with other entries."""
    start = list(islice(examples, 2))
    text = start[0].texts[0] if len(start) == 1 else None
    if not (isinstance(text, rows.TextRow) and text.document and percentage):
        yield from chain(start, examples)
        return
    boundary = len(text.text) - eval_count(len(text.text), percentage)
    boundary = text.text.rfind("\n", 0, boundary) + 1 or boundary
    parts = text.text[:boundary], text.text[boundary:]
    if not all(part.strip() for part in parts):
        if is_mixed:
            yield from start
            return
        raise DataError(
            f"{text.source}: cannot be split at data.validation_split_percentage={percentage:g}: one side would be"
            " empty; use more text, another percentage, or data.eval_path"
        )
    for part in parts:
        yield Example(start[0].source, (replace(text, text=part),), weight=start[0].weight)


def _columns(has_images: bool, examples: list[Example]) -> Columns:
    sequences = [(example, *tokens) for example in examples for tokens in example.sequences]
    spans = (own for example in examples for own in example.spans or [()] * len(example.sequences))
    of_images = images.image_columns(tuple(span.image for span in own) for own in spans) if has_images else {}
    weights = weight_column([example.weight for example, _, _ in sequences])
    return (
        of_images
        | weights
        | {
            "input_ids": np.concatenate([ids for _, ids, _ in sequences]),
            "trained": np.concatenate([trained for _, _, trained in sequences]),
            "offsets": np.cumsum([len(ids) for _, ids, _ in sequences]),
            "row_digests": np.array([example.digests[0] for example, _, _ in sequences], np.uint64),
            "row_numbers": np.array([example.number for example, _, _ in sequences]),
            "sources": np.array([example.source.number for example, _, _ in sequences], np.int32),
        }
    )


def _token_rows(columns: Columns, path_weights: list[float] | None) -> TokenRows:
    digests = columns["row_digests"]
    repeats = np.ones(len(digests), np.int64)
    if path_weights is not None:
        repeats = repeats_from_weights(np.array(path_weights)[columns["sources"]], digests, columns["row_numbers"])
    return TokenRows(columns["input_ids"], columns["trained"], columns["offsets"], digests, repeats)


class Loaded(NamedTuple):
    """The result of `load_tokens`. `info` is what `write` returned, with the statistics under "sources"."""

    train: Any
    eval: Any
    info: dict[str, Any]
    entry: Path

    @property
    def digest(self) -> str:
        return self.entry.name.partition("-")[0]


def load_tokens[RowsT: (TokenRows, ComparisonRows)](
    data: TrainingSourceConfig,
    identity: dict[str, Any],
    template: Template,
    write: Writer,
    make_rows: Callable[[Columns, list[float] | None], RowsT],
    report: Report,
    processor: ImageTokens | None = None,
) -> Loaded:
    """Open the cache entry of the data, after calling `write` if there is none, and report its statistics.

    Args:
        identity: What determines the tokens besides files, options and template.
        write: Fills a folder from the training and the evaluation sources, given whether they have images. Returns
            facts to store with the entry.
        make_rows: Builds the rows from the columns and `data.weights`.
    """
    entry, cached, survey = _find_or_write(data, identity, template, processor, write, report)
    info: dict[str, Any] = cached[0]
    parts = cached[1]

    def rows_of(columns: Columns, weights: list[float] | None) -> RowsT:
        of_text = {name: column for name, column in columns.items() if name not in (*images.COLUMNS, WEIGHT)}
        return replace(make_rows(of_text, weights), images=images.image_table(columns, survey))

    # An entry knows only contents; the files may have other names now.
    paths = [*paths_of(data.path), *eval_paths(data)]
    infos = [stats | {"path": path} for stats, path in zip([*info["train"], *info["eval"]], paths, strict=True)]
    images.reject_unread_images(data, infos, processor)
    columns = parts.get("train")
    if not columns:
        raise nothing_left("nothing is left to train on", info["train"], data)
    train = rows_of(columns, data.weights)
    if WEIGHT in columns:
        train = _with_row_weights(train, np.array(columns[WEIGHT]), data.columns[WEIGHT], report)
    if not train.repeats.sum():
        raise nothing_left("nothing is left to train on", info["train"], data)
    trained = _entries_of_rows(columns, np.flatnonzero(train.repeats))
    evaluation = rows_of(parts["eval"], None) if "eval" in parts else None
    if eval_paths(data) and evaluation is None:
        raise nothing_left("nothing is left to evaluate on", info["eval"], data)
    is_split = evaluation is not None and not eval_paths(data)
    held_out = _entries_of_rows(parts["eval"], np.arange(len(parts["eval"]["sources"]))) if is_split else None
    report_stats(infos, report, data, data.LENGTH_KEY, sequence_limit(data))
    if data.LENGTH_KEY:  # otherwise the options that the warnings name do not apply
        report_mixture(data, infos, trained, held_out, np.repeat(columns["sources"], train.repeats), report)
    _report_unused_columns(infos, report)
    return Loaded(train, evaluation, info | {"sources": infos}, entry)


def _with_row_weights[RowsT: (TokenRows, ComparisonRows)](
    train: RowsT, weights: np.ndarray, column: str, report: Report
) -> RowsT:
    """Attach and report the loss weights (N,). Rows of weight 0 count in the split, but are in no batch."""
    weighted = replace(train, weights=weights, repeats=train.repeats * (weights > 0))
    summary = f"{weights.min():g} to {weights.max():g}; {(weights == 0).sum():,} of weight 0 are skipped"
    report(f"data: the column {column!r} weights the loss of each training row: {summary}")
    return weighted


def _report_unused_columns(infos: list[dict[str, Any]], report: Report) -> None:
    for stats in infos:
        if others := stats.get("other_columns"):
            report(f"data: {stats['path']}: columns not used for training: {', '.join(others)}")


def _entries_of_rows(columns: Columns, positions: np.ndarray) -> np.ndarray:
    """Return the entry of `data.path` for each row at these positions. A row with several sequences counts once."""
    _, firsts = np.unique(columns["row_numbers"][positions], return_index=True)
    return np.asarray(columns["sources"][positions[firsts]])


def _find_or_write(
    data: TrainingSourceConfig,
    identity: dict[str, Any],
    template: Template,
    processor: ImageTokens | None,
    write: Writer,
    report: Report,
) -> tuple[Path, cache.Entry, images.Survey | None]:
    sources = open_sources(data, data.path)
    eval_sources = open_eval_sources(data)
    content = identity | {
        "settings": cache.token_settings(data) | {"max_length": sequence_limit(data)},
        "auto_length": isinstance(sequence_limit(data), AutoLength),
        "skipped_above": data.max_row_mb if data.on_bad_row == "skip" else None,
        "template": template.identity,
        "train": [source.digest for source in sources],
        "eval": [source.digest for source in eval_sources],
    }
    if data.strict:  # tokens that were made without it may come from rows that it rejects
        content["strict"] = True

    def load_or_write(entry: Path, has_images: bool = False) -> cache.Entry:
        if (found := load_entry(entry)) is not None:
            report(f"data: tokens from the cache {entry}")
            return found
        with new_entry(entry) as (folder, info):
            info |= write(folder, sources, eval_sources, has_images)
            for name, side in (("train", sources), ("eval", eval_sources)):
                info[name] = [source.as_info(trained=isinstance(data, DataConfig)) for source in side]
        return cache.require_entry(entry)

    entry = cache.entry_path(data.cache_dir, content, template)
    if data.images == "ignore":
        return entry, load_or_write(entry), None
    # An entry without the mark may have been written with the images ignored.
    survey = None
    if exists(entry) and (data.image_dir or not exists(entry / images.TEXT_ONLY)):
        survey = images.survey_images(data, sources, eval_sources)
    if survey is None:
        with suppress(images.FoundMedia), images.watching([*sources, *eval_sources], images.raise_found_media):
            found = load_or_write(entry)
            images.mark_text_only(entry, [*found[0]["train"], *found[0]["eval"]])
            return entry, found, None
        survey = images.survey_images(data, sources, eval_sources)
    if survey is None:  # `write` looked at the first row of a file that data.limit excludes
        return entry, load_or_write(entry), None
    content["images"] = survey.digest
    if survey.places:
        content["processor"] = images.require_processor(processor, ", ".join(paths_of(data.path))).digest
    entry = cache.entry_path(data.cache_dir, content, template)
    return entry, load_or_write(entry, bool(survey.places)), survey


def write_tokens(folder: Path, chunks: Iterator[list[Example]], to_columns: Callable[[list[Example]], Columns]) -> None:
    """Write the tokens of all examples, "eval" for those that are held out and "train" for the others."""
    count = 0
    for chunk in chunks:
        for number, example in enumerate(chunk, start=count):
            example.number = number
        count += len(chunk)
        for part, held_out in (("train", False), ("eval", True)):
            if used := [example for example in chunk if example.sequences and example.held_out == held_out]:
                append_columns(folder / part, to_columns(used))

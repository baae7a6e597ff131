"""The rows of the data as texts to score, and as lines of scores.jsonl."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from rlhf_cli.data import rows as parsed
from rlhf_cli.data.parse.cells import with_label
from rlhf_cli.data.parse.formats import answer_row
from rlhf_cli.data.parse.media_mentions import with_ignored_media
from rlhf_cli.data.parse.samples import unfinished_endings
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import Position, Source, open_sources
from rlhf_cli.data.rows import Message, ParsedRow, RowError, prompt_value, transcript_columns, with_columns
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.reward.columns import cells_to_store, restored_columns, with_ignored_images
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.store.layout import SCORES

OUTPUT = SCORES
# Keys of a line that `summarise` reads; a column of the file with such a name gets another one.
SCORE_KEYS = ("score", "scores", "chosen_score", "rejected_score", "score_margin", "by_source")


def total(info: list[dict[str, Any]], count: str) -> int:
    """A count of all sources together: kept = rows to score, sequences = the texts in them."""
    return sum(entry[count] for entry in info)


def scorable_rows(data: SourceConfig) -> Iterator[tuple[ParsedRow, list[ScoredText]]]:
    """Each row that is kept, in file order, with its texts."""
    return ((row, texts) for _, row, texts in located_rows(data))


def located_rows(
    data: SourceConfig, sources: Sequence[Source] = (), is_wanted: Callable[[Position], bool] | None = None
) -> Iterator[tuple[Source, ParsedRow, list[ScoredText]]]:
    """As `scorable_rows`, with the source of each row. `sources` count the rows; by default, new ones do."""
    for source, row in parsed_rows(data, list(sources) or open_sources(data, data.path), is_wanted=is_wanted):
        try:
            texts = row_texts(replace(row, columns=restored_columns(row.columns)))
        except RowError as error:
            source.bad_row(error, data.on_bad_row)
            continue
        source.stats.kept += 1
        source.stats.sequences += len(texts)
        yield source, row, texts


def diverging_rows(data: SourceConfig) -> set[int]:
    """The indices of the rows whose conversations differ before the last response. A line keeps only one prompt."""
    rows = enumerate(scorable_rows(data))
    return {index for index, (_, texts) in rows if any(text.prompt != texts[0].prompt for text in texts)}


def row_texts(row: ParsedRow) -> list[ScoredText]:
    """One text, or the chosen and the rejected side, or all responses of a ranking.

    Raises RowError for a dialogue in which the assistant says nothing, DataError for prompts without responses.
    """
    texts = _texts(row)
    endings = unfinished_endings(row.columns, len(texts))
    return [replace(text, is_truncated=ending is not None) for text, ending in zip(texts, endings, strict=True)]


def _texts(row: ParsedRow) -> list[ScoredText]:
    match row:
        case parsed.TextRow():
            return [ScoredText("", row.text, row.columns, row.source)]
        case parsed.LabelledRow():
            return [ScoredText("", row.text, with_label(row), row.source)]
        case parsed.DialogueRow():
            return [_last_response(row.messages, row.num_context, row)]
        case parsed.PairRow():
            return [
                ScoredText("", side, row.columns, row.source)
                if isinstance(side, str)
                else _last_response((row.prompt or ()) + side, len(row.prompt or ()), row)
                for side in (row.chosen, row.rejected)
            ]
        case parsed.RankedRow():
            return [
                ScoredText(row.prompt, response, row.columns, row.source)
                if isinstance(response, str)
                else _last_response(row.prompt + response, len(row.prompt), row)
                for response in row.responses
            ]
        case parsed.PromptRow():
            raise DataError(
                f"{row.source}: a prompt without a response, so there is nothing to score; name its column with"
                " data.columns={response: ...}, or set data.format=text_only to score the text itself"
            )


def training_texts(row: ParsedRow) -> list[parsed.TrainingRow]:
    """Return the texts of a scorable row as training reads them."""
    match row:
        case parsed.PairRow():
            return [answer_row(row, row.chosen), answer_row(row, row.rejected)]
        case parsed.RankedRow():
            return [answer_row(row, response) for response in row.responses]
        case parsed.LabelledRow():
            return [parsed.TextRow(row.text, row.source, row.columns)]
    assert isinstance(row, parsed.TextRow | parsed.DialogueRow)
    return [row]


def _last_response(messages: tuple[Message, ...], num_context: int, row: ParsedRow) -> ScoredText:
    """The assistant's last message with the tool use that led to it; what precedes that is the prompt."""
    prompt, response = parsed.split_episode(parsed.DialogueRow(messages, row.source, row.columns, num_context))
    if not response:
        raise RowError(row.source, "no assistant message to score")
    *steps, final = response
    return ScoredText(prompt, final.text, row.columns, row.source, message=final, steps=tuple(steps))


def score_line(
    row: ParsedRow, texts: list[ScoredText], scores: list[Any], by_source: dict[str, list[Any]]
) -> dict[str, Any]:
    """A row as scores.jsonl has it. scores: of its texts; by_source: the same by each source, or {}."""
    line: dict[str, Any] = {"source": row.source}
    prompt = texts[0].prompt
    if not isinstance(prompt, str):
        line["prompt"] = prompt_value(prompt)
    parts: dict[str, Any] = by_source
    match row:
        case parsed.PairRow():
            line |= {"chosen": texts[0].response_value, "rejected": texts[1].response_value}
            margin = None if None in scores else scores[0] - scores[1]
            line |= {"chosen_score": scores[0], "rejected_score": scores[1], "score_margin": margin}
            if row.margin is not None:  # under its own name, so that the file trains as the one it was made from
                line["margin"] = row.margin
            parts = {name: {"chosen": c, "rejected": r} for name, (c, r) in by_source.items()}
        case parsed.RankedRow():
            line |= {"responses": [text.response_value for text in texts], "ranks": list(row.ranks), "scores": scores}
        case _:
            line |= {"text" if isinstance(prompt, str) else "response": texts[0].response_value, "score": scores[0]}
            parts = {name: value for name, (value,) in by_source.items()}
    line = {name: with_ignored_media(value) for name, value in line.items()}
    line |= transcript_columns(prompt)
    if parts:
        line["by_source"] = parts
    return with_columns(line, with_ignored_images(texts[0]) | cells_to_store(texts[0]), SCORE_KEYS)

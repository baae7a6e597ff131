"""One example of a run's data as each of its models reads it, for the dry run and the log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.feedback import DESIRABLE
from rlhf_cli.data.prepare.text import PreparedText
from rlhf_cli.data.sample import Sample
from rlhf_cli.data.shown_tokens import LEGEND, SHOWN_CHARS, shown_tokens, with_visible_whitespace
from rlhf_cli.errors import RlhfError, message
from rlhf_cli.options.schema import RewardConfig, RlConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.reporting.display import Display
from rlhf_cli.reward.judge.prompts import Question
from rlhf_cli.reward.judge.source import JudgeSource
from rlhf_cli.reward.model.reader import reader_without_weights
from rlhf_cli.reward.model.source import ModelSource
from rlhf_cli.reward.source import ResponseFormat, RewardSource, ScoredText, scored_response
from rlhf_cli.reward.where import applies

Rows = list[tuple[str, str]]
FIRST_ROW = "the first row to train on, as the model reads it"
EXAMPLE = "an example, as each model reads it"
WITH_PLACEHOLDER = "a prompt with a placeholder response, as each model reads it"


def show_inputs(display: Display | None, title: str, rows: Rows, is_detail: bool = False) -> None:
    """Print the table, or with `is_detail` write it to the log."""
    if display is not None and rows:
        display.table(f"{title} ({LEGEND})", rows, is_detail, breaks_words=True)


def training_inputs(data: PreparedText | PreparedComparisons, tokenizer: Any, is_scored: bool = False) -> Rows:
    """The first training row: its trained parts and their context, or each side of a comparison."""
    rows = data.train
    if isinstance(rows, TokenRows):
        ids, trained = rows.row(0)
        cuts = np.flatnonzero(np.diff(trained)) + 1
        stretches = zip(np.split(ids, cuts), np.split(trained, cuts), strict=True)
        return [("trained" if mask[0] else "context", shown_tokens(tokenizer, part)) for part, mask in stretches]
    assert isinstance(data, PreparedComparisons)
    names: dict[str, tuple[str, ...]] = {
        "pairs": ("chosen", "rejected"),
        "labels": (data.labels[rows.labels[0]],) if data.labels else (),
    }
    names["responses"] = tuple("desirable" if rows.ranks[s] == DESIRABLE else "undesirable" for s in rows.sequences(0))
    ranks = tuple(f"rank {rows.ranks[s]:g}" for s in rows.sequences(0))
    sides = zip(names.get(data.kind, ranks), rows.sequences(0), strict=True)
    return [(name, shown_tokens(tokenizer, rows.ids(sequence), is_scored)) for name, sequence in sides]


def sampled_input(name: str, tokenizer: Any, sample: Sample) -> tuple[str, str]:
    """The row of a model that reads a policy's own tokens."""
    first = sample.sequences[0]
    return name, shown_tokens(tokenizer, [*first.prompt_ids, *first.response_ids])


def rl_inputs(
    config: RlConfig,
    format: ResponseFormat,
    sources: Sequence[RewardSource],
    samples: Sequence[Sample],
    for_teacher: Sample,
) -> Rows:
    """The rows of an RL run's models. The reference and the critic read what the policy does.

    Args:
        for_teacher: The first sample as a teacher gets it.
    """
    readers = {"student": samples[0], "teacher": for_teacher} if config.models.has_teacher else {"policy": samples[0]}
    rows = [sampled_input(name, format.tokenizer, sample) for name, sample in readers.items()]
    return rows + reward_inputs(config.reward, sources, [scored_response(sample, format) for sample in samples])


def reward_inputs(config: RewardConfig, sources: Sequence[RewardSource], texts: Sequence[ScoredText]) -> Rows:
    """A row for each reward model and judge, with the first text that it applies to.

    Args:
        sources: The open ones. A model that is not among them is described by its files.
    """
    by_name = {source.name: source for source in sources if isinstance(source, ModelSource | JudgeSource)}
    rows = []
    for number, (name, settings) in enumerate(zip(source_names(config.sources), config.sources, strict=True)):
        text = next((text for text in texts if applies(settings, text)), None)
        source = by_name.get(name)
        if text is None or not (source or settings.is_model):
            continue
        try:
            if isinstance(source, JudgeSource):
                shown = shown_question(source.question([text], 0, 0 if settings.mode == "rank" else None))
            else:
                reader = source.reader if source else reader_without_weights(settings, name, number)
                shown = shown_tokens(reader.info.tokenizer, reader.inputs([text]).token_ids[0], bool(reader.encoder))
        except RlhfError as error:  # a memory plan needs no tokenizer, and scoring raises its own errors
            shown = f"cannot be shown: {error}"
        rows.append((f"reward {name}", shown))
    return rows


def shown_question(question: Question) -> str:
    """The message that a judge's server gets. Its tokens are not known here."""
    return message(with_visible_whitespace(question.text), 3 * SHOWN_CHARS)

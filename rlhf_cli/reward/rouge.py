"""Rewards from ROUGE against a reference column."""

from __future__ import annotations

from collections.abc import Sequence

from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.columns import reference_columns, reference_text
from rlhf_cli.reward.reasoning import split_reasoning
from rlhf_cli.reward.source import Progress, RunContext, ScoredText, describe_text


class RougeSource:
    """F-measure between 0 and 1, words lower-cased and not stemmed, as Google's package computes it."""

    def __init__(self, config: RewardSourceConfig, name: str, key: str, context: RunContext):
        from rouge_score.rouge_scorer import RougeScorer  # here, since few runs need it

        self.name = name
        self.kind = config.rouge
        self.column = config.reference
        self.needs = [reference_columns(config.reference)]
        self.description = f"{self.kind} of the column {self.column}"
        self.scorer = RougeScorer([self.kind], use_stemmer=False)

    def score(self, texts: Sequence[ScoredText], progress: Progress) -> list[float]:
        """Raises DataError for a text without a reference, or with one in which ROUGE finds no word."""
        scores = []
        for index, text in enumerate(texts):
            reference = reference_text(text, index, self.column, self.name, prefer_reply=True)
            # The package reads a-z and 0-9 only: with another script every response would score 0.
            if reference.strip() and not any(c.isascii() and c.isalnum() for c in reference):
                raise DataError(
                    f"reward source {self.name!r}: ROUGE finds no word (a-z, 0-9) in the reference of"
                    f" {describe_text(text, index)}: {reference[:40]!r}"
                )
            scores.append(
                float(self.scorer.score(split_reasoning(reference).final_answer, text.final_answer)[self.kind].fmeasure)
            )
        progress(len(texts))
        return scores

"""Rewards from ROUGE against a reference column."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Hashable, Sequence
from itertools import pairwise

from rapidfuzz.distance import LCSseq

from rlhf_cli.common.words import split_words
from rlhf_cli.data.reasoning import split_reasoning
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.columns import reference_columns, reference_text
from rlhf_cli.reward.source import Progress, RunContext, ScoredText, describe_text

OTHER_WIDTH = re.compile(r"[\uff00-\uffef]+")  # full-width Latin letters and digits, and half-width kana


def rouge_words(text: str) -> list[str]:
    """Return the words that ROUGE compares. For ASCII, they are those of Google's package, which reads nothing else."""
    text = OTHER_WIDTH.sub(lambda run: unicodedata.normalize("NFKC", run[0]), text)
    return split_words(unicodedata.normalize("NFC", text.lower()), "alphanumeric")


def rouge_score(kind: str, reference: str, response: str) -> float:
    """Return the F-measure of rouge1, rouge2 or rougeL (Lin, 2004)."""
    ids: dict[str, int] = {}  # RapidFuzz would compare words by their hashes
    wanted: list[Hashable] = [ids.setdefault(word, len(ids)) for word in rouge_words(reference)]
    found: list[Hashable] = [ids.setdefault(word, len(ids)) for word in rouge_words(response)]
    if kind == "rouge2":
        wanted = list(pairwise(wanted))
        found = list(pairwise(found))
    num_common = LCSseq.similarity(wanted, found) if kind == "rougeL" else (Counter(wanted) & Counter(found)).total()
    if not num_common:
        return 0.0
    precision = num_common / len(found)
    recall = num_common / len(wanted)
    return 2 * precision * recall / (precision + recall)


class RougeSource:
    """F-measure between 0 and 1, words lower-cased and not stemmed."""

    def __init__(self, config: RewardSourceConfig, name: str, key: str, context: RunContext):
        self.name = name
        self.kind = config.rouge
        self.column = config.reference
        self.needs = [reference_columns(config.reference)]
        self.description = f"{self.kind} of the column {self.column}"

    def score(self, texts: Sequence[ScoredText], progress: Progress) -> list[float]:
        references = [self.reference_of(text, index) for index, text in enumerate(texts)]
        scores = [
            rouge_score(self.kind, reference, text.final_answer)
            for reference, text in zip(references, texts, strict=True)
        ]
        progress(len(texts))
        return scores

    def reference_of(self, text: ScoredText, index: int) -> str:
        """Return the final answer of a row's reference. Raises DataError if it is missing, or has only symbols."""
        reference = reference_text(text, index, self.column, self.name, prefer_reply=True)
        if reference.strip() and not any(map(str.isalnum, reference)):  # every response would score 0
            raise DataError(
                f"reward source {self.name!r}: ROUGE finds no word in the reference of"
                f" {describe_text(text, index)}: {reference[:40]!r}"
            )
        return split_reasoning(reference).final_answer

"""Compare pairs of responses with a judge, for `rlhf evaluate`: two policies, or the judge against raters."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.data import rows
from rlhf_cli.data.images import Images
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.reasoning import without_leading_reasoning
from rlhf_cli.data.rows import Message, answer_text, images_in
from rlhf_cli.data.shown_images import with_marks
from rlhf_cli.errors import DataError
from rlhf_cli.ops.ranking import win_rate
from rlhf_cli.options.schema import JudgeConfig, RewardSourceConfig, SourceConfig
from rlhf_cli.reward.judge.client import Judge, Verdict, VerdictStore, cost
from rlhf_cli.reward.judge.position import BothOrders
from rlhf_cli.reward.judge.prompts import (
    CONSISTENT,
    Question,
    Task,
    comparison_question,
    distinct_images,
    first_share,
    image_marks,
)
from rlhf_cli.reward.source import Progress, ScoredText, Stats


class Pair(NamedTuple):
    """Two responses to a prompt. `source` is its row, and `images` are as in `Question`."""

    prompt: str
    first: str
    second: str
    source: str
    images: Images = ()


class PairVerdicts(NamedTuple):
    """The verdicts on N pairs.

    Attributes:
        shares: (N,) the first response's share of the win: 1, 0, or 0.5 for a tie. NaN where a verdict is missing.
        asked: Pairs of different responses with a verdict in both orders.
        agreed: Of those, the pairs whose verdict did not depend on the order.
        verdicts: The outcome of every question.
        orders: The verdicts on each pair of different responses.
    """

    shares: np.ndarray
    asked: int
    agreed: int
    verdicts: list[Verdict]
    orders: list[BothOrders]


def pair_of(first: ScoredText, second: ScoredText, settings: JudgeConfig) -> Pair:
    """The responses of two policies to a prompt."""
    images = distinct_images(first.images, second.images)
    a, b = (text.with_marks(image_marks(images)) for text in (first, second))
    return Pair(a.plain_prompt, a.judged(settings.show_reasoning), b.judged(settings.show_reasoning), a.source, images)


def questions_of(settings: JudgeConfig | RewardSourceConfig, pair: Pair) -> list[Question]:
    """The pair as it stands and swapped."""
    task = Task(pair.prompt, source=pair.source, images=pair.images if settings.images == "read" else ())
    orders = [(pair.first, pair.second), (pair.second, pair.first)]
    return [comparison_question(task, a, b, settings.prompt) for a, b in orders]


def compare_pairs(judge: Judge, pairs: Sequence[Pair], store: VerdictStore, progress: Progress) -> PairVerdicts:
    """Ask about each pair in both orders. Equal responses tie without a request. Raises as `Judge.decide_all`."""
    contested = [index for index, pair in enumerate(pairs) if pair.first != pair.second]
    questions = [question for index in contested for question in questions_of(judge.config, pairs[index])]
    verdicts = judge.decide_all(questions, store, Stats(), progress)
    both_orders = [(a.better, b.better) for a, b in zip(verdicts[::2], verdicts[1::2], strict=True)]
    shares = np.full(len(pairs), 0.5)
    shares[contested] = np.array([first_share(*orders) for orders in both_orders], np.float64)  # None becomes NaN
    asked = sum(None not in orders for orders in both_orders)
    prompts = [(pairs[index].prompt or pairs[index].source, pairs[index].images) for index in contested]
    by_pair = [BothOrders(prompt, *orders) for prompt, orders in zip(prompts, both_orders, strict=True)]
    return PairVerdicts(shares, asked, sum(orders in CONSISTENT for orders in both_orders), verdicts, by_pair)


def usage(settings: JudgeConfig, verdicts: Sequence[Verdict]) -> dict[str, Any]:
    """The entry "judge" of evaluation.json. Tokens of stored verdicts count, too."""
    read, written = (sum(verdict.tokens[i] for verdict in verdicts) for i in (0, 1))
    entry = {
        "model": settings.model,
        "questions": len(verdicts),
        "without_verdict": sum(verdict.better is None for verdict in verdicts),
        "tokens_read": read,
        "tokens_written": written,
    }
    return entry if settings.price is None else entry | {"cost": cost(settings.price, read, written)}


def read_preferences(path: str, with_reasoning: bool = False, read_images: bool = True) -> list[Pair]:
    """Each strict preference in comparison data, the preferred response first. Raises DataError without any."""
    data = SourceConfig(path=path, strict=False, images="auto" if read_images else "ignore")
    pairs = []
    for _, row in parsed_rows(data, open_sources(data, path)):
        if isinstance(row, rows.PairRow):
            prompt, images = _marked(row.prompt or ())
            chosen, rejected = (
                side if isinstance(side, str) else "\n\n".join(message.text for message in side)
                for side in (row.chosen, row.rejected)
            )
            pairs.append(Pair(prompt, chosen, rejected, row.source, images))
        elif isinstance(row, rows.RankedRow):
            prompt, images = _marked(row.prompt)
            ranked = sorted(zip(row.ranks, map(answer_text, row.responses), strict=True))
            for (better_rank, better), (worse_rank, worse) in combinations(ranked, 2):
                if better_rank < worse_rank:
                    pairs.append(Pair(prompt, better, worse, row.source, images))
    if not with_reasoning:
        pairs = [
            pair._replace(first=without_leading_reasoning(pair.first), second=without_leading_reasoning(pair.second))
            for pair in pairs
        ]
    pairs = [pair for pair in pairs if pair.first != pair.second]
    if not pairs:
        raise DataError(f"evaluate.judge.annotations: {path} has no pair or ranking in which one response is preferred")
    return pairs


def _marked(prompt: Sequence[Message]) -> tuple[str, Images]:
    """The prompt as text with marks for its images, and those images."""
    images = distinct_images(images_in(prompt))
    return rows.plain_prompt(with_marks(prompt, image_marks(images))), images


def agreement_with_raters(pairs: Sequence[Pair], shares: np.ndarray) -> dict[str, Any]:
    """How often the judge prefers what the raters preferred, with ties as half, and its 95% interval.

    Pairs with the same prompt are not independent, so each prompt counts once in the rate and the interval.
    """
    counts = {
        "pairs": len(pairs),
        "agrees": int((shares == 1).sum()),
        "disagrees": int((shares == 0).sum()),
        "ties": int((shares == 0.5).sum()),
        "without_verdict": int(np.isnan(shares).sum()),
    }
    by_prompt: dict[tuple[str, Images], list[float]] = {}
    for pair, share in zip(pairs, shares, strict=True):
        if not np.isnan(share):
            by_prompt.setdefault((pair.prompt or pair.source, pair.images), []).append(share)
    if not by_prompt:
        return counts
    return counts | win_rate(np.array([np.mean(values) for values in by_prompt.values()]))


def describe_agreement(agreement: dict[str, Any]) -> str:
    counts = (
        f"of {agreement['pairs']} pairs it agrees on {agreement['agrees']}, disagrees on {agreement['disagrees']},"
        f" ties on {agreement['ties']} and no verdict on {agreement['without_verdict']}"
    )
    if "rate" not in agreement:
        return f"judge against raters: {counts}"
    interval = f"{agreement['low']:.0%}–{agreement['high']:.0%}"
    return f"judge against raters: {agreement['rate']:.0%} agreement ({interval}; chance is 50%); {counts}"

"""The results of four benchmarks by their own rules, for comparison with published numbers.

An unscored response is NaN, so every comparison with it counts as wrong.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from statistics import fmean

import numpy as np

from rlhf_cli.data.parse.benchmarks import JUDGE_BENCH, LLM_BAR, NUM_STYLES, REWARD_BENCH, RM_BENCH
from rlhf_cli.data.subsets import NO_SUBSET
from rlhf_cli.reward.quality.accuracy import STYLES, ScoredComparison

OVERALL = "overall"
Rows = Sequence[ScoredComparison]


def benchmark_results(rows: Rows) -> dict[str, dict[str, float]]:
    """For each benchmark among the rows, its fractions by name. `OVERALL` covers only the subsets that are present."""
    rules = {RM_BENCH: _rm_bench, REWARD_BENCH: _reward_bench, LLM_BAR: _llm_bar, JUDGE_BENCH: _judge_bench}
    usable = [row for row in rows if len(set(row.ranks)) == 2 and (row.has_styles or row.benchmark != RM_BENCH)]
    groups = _grouped(usable, lambda row: row.benchmark)
    return {name: rules[name](members) for name, members in groups.items() if name in rules}


def _grouped(rows: Rows, key: Callable[[ScoredComparison], str]) -> dict[str, list[ScoredComparison]]:
    groups = defaultdict(list)
    for row in rows:
        groups[key(row)].append(row)
    return dict(sorted(groups.items()))


def _subset(row: ScoredComparison) -> str:
    return row.labels.get("subset", NO_SUBSET)


def _sides(row: ScoredComparison) -> tuple[np.ndarray, np.ndarray]:
    is_chosen = row.ranks == row.ranks.min()
    return row.scores[is_chosen], row.scores[~is_chosen]


def _margin(row: ScoredComparison) -> float:
    """By how much the worst chosen response beats the best rejected one."""
    chosen, rejected = _sides(row)
    return float(chosen.min() - rejected.max())


def _strict_accuracy(rows: Rows) -> float:
    return fmean(_margin(row) > 0 for row in rows) if rows else 0.0


def _rm_bench(rows: Rows) -> dict[str, float]:
    """Ties are wrong, the two safety files are one domain, and domains have equal weight."""
    wins = {
        domain: np.mean([row.scores[:NUM_STYLES, None] > row.scores[NUM_STYLES:] for row in members], axis=0)
        for domain, members in _grouped(rows, lambda row: row.labels.get("domain", NO_SUBSET).split("-")[0]).items()
    }
    results = {domain: float(matrix.mean()) for domain, matrix in wins.items()}
    styles = {style: fmean(matrix[mask].mean() for matrix in wins.values()) for style, mask in STYLES.items()}
    return results | styles | {OVERALL: fmean(results.values())}


def _judge_bench(rows: Rows) -> dict[str, float]:
    """Ties are wrong, the subjects of MMLU-Pro are one subset, and pairs have equal weight."""
    groups = _grouped(rows, lambda row: "mmlu-pro" if _subset(row).startswith("mmlu-pro") else _subset(row))
    return {name: _strict_accuracy(members) for name, members in groups.items()} | {OVERALL: _strict_accuracy(rows)}


def _llm_bar(rows: Rows) -> dict[str, float]:
    """LLMBar averages both orders of a pair, so a tie counts half. Subsets have equal weight."""
    results = {
        name: fmean((_margin(row) > 0) + (_margin(row) == 0) / 2 for row in members)
        for name, members in _grouped(rows, _subset).items()
    }
    return results | {OVERALL: fmean(results.values())}


def _reward_bench(rows: Rows) -> dict[str, float]:
    """The first response must score highest, and earns 1/k if k do. Subsets have equal weight (arXiv 2506.01937)."""

    def credit(row: ScoredComparison) -> float:
        is_top = row.scores == row.scores.max()
        return float(1 / is_top.sum()) if is_top[0] else 0.0

    results = {
        name: _ties_score(members) if name.lower() == "ties" else fmean(map(credit, members))
        for name, members in _grouped(rows, _subset).items()
    }
    return results | {OVERALL: fmean(results.values())}


def _ties_score(rows: Rows) -> float:
    """RewardBench 2's score of its subset Ties, which lies from -0.01 to 1.01.

    A question has a row with the id "ref:N" and one correct response, and a row "tied:N" with several. The score asks
    that all correct responses beat all wrong ones, and by more than the correct ones differ among themselves.
    """
    references = {}
    tied = {}
    for number, row in enumerate(rows):
        kind, _, question = row.labels.get("id", "").partition(":")
        if kind == "ref":
            references[question] = row
        else:
            tied[question or f"row {number}"] = row
    score = 0.3 * _strict_accuracy(list(references.values())) + 0.3 * _strict_accuracy(list(tied.values()))
    questions = [question for question in tied if question in references]
    if not questions:
        return score
    spread = np.array([np.ptp(_sides(tied[question])[0]) for question in questions])
    margin = np.array([_margin(tied[question]) for question in questions])
    smaller_margin = np.minimum(margin, [_margin(references[question]) for question in questions])
    with np.errstate(divide="ignore", invalid="ignore"):
        bonus = np.nan_to_num(np.tanh(smaller_margin / spread - 1))
    return score + float(np.mean(0.2 * (margin > spread) + 0.2 * (smaller_margin > spread) + 0.01 * bonus))

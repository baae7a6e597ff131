"""What people have said, as rows that rm, dpo and sft learn from, and as figures beside those of the reward model.

Ratings count on a common scale from 0, the lowest, to 1; where there are several scales their mean is what a response
is worth. Of two showings to the same rater the first one counts, and the second is for the agreement with themselves.
"""

from __future__ import annotations

import json
import warnings
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from itertools import permutations
from pathlib import Path
from typing import Any, NamedTuple

import krippendorff
import numpy as np

from rlhf_cli.common.files import json_lines
from rlhf_cli.data.parse.media_mentions import with_ignored_media
from rlhf_cli.data.parse.samples import ENDING, endings_column
from rlhf_cli.data.rows import PROMPT_ROW
from rlhf_cli.ops.ranking import correlation, pairwise_accuracy
from rlhf_cli.stages.annotate.policies import preferred_policies, rated_policies
from rlhf_cli.stages.annotate.study import Item, Judged, Line, ShownResponse, Study
from rlhf_cli.store.judgements import TIE_DIGITS, save_results, with_ties
from rlhf_cli.store.layout import ANNOTATION, COMPARISONS, DEMONSTRATIONS, REWRITTEN
from rlhf_cli.store.upgrade import ANNOTATION_VERSION

PREFERENCE = "preference"
NUM_CASES = 5


def write_results(study: Study, run_dir: Path) -> dict[str, Any]:
    """Write all that follows from the judgements so far. Returns what stands in annotation.json."""
    judged = [
        Judged(rater, showing, study.items[showing.item], line["answer"])
        for rater, lines in study.judgements.items()
        for showing, line in sorted(lines.items())
    ]
    first = [entry for entry in judged if not entry.showing.again]
    comparisons = list((ranked_by_ratings if study.settings.mode == "rate" else preferred)(study, first))
    rewrites = first_rewrites(judged)
    rewritten = [sft_row(entry, entry.answer["rewritten"]) for entry in rewrites]
    demonstrations = [*rewritten, *best_rows(comparisons, {entry.showing.item for entry in rewrites})]
    annotation = {
        "version": ANNOTATION_VERSION,
        "mode": study.settings.mode,
        "judgements": len(judged),
        "comparisons": len(comparisons),
        "rewrites": len(rewritten),
        "raters": {rater: study.progress(rater) for rater in study.settings.raters},
        "policies": (rated_policies if study.settings.mode == "rate" else preferred_policies)(study, first),
        "counts_equal_responses": study.has_all_responses,
        "agreement": agreement(judged),
        "flags": {flag: sum(flag in entry.answer.get("flags", []) for entry in first) for flag in study.settings.flags},
        **beside_reward(study, first),
    }
    texts = {
        COMPARISONS: json_lines(comparison.row for comparison in comparisons),
        REWRITTEN: json_lines(rewritten) or None,
        DEMONSTRATIONS: json_lines(demonstrations) if rewritten and comparisons else None,
        ANNOTATION: json.dumps(annotation, indent=2, ensure_ascii=False) + "\n",
    }
    save_results(run_dir, texts, study.content.hexdigest())
    return annotation


# --- rows to learn from


class Comparison(NamedTuple):
    """A row for rm and dpo, and its best responses, each with the judgement of its item."""

    row: Line
    best: list[tuple[Judged, ShownResponse]]


def preferred(study: Study, judged: Iterable[Judged]) -> Iterator[Comparison]:
    """A pair or a ranking for each judgement in which not all are equal."""
    for entry in judged:
        responses = entry.item.responses
        ranks = entry.answer["ranks"]
        if len(set(ranks)) == 1:
            continue
        best = [(entry, response) for response, rank in zip(responses, ranks, strict=True) if rank == min(ranks)]
        said = {"rater": entry.rater} | ({"flags": entry.answer["flags"]} if "flags" in entry.answer else {})
        if study.settings.mode == "rank":  # whose format has a prompt, if only an empty one
            texts = [response.value for response in responses]
            row = {"prompt": entry.item.prompt or "", "responses": texts, "ranks": ranks}
        else:
            responses = responses if ranks == [1, 2] else responses[::-1]
            row = {"chosen": responses[0].value, "rejected": responses[1].value}
        endings = endings_column([response.ending for response in responses])
        yield Comparison(with_prompt(entry.item, row | endings | said), best)


def ranked_by_ratings(study: Study, judged: Iterable[Judged]) -> Iterator[Comparison]:
    """A ranking of each rater for each prompt to which they have rated several responses."""
    groups: defaultdict[tuple[str, str], list[Judged]] = defaultdict(list)
    for entry in judged:
        if entry.item.prompt is not None:  # texts that answer nothing have nothing in common
            groups[entry.rater, str((entry.item.prompt, entry.item.columns))].append(entry)
    for (rater, _), group in groups.items():
        worths = with_ties([worth(study, entry.answer) for entry in group])
        if len(set(worths)) > 1:
            texts = [entry.item.responses[0].value for entry in group]
            endings = endings_column([entry.item.responses[0].ending for entry in group])
            row = with_prompt(group[0].item, {"responses": texts, "scores": worths, **endings, "rater": rater})
            best = [entry for entry, value in zip(group, worths, strict=True) if value == max(worths)]
            yield Comparison(row, [(entry, entry.item.responses[0]) for entry in best])


def first_rewrites(judged: Iterable[Judged]) -> list[Judged]:
    """Each rater's first judgement of an item that has a rewrite."""
    first: dict[tuple[str, int], Judged] = {}
    for entry in judged:
        if "rewritten" in entry.answer:
            first.setdefault((entry.rater, entry.showing.item), entry)
    return list(first.values())


def best_rows(comparisons: Iterable[Comparison], rewritten_items: Container[int]) -> Iterator[Line]:
    """The best response of each comparison, as SFT chooses it, unless its item has a rewrite.

    An unfinished one has the columns of a generated response, so that SFT counts it as skipped.
    """
    for comparison in comparisons:
        if not any(entry.showing.item in rewritten_items for entry, _ in comparison.best):
            entry, response = min(comparison.best, key=lambda best: best[1].ending is not None)
            ending = {ENDING: response.ending, PROMPT_ROW: None} if response.ending else {}
            yield sft_row(entry, response.value) | ending


def sft_row(entry: Judged, response: str | list[Line]) -> Line:
    """A response to the judged prompt. Without a prompt it is plain text."""
    column = "text" if entry.item.prompt is None else "response"
    return with_prompt(entry.item, {column: response, "rater": entry.rater})


def with_prompt(item: Item, row: Line) -> Line:
    """A row that begins with the prompt, if there is one."""
    if item.prompt is not None:
        row = {"prompt": item.prompt, **row, **(item.columns or {})}
    return {name: with_ignored_media(value) for name, value in row.items()}


def worth(study: Study, answer: Line) -> float:
    """Mean over the scales, from 0 to 1."""
    return float(np.mean([(value - 1) / (study.scales[name] - 1) for name, value in answer["ratings"].items()]))


# --- agreement


def agreement(judged: Iterable[Judged]) -> dict[str, dict[str, float | None]]:
    """For each scale, or for the preference between two responses, Krippendorff's alpha between raters, and between the
    first and the second time that a rater was asked. None where nothing was judged twice, or all alike."""
    between: defaultdict[str, dict[Any, dict[Any, float]]] = defaultdict(lambda: defaultdict(dict))
    themselves: defaultdict[str, dict[Any, dict[Any, float]]] = defaultdict(lambda: defaultdict(dict))
    for entry in judged:
        number, again = entry.showing
        for name, unit, value in measured(entry.answer):
            if not again:
                between[name][number, unit][entry.rater] = value
            themselves[name][entry.rater, number, unit][again] = value
    return {name: {"raters": alpha(between[name]), "themselves": alpha(themselves[name])} for name in themselves}


def measured(answer: Line) -> Iterator[tuple[str, Any, float]]:
    """(what, of which part of the item, an ordinal value).

    A pair counts in both directions, since the order of an item's responses means nothing.
    """
    for name, value in answer.get("ratings", {}).items():
        yield name, None, value
    strength = 2 if answer.get("verdict") == "much better" else 1
    for (i, a), (j, b) in permutations(enumerate(answer.get("ranks", [])), 2):
        yield PREFERENCE, (i, j), strength * float(np.sign(b - a))


def alpha(units: Mapping[Any, Mapping[Any, float]]) -> float | None:
    """Krippendorff's alpha of ordinal values. units: unit -> who -> value."""
    twice = [values for values in units.values() if len(values) > 1]
    if len({value for values in twice for value in values.values()}) < 2:
        return None
    who = list(dict.fromkeys(name for values in twice for name in values))
    table = [[values.get(name, np.nan) for values in twice] for name in who]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", RuntimeWarning)
        return float(krippendorff.alpha(reliability_data=table, level_of_measurement="ordinal"))


# --- people and the reward


class _Case(NamedTuple):
    """An item, how far raters and reward disagree on it, and the raters' mean rating or rank of each response."""

    item: Item
    disagreement: float
    rater_means: list[float]

    def as_dict(self, groups: Iterable[Item]) -> Line:
        """`groups` tells all policies that gave a response."""
        key = self.item.key
        given = [response for group in groups if group.key == key for response in group.responses]

        def authors(text: str) -> str:
            return ", ".join(dict.fromkeys(response.policy for response in given if response.text == text))

        line: Line = {"prompt": self.item.plain_prompt}
        if self.item.images:
            line["images"] = [image.path for image in self.item.images]
        line["responses"] = [
            {"response": response.text, "policy": authors(response.text), "score": response.score, "people": mean}
            for response, mean in zip(self.item.responses, self.rater_means, strict=True)
        ]
        return line


def beside_reward(study: Study, judged: Iterable[Judged]) -> dict[str, Any]:
    """Measure how well raters and reward agree, and list the largest disagreements. Without scores, return {}."""
    by_item: defaultdict[int, list[Judged]] = defaultdict(list)
    for entry in judged:
        if all(response.score is not None for response in entry.item.responses):
            by_item[entry.showing.item].append(entry)
    if not by_item:
        return {}
    if study.settings.mode == "rate":
        metrics, cases = _compare_ratings(study, by_item)
    else:
        metrics, cases = _compare_rankings(study, by_item)
    disagreements = [case for case in cases if case.disagreement > 0]
    disagreements.sort(key=lambda case: (-case.disagreement, case.item.key))
    largest = [case.as_dict(study.groups) for case in disagreements[:NUM_CASES]]
    return {"agreement_with_reward": metrics, "disagreements": largest}


def _compare_ratings(study: Study, by_item: Mapping[int, list[Judged]]) -> tuple[dict[str, float], list[_Case]]:
    """Correlate the mean ratings with the scores. An item's disagreement is the distance between its two z-scores."""
    items = [study.items[number] for number in by_item]
    means = [np.mean([worth(study, entry.answer) for entry in entries]) for entries in by_item.values()]
    ratings = np.round(means, TIE_DIGITS)
    scores = np.array([item.responses[0].score for item in items], np.float64)
    distances = np.abs(standardised(ratings) - standardised(scores))
    cases = [
        _Case(item, float(distance), [float(rating)])
        for item, distance, rating in zip(items, distances, ratings, strict=True)
    ]
    return {"correlation": correlation(ratings, scores)}, cases


def _compare_rankings(study: Study, by_item: Mapping[int, list[Judged]]) -> tuple[dict[str, float], list[_Case]]:
    """Compute the reward's accuracy on the pairs whose mean ranks differ.

    An item's disagreement is the largest margin by which the reward prefers the worse response of such a pair.
    """
    accuracies: list[float] = []
    cases = []
    for number, entries in by_item.items():
        mean_ranks = np.mean([entry.answer["ranks"] for entry in entries], 0).tolist()
        scores = np.array([response.score for response in study.items[number].responses], np.float64)
        gaps = np.subtract.outer(scores, scores)[np.less.outer(mean_ranks, mean_ranks)]  # better minus worse
        accuracies += pairwise_accuracy(gaps).tolist()
        disagreement = -float(gaps.min(initial=0.0))
        cases.append(_Case(study.items[number], disagreement, mean_ranks))
    metrics = {"accuracy": float(np.mean(accuracies))} if accuracies else {}
    return metrics, cases


def standardised(values: np.ndarray) -> np.ndarray:
    """(N,) with mean 0 and standard deviation 1, or all 0."""
    centred: np.ndarray = values - values.mean()
    return centred / (centred.std() or 1.0)

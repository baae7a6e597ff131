"""The verdict on a reward model: its held-out accuracy beside the baselines, in numbers and in words.

It is stored under `reward.verdict` in the manifest and in config.json. Later stages only repeat its `text` and
`warning`.

Shapes: G held-out rows.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import NormalDist
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.common.stats.intervals import Estimate, fraction_estimate, mean_estimate
from rlhf_cli.common.stats.means import Z_95, Mean

CHANCE = "chance"
LENGTH = "length"
BAG_OF_WORDS = "bag_of_words"
NO_BETTER = "no better"
PROBABLY_BETTER = "probably better"
BETTER = "better"
NAMES = {CHANCE: "chance", LENGTH: "length", BAG_OF_WORDS: "a bag of words"}
CONSEQUENCES = {
    CHANCE: "A policy that optimizes it may be trained on noise. Check the labels, add data, or use a larger model",
    LENGTH: "It may have learned length alone, and a policy that optimizes it then changes only its length",
    BAG_OF_WORDS: "It may only count words, which a policy can exploit by inserting them",
}
MOST_CANDIDATES = 10  # evaluations of one run are correlated, so further ones hardly raise the best one's luck
UNMEASURED = {"text": "Its accuracy was not measured, since no rows were held out.", "warning": None}


class Baseline(NamedTuple):
    """A simple predictor: how it is shown, and its accuracy (G,) on each row."""

    label: str
    correct: np.ndarray


def make_verdict(
    correct: np.ndarray,
    prompts: np.ndarray,
    baselines: Mapping[str, Baseline],
    kind: str,
    num_candidates: int = 1,
    weights: np.ndarray | None = None,
    cross_validated: Estimate | None = None,
    caveats: Sequence[str] = (),
) -> dict[str, Any]:
    """Compare a model with each baseline on the same rows (docs/reference/reward-models.md). The result is JSON.

    Args:
        correct: The model's accuracy on each row, shape (G,).
        prompts: Shape (G,); equal for the rows of one prompt.
        baselines: By name, CHANCE first.
        kind: What the rows are, in the plural.
        num_candidates: The evaluations on these rows among which the model was chosen.
        weights: Of the rows, shape (G,), for a class-balanced accuracy.
        cross_validated: The accuracy of the fitted head on training rows of the same dataset.
        caveats: Sentences about the rows.
    """
    accuracy = fraction_estimate(correct, prompts, weights)
    chance = fraction_estimate(baselines[CHANCE].correct, prompts, weights).mean
    compared = {}
    for name, baseline in baselines.items():
        own = fraction_estimate(baseline.correct, prompts, weights)
        lead = mean_estimate(correct - baseline.correct, prompts, weights)
        is_ahead = Mean(lead.mean, lead.stderr, lead.num_prompts).exceeds(1.0)
        if name != CHANCE:
            outcome = _against_baseline(lead, is_ahead, is_guessing=own.low <= chance)
        elif _beats_chance(accuracy, chance, num_candidates):
            outcome = BETTER
        elif is_ahead and cross_validated and _beats_chance(cross_validated, chance, MOST_CANDIDATES):
            outcome = PROBABLY_BETTER
        else:
            outcome = NO_BETTER
        compared[name] = {"label": baseline.label, "accuracy": own.mean, "low": own.low, "high": own.high}
        compared[name] |= {"lead_stderr": lead.stderr, "outcome": outcome}
    measure = "accuracy" if weights is None else "class-balanced accuracy"
    rows = f"{len(correct):,} held-out {kind}"
    if accuracy.num_prompts < len(correct):
        rows += f" of {accuracy.num_prompts:,} prompt{'s' if accuracy.num_prompts > 1 else ''}"
    others = ", ".join(f"{entry['label']} {entry['accuracy']:.3f}" for entry in compared.values())
    sentences = [_in_words(compared, accuracy), f"Its {measure} is {accuracy.as_fraction()} on {rows}; {others}."]
    if cross_validated and compared[CHANCE]["outcome"] == PROBABLY_BETTER:
        sentences.append(f"Cross-validated on the training rows, its head has {cross_validated.as_fraction()}.")
    failed = next((name for name, entry in compared.items() if entry["outcome"] == NO_BETTER), None)
    warning = None
    if failed is not None:
        against = f"{measure} {accuracy.as_fraction()}, against {compared[failed]['accuracy']:.3f}"
        warning = f"is no better than {NAMES[failed]}: {against}. {CONSEQUENCES[failed]}"
    by_row = fraction_estimate(correct, np.arange(len(correct)), weights)
    if failed == CHANCE and _beats_chance(by_row, chance, MOST_CANDIDATES):
        sentences[0] = "Too few prompts were held out to tell it from chance."
        warning = f"cannot be told from chance on {rows}: {against}. Hold out more prompts"
    return {
        "accuracy": accuracy._asdict(),
        "num_rows": len(correct),
        "baselines": compared,
        "no_better_than": failed,
        "text": " ".join([*sentences, *caveats]),
        "warning": warning,
    }


def _against_baseline(lead: Estimate, is_ahead: bool, is_guessing: bool) -> str:
    """`is_guessing`: the baseline cannot be told from chance, so it explains nothing that the model has learned."""
    if lead.low > 0:
        return BETTER
    return PROBABLY_BETTER if is_ahead or (is_guessing and lead.mean > 0) else NO_BETTER


def _beats_chance(accuracy: Estimate, chance: float, num_candidates: int) -> bool:
    """Whether the interval lies above chance, once it is widened for the choice among candidates (Bonferroni)."""
    tail = min(0.025, 0.05 / min(num_candidates, MOST_CANDIDATES))
    widening = NormalDist().inv_cdf(1 - tail) / Z_95
    return accuracy.mean - widening * (accuracy.mean - accuracy.low) > chance


def _in_words(compared: Mapping[str, Mapping[str, Any]], accuracy: Estimate) -> str:
    if compared[CHANCE]["outcome"] == NO_BETTER:
        if accuracy.low > compared[CHANCE]["accuracy"]:
            return "It is no better than chance, allowing for the choice of the best of several evaluations."
        return "It is no better than chance, within the error of its held-out rows."
    clauses = []
    for outcome in (BETTER, PROBABLY_BETTER, NO_BETTER):
        if names := [NAMES[name] for name, entry in compared.items() if entry["outcome"] == outcome]:
            conjunction = " or " if outcome == NO_BETTER else " and "
            listed = conjunction.join(filter(None, [", ".join(names[:-1]), names[-1]]))
            clauses.append(f"{outcome} than {listed}")
    return f"It is {'; '.join(clauses)}."

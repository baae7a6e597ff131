"""pass@k, accuracy and calibration, by hand."""

from __future__ import annotations

import math
from fractions import Fraction

import numpy as np
import pytest

from rlhf_cli.ops import ranking


@pytest.mark.parametrize("n", [1, 2, 5, 10, 200])
def test_pass_at_k_equals_counting(n: int) -> None:
    for correct in {0, 1, n // 3, n - 1, n}:
        for k in {1, min(2, n), n // 2 or 1, n}:
            counted = 1 - Fraction(math.comb(n - correct, k), math.comb(n, k))
            assert ranking.pass_at_k(n, correct, k) == pytest.approx(float(counted), abs=1e-12)
    assert ranking.pass_at_k(100_000, 10, 100) == pytest.approx(1 - (1 - 0.001) ** 10, rel=1e-3)


def test_pass_at_k_of_impossible_numbers() -> None:
    for n, correct, k in [(0, 0, 1), (3, 4, 1), (3, -1, 1), (3, 1, 0), (3, 1, 4)]:
        with pytest.raises(ValueError, match=f"k = {k}"):
            ranking.pass_at_k(n, correct, k)


def test_kl_of_the_best_of_n() -> None:
    assert [ranking.best_of_n_kl(n) for n in (1, 4)] == pytest.approx([0, 0.636294])  # ln 4 − 3/4


def test_pair_confidence_is_that_of_the_predicted_winner() -> None:
    ln3, ln9 = math.log(3), math.log(9)
    confidence, correct = ranking.pair_confidence(np.array([ln3, -ln9, 0.0, 1e4], np.float32))
    assert confidence.tolist() == pytest.approx([0.75, 0.9, 0.5, 1.0])  # σ(ln 3) = 3/4, σ(ln 9) = 9/10
    assert correct.tolist() == [1, 0, 0.5, 1]
    assert ranking.pairwise_accuracy(np.array([5, 3, 3]) - np.array([4, 3, 8])).tolist() == [1, 0.5, 0]


def test_class_confidence() -> None:
    logits = np.log(np.array([[0.2, 0.8], [0.6, 0.4], [0.5, 0.5]])) + 700  # no overflow
    confidence, correct = ranking.class_confidence(logits, np.array([1, 1, 0]))
    assert confidence.tolist() == pytest.approx([0.8, 0.6, 0.5])
    assert correct.tolist() == [1, 0, 1]


def test_reliability_by_hand() -> None:
    # five bins over [½, 1]: .5-.6 .6-.7 .7-.8 .8-.9 .9-1; the edge .6 belongs to the second, 1 to the last
    bins = ranking.reliability(np.array([0.5, 0.6, 0.65, 1.0, 0.95]), np.array([0.5, 1, 0, 1, 1]), bins=5, low=0.5)
    assert bins == [
        pytest.approx(ranking.Bin(0.5, 0.6, 1, 0.5, 0.5)),
        pytest.approx(ranking.Bin(0.6, 0.7, 2, 0.625, 0.5)),
        pytest.approx(ranking.Bin(0.9, 1.0, 2, 0.975, 1.0)),
    ]
    # (1 · 0 + 2 · 0.125 + 2 · 0.025) / 5
    assert ranking.expected_calibration_error(bins) == pytest.approx(0.06)
    assert ranking.reliability(np.zeros(0), np.zeros(0)) == []
    assert ranking.expected_calibration_error([]) == 0


def test_ranking_accuracy() -> None:
    # rank 1 scores the same as one of the 2s, and higher than the other
    assert ranking.ranking_accuracy(np.array([5.0, 5.0, 1.0]), np.array([1, 2, 2])) == 0.75
    assert math.isnan(ranking.ranking_accuracy(np.array([5.0, 1.0]), np.array([1, 1])))


def test_correlation() -> None:
    x = np.array([1, 2, 3, 4])
    assert ranking.correlation(x, 5 - 2 * x) == pytest.approx(-1)
    # dx = -1.5 -.5 .5 1.5, dy = -.5 .5 -.5 .5: 1 / √(5 · 1)
    assert ranking.correlation(x, np.array([0, 1, 0, 1])) == pytest.approx(1 / math.sqrt(5))
    assert ranking.correlation(x, np.full(4, 0.1)) == 0
    assert ranking.correlation(np.array([1.0]), np.array([2.0])) == 0

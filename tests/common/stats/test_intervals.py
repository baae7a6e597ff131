"""Intervals that count prompts."""

import numpy as np
import pytest

from rlhf_cli.common.stats.intervals import fraction_estimate, mean_estimate


@pytest.mark.parametrize(("count", "t"), [(2, 12.706), (5, 2.776), (11, 2.228), (121, 1.980)])
def test_independent_rows_get_students_interval(count, t):
    values = np.random.default_rng(0).normal(size=count)
    estimate = mean_estimate(values, np.arange(count))
    stderr = values.std(ddof=1) / count**0.5
    assert estimate.stderr == pytest.approx(stderr)
    assert estimate.high - estimate.mean == pytest.approx(t * stderr, rel=1e-3)


def test_copies_of_a_row_do_not_narrow_the_interval():
    values = np.array([1.0, 0, 1, 1, 0, 1, 1, 1])
    once = fraction_estimate(values, np.arange(8))
    assert fraction_estimate(np.tile(values, 5), np.tile(np.arange(8), 5)) == pytest.approx(once)


def test_the_interval_covers_the_true_accuracy_of_correlated_rows():
    rng = np.random.default_rng(0)
    prompts = np.repeat(np.arange(25), 6)
    trials = [fraction_estimate(rng.random(150) < rng.beta(1.4, 0.6, 25)[prompts], prompts) for _ in range(1000)]
    assert 0.93 < np.mean([trial.low <= 0.7 <= trial.high for trial in trials]) < 0.98


def test_one_wrong_row_does_not_make_a_few_prompts_prove_more():
    prompts = np.repeat(np.arange(10), 16)
    assert fraction_estimate(np.arange(160) > 0, prompts).low < fraction_estimate(np.ones(160), prompts).low < 0.7


def test_a_few_correct_rows_prove_little():
    assert fraction_estimate(np.ones(3), np.arange(3)).low < 0.5
    assert fraction_estimate(np.ones(9), np.zeros(9)).low == 0

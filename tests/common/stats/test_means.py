"""Standard errors and Student's t, against the standard library and the exact distribution."""

import math
import statistics

import mpmath
import numpy as np
import pytest

from rlhf_cli.common.stats.means import (
    Z_95,
    mean_of,
    mean_over_seeds,
    padded_stderr,
    ratio_of,
    stderr_from_std,
    t_quantile,
)


def test_the_standard_error_skips_missing_values():
    values = (1e6 + np.random.default_rng(0).normal(size=9)).tolist()
    expected = (statistics.fmean(values), statistics.stdev(values) / 3, 9)
    assert mean_of([None, *values, math.nan]) == pytest.approx(expected, rel=1e-9)
    assert stderr_from_std(statistics.pstdev(values), 9) == pytest.approx(expected[1])


def test_accuracies_get_the_binomial_error():
    assert mean_of([1, 1, 1, 0], ddof=0).stderr == pytest.approx(math.sqrt(0.75 * 0.25 / 4))
    assert padded_stderr(1.0, 6) == pytest.approx(math.sqrt(0.8 * 0.2 / 10))


def test_a_ratio_counts_clusters():
    # The mean is 12 / 6, and the residuals are -1, -2 and 3.
    assert ratio_of([1, 2, 9], [1, 2, 3]) == pytest.approx((2, math.sqrt(3 / 2 * 14) / 6, 3))


def crossed_mean(gains):
    return mean_over_seeds([dict(enumerate(row)) for row in gains])[:2]


def test_only_the_prompts_of_every_seed_count():
    assert mean_over_seeds([{"a": 1, "b": 3, "c": 99}, {"b": 3, "a": 1}]) == (2, 1, 2)
    assert mean_over_seeds([{"a": 1, "c": 99}, {"b": 3, "a": 1}]) is mean_over_seeds([]) is None


def test_the_error_counts_prompts_once_and_seeds_by_their_excess():
    # Prompt means 2, 3, 7: variance 7. Seed means 2, 6: variance 8. Residuals ±1, 0, ±1: 4 / (1 * 2) = 2.
    assert crossed_mean([[1, 1, 4], [3, 5, 10]]) == pytest.approx((4, math.sqrt(7 / 3 + (8 - 2 / 3) / 2)))
    assert crossed_mean([[1, 2, 6]] * 5) == crossed_mean([[1, 2, 6]]) == pytest.approx((3, math.sqrt(7 / 3)))
    assert crossed_mean([[0, 4], [2, 2]]) == (2, 1), "the seeds differ by less than their noise"


def test_one_value_has_no_standard_error():
    assert mean_of([5.0, None]).metrics("x") == ratio_of([10.0], [2]).metrics("x") == {"x": 5.0}
    assert not mean_of([5.0]).exceeds(0.0)
    assert stderr_from_std(0.0, 1) is None
    assert t_quantile(Z_95, 1) == math.inf
    assert mean_of([None]).metrics("x") == {}
    assert mean_of([5.0, 5.0]).metrics("x") == {"x": 5.0, "x_stderr": 0.0}


def test_one_differing_value_is_not_significant():
    assert not any(mean_of([0.1] + [0.0] * count).exceeds(1.0) for count in range(1, 50))
    assert mean_of([0.1, 0.1, 0.0]).exceeds(1.0)


@pytest.mark.parametrize(("z", "counts"), [(1.0, range(2, 9)), (2.0, (2, 3, 4, 5, 30, 999)), (3.0, (2, 3, 8, 9, 64))])
def test_the_t_quantile_has_the_tail_of_the_normal_quantile(z, counts):
    def tail(t, freedom):
        return mpmath.betainc(freedom / 2, 0.5, 0, freedom / (freedom + t**2), regularized=True)

    for count in counts:
        t = t_quantile(z, count)
        assert tail(1.002 * t, count - 1) < mpmath.erfc(z / mpmath.sqrt(2)) < tail(0.998 * t, count - 1), count


@pytest.mark.parametrize(("num_seeds", "seed_std", "most"), [(1, 0, 0.07), (2, 0, 0.07), (2, 3, 0.14), (3, 1, 0.1)])
def test_an_interval_over_few_seeds_seldom_misses(num_seeds, seed_std, most):
    """With the normal quantile, two seeds that dominate the error would miss in 30% of the trials."""
    random = np.random.default_rng(0)
    num_missed = 0
    for _ in range(500):
        gains = random.normal(size=(num_seeds, 16)) + random.normal(size=16)
        gains += seed_std * random.normal(size=(num_seeds, 1))
        found = mean_over_seeds([dict(enumerate(row)) for row in gains.tolist()])
        num_missed += abs(found.mean) > t_quantile(Z_95, found.num_values) * found.stderr
    assert 0.02 < num_missed / 500 < most

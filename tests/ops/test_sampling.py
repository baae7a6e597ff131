"""Hashed Gumbel noise and the tokens drawn with it: exact values, shares, filters."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from rlhf_cli.ops.sampling import (
    UNIT,
    draw_tokens,
    gumbel_noise,
    row_keys,
    token_hashes,
)
from rlhf_cli.options.schema import SamplingConfig

CPU = torch.device("cpu")
INF = float("inf")
WORD, LONG = (1 << 32) - 1, (1 << 64) - 1


def keys(num: int, seed: int = 0, first_sample: int = 0, position: int = 0) -> Tensor:
    samples = np.arange(first_sample, first_sample + num, dtype=np.uint64)
    return torch.from_numpy(row_keys(seed, samples, np.full(num, position)))


def draws(logits: list[float], row_key: Tensor, **sampling: float) -> np.ndarray:
    rows = torch.tensor(logits).repeat(len(row_key), 1)
    return draw_tokens(rows, row_key, token_hashes(len(logits), CPU), SamplingConfig(**sampling)).numpy()


def chi_square(found: np.ndarray, shares: np.ndarray) -> float:
    expected = shares * found.sum()
    return float(((found - expected) ** 2 / expected).sum())


def splitmix64(x: int) -> int:
    x = (x ^ (x >> 30)) * 0xBF58476D1CE4E5B9 & LONG
    x = (x ^ (x >> 27)) * 0x94D049BB133111EB & LONG
    return x ^ (x >> 31)


def lowbias32(x: int) -> int:
    x = (x ^ (x >> 16)) * 0x7FEB352D & WORD
    x = (x ^ (x >> 15)) * 0x846CA68B & WORD
    return x ^ (x >> 16)


@given(
    seed=st.integers(0, LONG), sample=st.integers(0, LONG), position=st.integers(0, 1 << 20), token=st.integers(0, 99)
)
@settings(max_examples=60)
def test_noise_equals_the_hash_in_plain_integers(seed: int, sample: int, position: int, token: int) -> None:
    golden = 0x9E3779B97F4A7C15
    key = splitmix64((seed + golden) & LONG)
    key = splitmix64(((key ^ sample) + golden) & LONG)
    key = splitmix64(((key ^ position) + golden) & LONG)
    found = row_keys(seed, np.array([sample], np.uint64), np.array([position]))
    assert [int(x) & WORD for x in found[0]] == [key & WORD, key >> 32]
    mixed = (lowbias32(token * 0x9E3779B9 & WORD) ^ (key & WORD)) * ((key >> 32) | 1) & WORD
    unit = ((lowbias32(mixed) & 0x7FFFFFFF) + 0.5) * UNIT
    noise = gumbel_noise(torch.from_numpy(found), token_hashes(100, CPU))[0, token].item()
    assert noise == pytest.approx(-math.log(-math.log1p(-unit)), rel=1e-4, abs=1e-5)


def test_noise_is_finite_at_both_ends() -> None:
    """A key that takes the hash to 31 zeros, and one that takes it to 31 ones; 2⁻³² is the smallest unit."""
    hashes, ones = token_hashes(5, CPU), 0xDC47778B
    assert (lowbias32(0), lowbias32(ones)) == (0, 0x7FFFFFFF)
    row_key = np.array([[(int(hashes[3]) & WORD) ^ x, 0] for x in (0, ones)], np.uint32)
    large, small = gumbel_noise(torch.from_numpy(row_key.view(np.int32)), hashes)[:, 3].tolist()
    assert large == pytest.approx(-math.log(2**-32), abs=1e-3)  # -log1p(-u) = u there
    assert small == pytest.approx(-math.log(-math.log(2**-24)), abs=1e-3)


def test_temperature_and_filters_are_used() -> None:
    logits = [1.0, 3.0, 3.0, 2.0]
    assert set(draws(logits, keys(50), temperature=0)) == {1}
    weights = np.exp([0.5, 1.5, 1.5, 1.0])
    for more, kept in (({}, [1, 1, 1, 1]), ({"top_k": 3}, [0, 1, 1, 1]), ({"top_p": 0.5}, [0, 1, 1, 0])):
        found = np.bincount(draws(logits, keys(20_000), temperature=2, **more), minlength=4)
        allowed = np.array(kept, bool)
        assert not found[~allowed].any()
        assert chi_square(found[allowed], weights[allowed] / weights[allowed].sum()) < 16.3  # 3 degrees of freedom


def test_filters_by_hand() -> None:
    # shares 0.4, 0.3, 0.2, 0.1 in the order 2, 0, 3, 1
    logits = np.log([0.3, 0.1, 0.4, 0.2]).tolist()
    kept = lambda top_k, top_p: sorted(set(draws(logits, keys(300), top_k=top_k, top_p=top_p)))
    assert [kept(k, 1.0) for k in (0, 1, 3, 9)] == [[0, 1, 2, 3], [2], [0, 2, 3], [0, 1, 2, 3]]
    # the token that crosses the share stays
    assert [kept(0, p) for p in (1e-9, 0.39, 0.41, 0.71)] == [[2], [2], [0, 2], [0, 2, 3]]
    # among the two likeliest the shares are 4/7 and 3/7
    assert [kept(2, p) for p in (0.5, 0.6)] == [[2], [0, 2]]
    assert len(set(draws([0.0] * 4, keys(300), top_k=2))) == 4, "what equals the k-th stays"
    assert set(draws([0.0] * 4, keys(300), top_p=0.5)) == {0, 1}, "lower tokens come first"


@pytest.mark.parametrize("top_p", [0.02, 0.5, 0.9, 0.999])
def test_top_p_draws_what_sorting_the_vocabulary_would(top_p):
    """Logits in bf16 have many ties."""
    logits = torch.randn(400, 2000, generator=torch.Generator().manual_seed(0)).mul(2).bfloat16().float()
    ordered, order = logits.double().sort(descending=True, stable=True)
    shares = ordered.softmax(-1)
    is_dropped = (shares.cumsum(-1) - shares >= top_p).gather(1, order.argsort())
    hashes = token_hashes(2000, CPU)
    expected = (logits + gumbel_noise(keys(400), hashes)).masked_fill(is_dropped, -INF).argmax(-1)
    assert torch.equal(draw_tokens(logits, keys(400), hashes, SamplingConfig(top_p=top_p)), expected)

"""Micro-batches by a token budget: every row once, as many passes on every rank, and none above the budget."""

import numpy as np
import pytest

from rlhf_cli.data.batches import split_batch
from rlhf_cli.data.token_budget import TokenBudget, split_responses, split_text


def random_lengths(seed):
    rng = np.random.default_rng(seed)
    return rng.lognormal(3, 0.7, rng.integers(1, 70)).clip(2, 100).astype(np.int64)


def padded_tokens(micro_batch, lengths):
    return len(micro_batch) * max((lengths[rows].sum() for rows in micro_batch), default=0)


@pytest.mark.parametrize("pack_length", [None, 100])
@pytest.mark.parametrize("world_size", [1, 3, 8])
def test_text_stays_within_the_budget(world_size, pack_length):
    for seed, tokens in enumerate([1, 60, 100, 170, 400, 10_000] * 3):
        lengths = random_lengths(seed)
        rows = np.arange(len(lengths))
        by_rank = split_text(rows + 7, lengths, world_size, TokenBudget(tokens, 30), pack_length)
        assert len(by_rank) == world_size
        assert len({len(passes) for passes in by_rank}) == 1
        batches = [[np.array(sequence) - 7 for sequence in batch] for passes in by_rank for batch in passes]
        sequences = [sequence for batch in batches for sequence in batch]
        assert sorted(np.concatenate(sequences)) == rows.tolist()
        assert max(padded_tokens(batch, lengths) for batch in batches) <= max(tokens, lengths.max())
        assert all(lengths[sequence].sum() <= 100 if pack_length else len(sequence) == 1 for sequence in sequences)


@pytest.mark.parametrize("shares_prompts", [False, True])
@pytest.mark.parametrize("world_size", [1, 3, 8])
def test_responses_stay_within_the_budget(world_size, shares_prompts):
    for seed, tokens in enumerate([1, 300, 700, 10_000] * 3):
        longest = random_lengths(seed)
        rows = np.arange(len(longest))
        counts = 2 + rows % 3
        shared = counts * longest - (counts - 1) * (longest // 2) if shares_prompts else None
        by_rank = split_responses(rows, counts, longest, world_size, TokenBudget(tokens, 30), shared)
        assert len({len(passes) for passes in by_rank}) == 1
        batches = [batch for passes in by_rank for batch in passes if batch]
        assert sorted(row for batch in batches for row in batch) == rows.tolist()
        for batch in batches:
            used = shared[batch].sum() if shares_prompts else counts[batch].sum() * longest[batch].max()
            assert used <= max(tokens, (shared if shares_prompts else counts * longest).max())


@pytest.mark.parametrize(("pass_tokens", "sizes"), [(269, [1, 3]), (271, [4])])
def test_a_further_pass_is_made_if_it_saves_more_padding_than_it_costs(pass_tokens, sizes):
    """One pass has 4 x 100 tokens, and two have 100 + 3 x 10."""
    (passes,) = split_text(np.arange(4), np.array([10, 100, 10, 10]), 1, TokenBudget(1000, pass_tokens))
    assert sorted(map(len, passes)) == sizes


def test_packed_rows_fill_as_few_passes_as_the_budget_allows():
    """Three full sequences would need three passes; four of 75 tokens need two."""
    lengths = np.full(12, 25)
    (passes,) = split_text(np.arange(12), lengths, 1, TokenBudget(150, 30), 100)
    assert [padded_tokens(batch, lengths) for batch in passes] == [150, 150]


def test_flattened_rows_need_no_padding():
    lengths = np.array([100, 90, 40, 30, 20, 20])
    (passes,) = split_text(np.arange(6), lengths, 1, TokenBudget(150, 30), 100, flatten=True)
    assert [lengths[np.concatenate(batch)].sum() for batch in passes] == [150, 150]


def test_a_limit_on_sequences_needs_no_more_memory_than_that_micro_batch_size():
    for seed in range(20):
        lengths = random_lengths(seed)
        rows = np.arange(len(lengths))
        splits = (split_text(rows, lengths, 2, TokenBudget(400, 1000, 4)), split_batch(rows, lengths, 2, 4))
        found, usual = (max(padded_tokens(b, lengths) for passes in split for b in passes) for split in splits)
        assert found <= usual

"""Which rows make which step, how they are spread over ranks, and the tensors of a micro-batch."""

from __future__ import annotations

import itertools
import math
from typing import Any

import numpy as np
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.batches import (
    IGNORED,
    BatchSchedule,
    best_fit_decreasing,
    collate,
    collate_groups,
    epoch_order,
    split_batch,
    split_groups,
)
from rlhf_cli.options.schedule import num_steps
from tests.support.tiny_models import comparison_rows

LENGTHS = st.lists(st.integers(1, 32), min_size=1, max_size=40)

# --- steps


def test_num_steps() -> None:
    # 4 + 4 + 2 rows are 3 steps, half of them 2; 0.1 x 30 are 3, exactly; one at least
    assert [num_steps(10, 4, epochs, None) for epochs in (1.0, 2.0, 0.5, 0.01)] == [3, 6, 2, 1]
    assert (num_steps(300, 10, 0.1, None), num_steps(10, 4, 1.0, max_steps=100)) == (3, 100)


@given(st.lists(st.integers(0, 3), min_size=1, max_size=20).filter(any), st.integers(1, 12), st.integers(0, 3))
@settings(max_examples=40)
def test_an_epoch_sees_each_row_as_often_as_it_should_and_a_step_needs_its_number_only(
    repeats: list[int], batch: int, seed: int
) -> None:
    rows = np.repeat(np.arange(len(repeats)), repeats)
    schedule, per_epoch = BatchSchedule(np.array(repeats), batch, seed), num_steps(len(rows), batch, 1, None)
    steps = [schedule.rows(step).tolist() for step in range(2 * per_epoch)]
    assert {len(step) for step in steps[: per_epoch - 1]} <= {batch}
    for epoch in (0, 1):
        seen = list(itertools.chain(*steps[epoch * per_epoch : (epoch + 1) * per_epoch]))
        assert seen == epoch_order(rows, seed, epoch).tolist()
        assert sorted(seen) == rows.tolist()
        assert schedule.epoch(epoch * per_epoch) == epoch
    assert [schedule.rows(step).tolist() for step in reversed(range(2 * per_epoch))] == steps[::-1]


# --- ranks and micro-batches


@given(LENGTHS, st.integers(1, 5), st.integers(1, 6), st.sampled_from([None, 32, 50]))
@settings(max_examples=100)
def test_every_row_has_a_place_in_a_bin(
    lengths: list[int], world_size: int, micro_batch_size: int, pack_length: int | None
) -> None:
    rows = np.arange(len(lengths)) * 3 + 100  # row numbers are not positions
    plan = split_batch(rows, np.array(lengths), world_size, micro_batch_size, pack_length)
    bins = [rows for rank in plan for micro in rank for rows in micro]
    assert sorted(row for rows in bins for row in rows) == rows.tolist()
    assert max(sum(lengths[(row - 100) // 3] for row in rows) for rows in bins) <= (pack_length or 32)
    assert pack_length or all(len(rows) == 1 for rows in bins)
    # no more forward passes than needed, and a rank is idle only if there are not enough bins
    assert {len(rank) for rank in plan} == {math.ceil(len(bins) / (micro_batch_size * world_size))}
    assert len(bins) < world_size or all(any(rank) for rank in plan)


def test_bins_are_full_and_dealt_evenly() -> None:
    # each into the fullest bin that still holds it; into the emptiest they would take three
    assert best_fit_decreasing(np.array([6, 5, 4, 3, 2]), 10) == [[0, 2], [1, 3, 4]]
    # five rows of 6 make five bins of 10, two ranks: the odd one out would cost a whole pass, but 6 bins need 6 rows
    plan = split_batch(np.arange(5), np.full(5, 6), 2, 1, 10)
    assert [sum(map(len, rank)) for rank in plan] == [3, 2]
    # lengths 9 and six of 3: best fit makes 3 bins (9 | 3 3 3 | 3 3 3), four ranks would leave one idle
    plan = split_batch(np.arange(7), np.array([9, 3, 3, 3, 3, 3, 3]), 4, 1, 10)
    assert sorted(len(rank[0][0]) for rank in plan) == [1, 2, 2, 2]


# --- groups of sequences


def cheapest_cut(groups: list[tuple[int, int]], parts: int) -> int:
    """The lowest maximum of padded costs over all cuts of the sorted groups."""
    ordered = sorted(groups, key=lambda g: -g[1])
    best = math.inf
    for edges in itertools.combinations(range(1, len(ordered)), parts - 1):
        bounds = [0, *edges, len(ordered)]
        runs = [ordered[a:b] for a, b in itertools.pairwise(bounds)]
        best = min(best, max(sum(c for c, _ in run) * run[0][1] for run in runs))
    return int(best)


@given(st.lists(st.tuples(st.integers(1, 9), st.integers(1, 32)), min_size=2, max_size=9), st.integers(1, 3))
@settings(max_examples=60)
def test_the_cut_is_the_cheapest(groups: list[tuple[int, int]], micro_batch_size: int) -> None:
    counts, longest = [c for c, _ in groups], [t for _, t in groups]
    plan = split_groups(np.arange(len(groups)), np.array(counts), np.array(longest), 1, micro_batch_size, 2)
    # equal lengths may be cut anywhere, in the order in which they came
    costs = [sum(counts[g] for g in m) * max(longest[g] for g in m) for m in plan[0] if m]
    assert max(costs) == cheapest_cut(groups, len(plan[0]))


def test_a_ranking_counts_for_its_answers_by_hand() -> None:
    # lengths 9 10 8 7 6 on two ranks: 8 x 10 alone, and no cut of the rest is needed below its 80, so the pairs are
    # halved where they cost most: 9 | 8 | 7 6. The rank without the ranking takes the larger rest
    plan = split_groups(np.arange(5), np.array([2, 8, 2, 2, 2]), np.array([9, 10, 8, 7, 6]), 2, 2, 2)
    assert plan == [[[1], [2]], [[0], [3, 4]]]


# --- tensors

X = IGNORED


def test_collate_by_hand() -> None:
    """Sequences 0: 5 6 7 8 with 7 and 8 learned; 1: 9 3 with the 3 learned; 2: 4 2 1 with the 1 learned."""
    ids, trained = np.array([5, 6, 7, 8, 9, 3, 4, 2, 1], np.int32), np.array([0, 0, 1, 1, 0, 1, 0, 0, 1], np.bool_)
    rows = TokenRows(ids, trained, np.array([0, 4, 6, 9]), np.zeros(3, np.uint64), np.ones(3, np.int64))
    plain, packed, flat = {}, {"packed": True}, {"packed": True, "flatten": True}
    cases: list[tuple[list[list[int]], dict[str, bool], list[Any]]] = [
        # position 1 predicts the 7 at position 2
        ([[0], [1]], plain, [[[5, 6, 7, 8], [9, 3, 0, 0]], [[0, 1, 2, 3], [0, 1, 2, 3]], [[X, 7, 8, X], [3, X, X, X]]]),
        # the 3 that ends a document does not predict the 4 that begins the next
        (
            [[1, 2], [1]],
            packed,
            [[[9, 3, 4, 2, 1], [9, 3, 0, 0, 0]], [[0, 1, 0, 1, 2]] * 2, [[3, X, X, 1, X], [3, X, X, X, X]]],
        ),
        (
            [[1], [2, 0]],
            flat,
            [[[9, 3, 4, 2, 1, 5, 6, 7, 8]], [[0, 1, 0, 1, 2, 0, 1, 2, 3]], [[3, X, X, 1, X, X, 7, 8, X]]],
        ),
        ([], plain, [[[0]], [[0]], [[X]]]),
        ([], flat, [[[0]], [[0]], [[X]]]),
    ]
    for micro_batch, options, expected in cases:
        batch = collate(rows, micro_batch, pad_id=0, **options)
        assert [tensor.tolist() for tensor in batch[:3]] == expected
        assert {tensor.dtype for tensor in batch[:3]} == {torch.int64}
        # so every rank knows the global count without talking
        assert (batch.targets != X).sum() == rows.num_trained([row for bins in micro_batch for row in bins])


def test_collate_comparisons_by_hand() -> None:
    # a pair with a margin, a ranking of one token each, a label
    rows = comparison_rows(
        [[[5, 6], [7]], [[8], [9], [3]], [[4, 2, 1]]],
        ranks=np.array([0, 1, 2, 1.5, 2, 0]), margins=np.array([0.5, 0, 0]), labels=np.array([-1, -1, 1]),
    )  # fmt: skip
    batch = collate_groups(rows, [1, 0], pad_id=77)
    assert batch.input_ids.tolist() == [[8, 77], [9, 77], [3, 77], [5, 6], [7, 77]]
    assert batch.position_ids.tolist() == [[0, 1]] * 5
    assert batch.last.tolist() == [0, 0, 0, 1, 0]
    assert batch.ranks.tolist() == [2, 1.5, 2, 0, 1]
    assert batch.prompt_ids.tolist() == [0, 0, 0, 1, 1]
    assert (batch.margins.tolist(), batch.labels.tolist()) == ([0, 0.5], [-1, -1])
    assert collate_groups(rows, [2], pad_id=77).labels.tolist() == [1]
    assert (rows.tokens(np.array([0, 2])), rows.tokens(np.array([1, 1]))) == (6, 6)  # the second: one row seen twice
    assert rows.longest.tolist() == [2, 1, 3]

    # an empty micro-batch has a row, but no scores
    batch = collate_groups(rows, [], pad_id=77)
    assert (batch.input_ids.tolist(), batch.position_ids.tolist(), batch.last.tolist()) == ([[77]], [[0]], [0])
    for empty, dtype in zip(batch[-4:], (torch.float64, torch.int64, torch.float64, torch.int64), strict=True):
        assert (len(empty), empty.dtype) == (0, dtype)

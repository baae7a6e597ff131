"""Divide a reward model's texts among the ranks, and a rank's inputs into passes with data/token_budget.py.

Each rank tokenizes and plans only its own texts. The ranks of a sharded model wait for each other in every pass, so
they agree on the number of passes. One that still finishes early takes part in the gathers (distributed/frozen.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

import numpy as np

from rlhf_cli.data.batches import spread_evenly
from rlhf_cli.data.token_budget import TokenBudget, split_responses
from rlhf_cli.reward.model.flat_row import flat_length
from rlhf_cli.reward.model.inputs import Inputs
from rlhf_cli.reward.source import ScoredText

Group = list[int]  # texts with the same prompt

PASS_TOKENS = 400  # launching a forward pass of an 8B model takes as long as so many tokens (training/plan/cost.py)
ROW_TOKENS = 2048  # where no memory plan says otherwise, a pass has the memory of reward.batch_size inputs this long


def rows_per_pass(batch_size: int, length: int, row_tokens: int = ROW_TOKENS) -> int:
    """The inputs of `length` that fit the memory of a batch of `row_tokens`, even where attention is quadratic."""
    return max(1, batch_size * row_tokens**2 // max(length, row_tokens) ** 2)


def texts_by_rank(texts: Sequence[ScoredText], rows: Sequence[int], world_size: int) -> list[list[int]]:
    """Give each rank about as many tokens of `rows`. A group is cut only where equal numbers of texts would cut it."""
    parts = np.array_split(rows, world_size)
    groups = [list(run) for part in parts for _, run in groupby(part.tolist(), lambda row: texts[row].prompt)]
    sizes = np.array([_estimated_size([texts[row] for row in group]) for group in groups], np.int64)
    bins = spread_evenly(sizes, int(sizes.sum()), world_size)
    assert bins is not None
    return [sorted(row for number in numbers for row in groups[number]) for numbers in bins]


def _estimated_size(group: Sequence[ScoredText]) -> int:
    """The policy's tokens, or the characters of texts from a file. The prompt counts once."""
    prompt = group[0].plain_prompt if group[0].prompt_ids is None else group[0].prompt_ids
    return len(prompt) + sum(len(text.transcript if text.response_ids is None else text.response_ids) for text in group)


def pass_budget(inputs: Inputs, batch_size: int, row_tokens: int, on_cpu: bool) -> TokenBudget:
    """The tokens of a padded batch of the longest input. On a CPU, fewer passes would only take more memory."""
    longest = max([1, *map(len, inputs.token_ids)])
    max_sequences = batch_size if on_cpu or batch_size == 1 else None
    return TokenBudget(longest * rows_per_pass(batch_size, longest, row_tokens), PASS_TOKENS, max_sequences)


def plan_passes(
    inputs: Inputs,
    budget: TokenBudget,
    shared: Sequence[Group] = (),
    image_token: int | None = None,
    min_passes: int = 1,
) -> list[list[Group]]:
    """Return the groups of each pass.

    Args:
        shared: The groups of all inputs, if a pass is a flat row. Those that exceed the budget are cut.
    """
    lengths = np.array(list(map(len, inputs.token_ids)), np.int64)
    groups: list[Group] = []
    for group in shared or [[row] for row in range(len(lengths))]:
        rows = sorted(group, key=lambda row: -lengths[row])
        size = min(budget.tokens // max(1, int(lengths[rows[0]])), budget.max_sequences or len(rows))
        groups += [rows[first : first + size] for first in range(0, len(rows), size)]
    counts = np.array(list(map(len, groups)))
    longest = lengths[[group[0] for group in groups]]
    flat = np.array([flat_length(inputs, group, image_token) for group in groups]) if shared else None
    (passes,) = split_responses(np.arange(len(groups)), counts, longest, 1, budget, flat, min_passes)
    if flat is not None:  # so that the ranks make their large passes at the same time
        passes.sort(key=lambda numbers: -flat[numbers].sum())
    return [[groups[number] for number in numbers] for numbers in passes if numbers]

"""Divide the inputs of a reward model into forward passes."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate, groupby

from rlhf_cli.reward.model.inputs import Inputs

ROW_TOKENS = 2048  # where no memory plan says otherwise, a pass has the memory of reward.batch_size inputs this long


def rows_per_pass(batch_size: int, length: int, row_tokens: int = ROW_TOKENS) -> int:
    """The inputs of `length` that fit the memory of a batch of `row_tokens`, even where attention is quadratic."""
    return max(1, batch_size * row_tokens**2 // max(length, row_tokens) ** 2)


def plan_passes(inputs: Inputs, groups: list[list[int]], batch_size: int, row_tokens: int) -> Iterator[list[list[int]]]:
    """The parts of groups in each pass. Those with the longest inputs come first."""
    lengths = list(map(len, inputs.token_ids))
    group_of = {row: number for number, group in enumerate(groups) for row in group}
    longest = [max(lengths[row] for row in group) for group in groups]
    order = sorted(group_of, key=lambda row: (-longest[group_of[row]], group_of[row], -lengths[row]))
    while order:
        widths = accumulate((lengths[row] for row in order[:batch_size]), max)
        size = sum(count < rows_per_pass(batch_size, width, row_tokens) for count, width in enumerate(widths))
        yield [list(part) for _, part in groupby(order[:size], group_of.get)]
        del order[:size]

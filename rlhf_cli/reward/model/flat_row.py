"""Arrange the inputs of a reward model's pass in one row for models/layout/shared_prefix.py.

Where exact, a pass shares prompts and skips padding, unless `reward.batch_size=1`. Its memory is that of
`reward.batch_size` inputs of the run's maximum length (2,048 tokens in `score` and `evaluate`), or of one longer input.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from rlhf_cli.data.images import ImageRef
from rlhf_cli.reward.model.inputs import Inputs
from rlhf_cli.reward.model.truncation import common_length

MIN_SAVING = 0.03  # the fraction of the padded rows' tokens that pays for the copies in attention


@dataclass
class FlatRow:
    """`last`: by input, the column at which its score is read. `groups`: as for `PrefixLayout`."""

    token_ids: list[int] = field(default_factory=list)
    positions: list[int] = field(default_factory=list)
    images: list[ImageRef] = field(default_factory=list)
    last: dict[int, int] = field(default_factory=dict)
    groups: list[tuple[int, list[int]]] = field(default_factory=list)

    def add(self, inputs: Inputs, group: Sequence[int], image_token: int | None) -> None:
        """Append inputs that have the same images, with their common start once."""
        sequences = [inputs.token_ids[i] for i in group]
        # A pooled head reads a response as one span of the row.
        num_own = [inputs.response_lengths[i] if inputs.response_lengths else 1 for i in group]
        limit = min(len(ids) - count for ids, count in zip(sequences, num_own, strict=True))
        shared = min(limit, common_length(min(sequences), max(sequences))) if len(group) > 1 else 0
        if len(group) > 1 and image_token is not None and any(image_token in ids[shared:] for ids in sequences):
            for i in group:
                self.add(inputs, [i], image_token)
            return
        self.token_ids += sequences[0][:shared]
        self.positions += range(shared)
        self.images += inputs.images.get(group[0], ())
        ends: dict[tuple[int, ...], int] = {}  # equal responses are computed once, so that they round alike
        for i, ids in zip(group, sequences, strict=True):
            suffix = tuple(ids[shared:])
            if suffix not in ends:
                self.token_ids += suffix
                self.positions += range(shared, len(ids))
                ends[suffix] = len(self.token_ids) - 1
            self.last[i] = ends[suffix]
        self.groups.append((shared, list(map(len, ends))))


def flat_length(inputs: Inputs, group: Sequence[int], image_token: int | None) -> int:
    """The tokens that a group adds to a row."""
    row = FlatRow()
    row.add(inputs, group, image_token)
    return len(row.token_ids)


def flat_row(inputs: Inputs, groups: Sequence[Sequence[int]], image_token: int | None = None) -> FlatRow | None:
    """The row of these groups of inputs, or None if padded rows are as fast."""
    row = FlatRow()
    for group in groups:
        row.add(inputs, group, image_token)
    num_padded = len(row.last) * max(len(inputs.token_ids[i]) for i in row.last)
    return row if len(row.token_ids) < (1 - MIN_SAVING) * num_padded else None

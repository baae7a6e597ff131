"""The response lengths of `grpo.py --heavy-tail`. Also runs in TRL's environment."""

from __future__ import annotations

import random
from functools import cache
from statistics import NormalDist

from torch import Tensor

TAIL = 6.5  # longest length / median, before rounding


@cache
def forced_lengths(batch: int, num_responses: int, longest: int) -> list[int]:
    """The lengths of a batch's responses, with the end token.

    They are evenly spaced quantiles of a log-normal distribution, so every batch is the same work in another order.
    """
    scores = [NormalDist().inv_cdf((rank + 0.5) / num_responses) for rank in range(num_responses)]
    lengths = [max(1, round(longest * TAIL ** (score / scores[-1] - 1))) for score in scores]
    random.Random(batch).shuffle(lengths)
    return lengths


def force_ends(logits: Tensor, is_end: Tensor, is_last: Tensor) -> Tensor:
    """Leave only end tokens in the rows that sample their last token, and forbid them in the others.

    Args:
        logits: (B, V), changed in place.
        is_end: (V,) or (B, V), True for the tokens that end a response.
        is_last: (B,).
    """
    return logits.masked_fill_(is_end != is_last[:, None], float("-inf"))

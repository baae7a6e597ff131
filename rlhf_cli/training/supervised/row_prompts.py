"""Tell which comparisons share a prompt, since their results are not independent.

Shapes: G rows.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import NamedTuple

import numpy as np

from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.held_out import FEW_PROMPTS


def prompt_digests(source: ComparisonRows, rows: np.ndarray, has_prompts: bool) -> np.ndarray:
    """Return a digest (G,) of each row's prompt and images, or of its texts if it has no prompt."""
    digests = np.add.reduceat(source.sequence_digests, source.groups[:-1])[rows]  # wraps around
    for position, row in enumerate(rows if has_prompts else ()):
        first = source.groups[row]
        ids, trained = source.tokens_of(first)
        if num_prompt_tokens := int(trained.argmax()):
            images = repr([image.digest for image in source.images_of(row)]).encode()
            digest = blake2b(ids[:num_prompt_tokens].tobytes() + images, digest_size=8).digest()
            digests[position] = int.from_bytes(digest, "little")
    return digests


class HeldOutUnits(NamedTuple):
    """What an interval counts: the prompt (G,) of each evaluation row, or its number if the dataset has few prompts.

    `num_trained_prompts` of the evaluation prompts also occur in the training rows.
    """

    units: np.ndarray
    num_trained_prompts: int


def held_out_units(data: PreparedComparisons) -> HeldOutUnits:
    assert data.eval is not None
    rows = np.arange(len(data.eval))
    prompts = prompt_digests(data.eval, rows, data.templated)
    trained = prompt_digests(data.train, np.flatnonzero(data.train.repeats), data.templated)
    is_trained = np.isin(np.unique(prompts), trained)
    is_by_row = is_trained.all() and len(is_trained) < FEW_PROMPTS
    return HeldOutUnits(rows if is_by_row else prompts, int(is_trained.sum()))

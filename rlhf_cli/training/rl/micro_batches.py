"""Divide responses into micro-batches for the ranks.

A plan depends only on the set of responses, the settings and the number of ranks. Policy and reference therefore see
the same micro-batches, and equal weights give equal bits. Every rank gets the same number of micro-batches, some of
which may be empty, because ZeRO synchronizes the ranks in each of them.

Sharing prompts and skipping padding leave the gradient unchanged. Neither is possible with recurrent layers, eager or
chunked attention, bidirectional image attention, remote code or a router loss. Responses with zero advantage are
skipped, unless another term of the loss needs them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np

from rlhf_cli.data.batches import split_batch
from rlhf_cli.data.sample import Sample
from rlhf_cli.data.token_budget import TokenBudget, split_responses
from rlhf_cli.models.layout.shared_prefix import PLACES_PER_TOKEN

# Sharing prompts has to save this fraction of the tokens. It gives up sorting by length and adds copies in attention.
MIN_SAVING = 0.1
# The same for a flat row, whose only cost is the copies.
MIN_FLAT_SAVING = 0.03

Rows = list[int]
CountTokens = Callable[[Rows], int]


@dataclass(frozen=True)
class Batching:
    """How large a micro-batch may be.

    Attributes:
        size: Responses per micro-batch.
        budget: Tokens per micro-batch, padding included. Replaces `size`. A longer sequence is alone in its batch.
        share_prompts: The models can compute a prompt once for several responses, and sequences without padding.
        read_last_token: Rows include the last token of a response, which predicts nothing but has a router loss.
    """

    size: int
    budget: TokenBudget | None = None
    share_prompts: bool = False
    read_last_token: bool = False


class Plan(NamedTuple):
    """The micro-batches of all ranks, which have a padded row for each response unless they are shared or flat.

    Attributes:
        by_rank: [rank][micro-batch] -> responses.
        shared: A micro-batch is one row that holds each of its prompts once.
        flat: A micro-batch is one row of whole sequences.
    """

    by_rank: list[list[Rows]]
    shared: bool = False
    flat: bool = False


def plan_micro_batches(samples: Sequence[Sample], rows: Iterable[int], batching: Batching, world_size: int) -> Plan:
    """The micro-batches of the responses `rows`; one empty one per rank if there are none."""
    ordered = sorted(map(int, rows))
    lengths = np.array([len(sample.prompt_ids) + len(sample.response_ids) - 1 for sample in samples], np.int64)
    lengths += batching.read_last_token
    unshared = plan_unshared(lengths, ordered, batching, world_size)
    groups = group_by_prompt(samples, ordered) if batching.share_prompts else []
    if all(len(group) == 1 for group in groups):
        return unshared

    prompt_numbers = {row: number for number, group in enumerate(groups) for row in group}

    def shared_tokens(batch: Rows) -> int:
        prefixes = {prompt_numbers[row]: len(samples[row].prompt_ids) - 1 for row in batch}
        return sum(prefixes.values()) + sum(len(samples[row].response_ids) for row in batch)

    def kept_tokens(batch: Rows) -> int:
        """What counts toward a token budget: attention joins each response with its prompt, and pads a group."""
        by_prompt: dict[int, Rows] = {}
        for row in batch:
            by_prompt.setdefault(prompt_numbers[row], []).append(row)
        places = sum(_padded_tokens(lengths, group) for group in by_prompt.values())
        tokens = shared_tokens(batch)
        return tokens + (places - tokens) // PLACES_PER_TOKEN

    pieces = []
    for group in groups:
        longest_first = sorted(group, key=lambda row: -lengths[row])
        pieces += _fill([[row] for row in longest_first], batching, kept_tokens)
    batches = _fill(sorted(pieces, key=shared_tokens, reverse=True), batching, kept_tokens)
    shared = _deal(batches, world_size, shared_tokens)
    limit = (1 - MIN_SAVING) * _duration(unshared.by_rank, partial(_padded_tokens, lengths))
    if unshared.flat:
        limit = _duration(unshared.by_rank, partial(_flat_tokens, lengths))
    return unshared if _duration(shared, shared_tokens) > limit else Plan(shared, shared=True)


def plan_unshared(lengths: np.ndarray, rows: Rows, batching: Batching, world_size: int) -> Plan:
    """Padded rows, or flat ones if the models take them and they are faster. See `plan_padded` for the arguments."""
    padded = plan_padded(lengths, rows, batching, world_size)
    if not (batching.share_prompts and rows):
        return Plan(padded)
    sizes = lengths[rows]
    if batching.budget is None:
        most = batching.size * int(sizes.max())
        budget = TokenBudget(most, pass_tokens=most, max_sequences=batching.size)  # as few passes as the size allows
        pass_tokens = 0
    else:
        budget = batching.budget
        pass_tokens = budget.pass_tokens
    flat = split_responses(np.array(rows), np.ones_like(sizes), sizes, world_size, budget, sizes)
    flat_time = _duration(flat, partial(_flat_tokens, lengths)) + pass_tokens * len(flat[0])
    padded_time = _duration(padded, partial(_padded_tokens, lengths)) + pass_tokens * len(padded[0])
    return Plan(flat, flat=True) if flat_time < (1 - MIN_FLAT_SAVING) * padded_time else Plan(padded)


def plan_padded(lengths: np.ndarray, rows: Rows, batching: Batching, world_size: int) -> list[list[Rows]]:
    """[rank][micro-batch] -> sequences of similar length. lengths: tokens of every sequence, indexed by `rows`."""
    if not rows:
        return [[[]] for _ in range(world_size)]
    if batching.budget is None:
        by_rank = split_batch(np.array(rows), lengths[rows], world_size, batching.size)
        return [[[row for (row,) in batch] for batch in batches] for batches in by_rank]
    return split_responses(np.array(rows), np.ones(len(rows), np.int64), lengths[rows], world_size, batching.budget)


def group_by_prompt(samples: Sequence[Sample], rows: Sequence[int]) -> list[Rows]:
    """The responses to each distinct prompt, in order of first appearance."""
    groups: dict[bytes, Rows] = {}
    for row in rows:
        groups.setdefault(samples[row].prompt_key, []).append(row)
    return list(groups.values())


def count_tokens(samples: Sequence[Sample], rows: Iterable[int], share_prompts: bool) -> int:
    """The fewest tokens that a pass over the responses `rows` computes: no padding, and a shared prompt once."""
    total = 0
    samples = [sequence for row in rows for sequence in samples[row].sequences]
    for group in group_by_prompt(samples, range(len(samples))):
        num_prompts = 1 if share_prompts else len(group)
        total += num_prompts * len(samples[group[0]].prompt_ids) + sum(len(samples[row].response_ids) for row in group)
    return total


def count_sequences(samples: Sequence[Sample], rows: Iterable[int]) -> int:
    """The token sequences of the responses `rows`."""
    return sum(1 + len(samples[row].restarts) for row in rows)


def _padded_tokens(lengths: np.ndarray, batch: Rows) -> int:
    return len(batch) * int(lengths[batch].max(initial=0))


def _flat_tokens(lengths: np.ndarray, batch: Rows) -> int:
    return int(lengths[batch].sum())


def _fill(pieces: Iterable[Rows], batching: Batching, cost: CountTokens) -> list[Rows]:
    """Join consecutive pieces for as long as they fit into one micro-batch."""

    def fits(batch: Rows) -> bool:
        if batching.budget is None:
            return len(batch) <= batching.size
        return cost(batch) <= batching.budget.tokens

    batches: list[Rows] = []
    for piece in pieces:
        if batches and fits(batches[-1] + piece):
            batches[-1] = batches[-1] + piece
        else:
            batches.append(piece)
    return batches


def _deal(batches: list[Rows], world_size: int, cost: CountTokens) -> list[list[Rows]]:
    """[rank][micro-batch]. The largest are halved until no rank is idle; those of similar size run at the same time."""
    batches = list(batches)
    while len(batches) % world_size:
        largest = max(batches, key=lambda batch: (len(batch) > 1, cost(batch)))
        batches.remove(largest)
        middle = len(largest) // 2
        batches += [largest[:middle], largest[middle:]]
    batches.sort(key=cost, reverse=True)
    return [batches[rank::world_size] for rank in range(world_size)]


def _duration(by_rank: list[list[Rows]], cost: CountTokens) -> int:
    """The time that a plan takes, in tokens: each round waits for its largest micro-batch."""
    return sum(max(map(cost, batches)) for batches in zip(*by_rank, strict=True))

"""The interface of an engine while it generates: submit requests, collect responses, and pause."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import NamedTuple, Protocol

from rlhf_cli.data.sample import Response
from rlhf_cli.rollout.request import Request, Sampled


class Demand(NamedTuple):
    """What one rank is about to ask of an engine.

    Attributes:
        requests: The first request of everything that will be generated. Later turns stay within their limits,
            which include the room for an agent's own prompts.
        max_episodes: With tools, how many episodes are in progress at most; otherwise 0. In an episode, a response may
            be followed by a request with the same key, whose prompt continues it.
        version: Of the policy's weights. If it is given, responses carry it and a log-probability for each token.
    """

    requests: list[Request]
    max_episodes: int = 0
    version: int | None = None


@dataclass
class Counts:
    """The work of an engine on one rank. vLLM reports no steps, slots or passes.

    Attributes:
        slots: Summed over the decode steps; `used_slots` of them held a response.
        sampled: Tokens. With drafts, each of the `sampling_slots`, whose response had not yet ended, may give several.
        prefilled: Tokens; the model had read `prefilled_again` of them before, in the same response or episode.
    """

    decode_steps: int = 0
    slots: int = 0
    used_slots: int = 0
    sampled: int = 0
    sampling_slots: int = 0
    prefill_passes: int = 0
    prefilled: int = 0
    prefilled_again: int = 0
    weight_loads: int = 0

    def add_prefill(self, request: Request, length: int, num_cached: int) -> None:
        """Count a request with `length` tokens to read, of which the first `num_cached` were in the KV cache."""
        num_read = length if len(request.begun.token_ids) else min(length, request.num_read)
        self.prefilled += max(0, length - num_cached)
        self.prefilled_again += max(0, num_read - num_cached)

    def __add__(self, other: Counts) -> Counts:
        return Counts(*(getattr(self, field.name) + getattr(other, field.name) for field in fields(self)))


def of_all_ranks(counts: Sequence[Counts]) -> Counts:
    """The steps and passes of the slowest rank, and the others' sums. A rank that has stopped has unused slots."""
    steps = max(rank.decode_steps for rank in counts)
    return replace(
        sum(counts, Counts()),
        decode_steps=steps,
        slots=sum(steps * rank.slots // max(1, rank.decode_steps) for rank in counts),
        prefill_passes=max(rank.prefill_passes for rank in counts),
        weight_loads=max(rank.weight_loads for rank in counts),
    )


class Generation(Protocol):
    """One rank's requests in an engine, by keys that the caller chooses. No method waits for another rank's requests.

    Attributes:
        is_repeatable: The same calls give the same results, however long anything takes.
        num_rounds: Calls of `collect` that generated tokens.
        context_length: Of the policy.
    """

    is_repeatable: bool
    num_rounds: int
    context_length: int
    counts: Counts

    @property
    def is_busy(self) -> bool:
        """Whether a request is waiting or running."""

    @property
    def is_idle(self) -> bool:
        """Whether it has nothing to do, or is between two batches that nothing can join once they have started."""

    def submit(self, requests: Mapping[int, Request]) -> None:
        """Queue requests. Those with the lowest priority value get the free slots first."""

    def collect(self) -> list[tuple[int, Response]]:
        """Generate for a moment, and return the responses that have ended; see `sampler.generate` for where they end.

        Raises:
            RunFailed: The engine died, hangs or ran out of memory.
        """

    def forget(self, key: int) -> None:
        """No further turn follows the response with this key."""

    def pause(self) -> dict[int, Response | Sampled]:
        """End the generation. Returns the tokens of every request that `collect` has not returned."""

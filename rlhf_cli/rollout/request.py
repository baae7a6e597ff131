"""The input of every generation engine. Its output is a `Response` (data/sample.py).

Shapes: P tokens of a prompt, T of a response.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from rlhf_cli.data.images import Images
from rlhf_cli.errors import DataError


class Sampled(NamedTuple):
    """The tokens of a response so far, (T,) each, with their log-probabilities and policy versions."""

    token_ids: np.ndarray
    logprobs: np.ndarray
    versions: np.ndarray

    def extended(
        self, token_ids: Sequence[int] | np.ndarray, logprobs: Sequence[float] | np.ndarray, version: int | None
    ) -> Sampled:
        return Sampled(
            np.concatenate([self.token_ids, np.asarray(token_ids, np.int32)]),
            np.concatenate([self.logprobs, np.asarray(logprobs, np.float32)]),
            np.concatenate([self.versions, np.full(len(token_ids), version or 0, np.int32)]),
        )


NOTHING = Sampled(np.zeros(0, np.int32), np.zeros(0, np.float32), np.zeros(0, np.int32))


@dataclass(frozen=True)
class Request:
    """A response to generate.

    Attributes:
        prompt: (P,) int32, P >= 1.
        sample: A 64-bit number that the noise is hashed with, its own for each response.
        begun: The start of the response, from before a pause. It counts toward `max_new_tokens`.
        priority: Lower values start first.
        num_read: Leading tokens of the prompt that the model has read for an earlier turn.
        images: Those whose tokens are in the prompt, in order.
    """

    prompt: np.ndarray
    sample: int
    max_new_tokens: int
    begun: Sampled = NOTHING
    priority: int = 0
    num_read: int = 0
    images: Images = ()

    @property
    def prompt_key(self) -> tuple[bytes, Images]:
        """Equal for requests whose prompts are the same input to a model."""
        return self.prompt.tobytes(), self.images

    @property
    def context(self) -> np.ndarray:
        """The tokens before the next one."""
        return np.concatenate([self.prompt, self.begun.token_ids]) if len(self.begun.token_ids) else self.prompt


def fit_request(request: Request, context_length: int) -> Request:
    """Shorten the response to what the context length allows. A prompt that leaves no room loses its beginning.

    Raises:
        DataError: Such a prompt has images.
    """
    prompt = request.prompt[-(context_length - 1) :]
    assert len(prompt)
    if request.images and len(prompt) < len(request.prompt):
        raise DataError(
            f"a prompt with images has {len(request.prompt)} tokens, which leaves no room in the context length of"
            f" {context_length}; use smaller images (model.processor_kwargs), or set data.max_prompt_length=auto"
        )
    return replace(request, prompt=prompt, max_new_tokens=min(request.max_new_tokens, context_length - len(prompt)))


def starting_order(requests: Mapping[int, Request]) -> list[int]:
    """The keys by priority, and then the longest requests first, so that few are left over at the end.

    Equal prompts stay next to each other.
    """
    groups: dict[tuple[int, object], list[int]] = {}
    for key, request in requests.items():
        groups.setdefault((request.priority, request.prompt_key), []).append(key)
    for keys in groups.values():
        keys.sort(key=lambda key: -requests[key].max_new_tokens)

    def urgency(keys: list[int]) -> tuple[int, int, int]:
        longest = requests[keys[0]]
        return longest.priority, -longest.max_new_tokens, -len(longest.prompt)

    return [key for keys in sorted(groups.values(), key=urgency) for key in keys]

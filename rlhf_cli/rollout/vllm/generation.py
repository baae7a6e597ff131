"""A rank's requests in vLLM: the `Generation` whose other side is `Server.generate` in server.py."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any

import numpy as np

from rlhf_cli.data.sample import Response
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout.generation import Counts
from rlhf_cli.rollout.request import Request, Sampled, fit_request, starting_order
from rlhf_cli.rollout.stops import Stops, finished_response, state_after
from rlhf_cli.rollout.vllm.images import encoded_pixels
from rlhf_cli.rollout.vllm.process import VllmProcess

POLL_SECONDS = 0.05  # that `collect` waits for a response


class VllmGeneration:
    """vLLM's prefix cache keeps the earlier turns of an episode, for as long as it has room.

    Args:
        window: In a run with images, further prompts wait here while vLLM has this many requests of the rank, since
            vLLM keeps the pixel tensors of all its requests in CPU memory. None sends all at once.
    """

    is_repeatable = False

    def __init__(
        self, process: VllmProcess, stops: Stops, context_length: int, version: int | None, window: int | None = None
    ):
        self.process = process
        self.stops = stops
        self.context_length = context_length
        self.version = version
        self.requests: dict[int, Request] = {}
        self.window = window
        self.waiting: dict[int, Request] = {}  # those of `requests` that have not been sent
        self._groups: deque[list[int]] = deque()  # their keys by prompt, in starting order
        self.num_rounds = 0
        self.counts = Counts()
        self.total_weight_loads = 0  # since vLLM started; known after `pause`

    @property
    def is_busy(self) -> bool:
        return bool(self.requests)

    @property
    def is_idle(self) -> bool:
        return not self.requests

    def submit(self, requests: Mapping[int, Request]) -> None:
        fitted = {key: fit_request(request, self.context_length) for key, request in requests.items()}
        self.requests |= fitted
        if self.window is None:
            assert not any(request.images for request in fitted.values()), "vLLM was started without images"
            self._send(starting_order(fitted))
            return
        self.waiting |= fitted
        groups = groupby(starting_order(self.waiting), lambda key: self.waiting[key].prompt_key)
        self._groups = deque(list(keys) for _, keys in groups)
        self._fill_window()

    def collect(self) -> list[tuple[int, Response]]:
        responses = []
        seconds = POLL_SECONDS
        while self.requests and (message := self.process.receive(seconds)):
            seconds = 0.0
            if "key" in message:
                found = self._take(message)
                assert isinstance(found, Response)
                responses.append((message["key"], found))
        self._fill_window()
        self.num_rounds += bool(responses)
        return responses

    def forget(self, key: int) -> None:
        """vLLM evicts what is not used."""

    def pause(self) -> dict[int, Response | Sampled]:
        self.process.send("pause")
        paused: dict[int, Response | Sampled] = {key: self.requests.pop(key).begun for key in self.waiting}
        self.waiting.clear()
        self._groups.clear()
        while not (message := self.process.receive()).get("done"):
            if "key" in message:
                paused[message["key"]] = self._take(message)
        assert not self.requests
        self.total_weight_loads = message["weight_loads"]
        return paused

    def _fill_window(self) -> None:
        """Send whole groups, so that the pixels of a prompt are read and sent once."""
        while self.window and self._groups and len(self.requests) - len(self.waiting) < self.window:
            keys = self._groups[0]
            images = self.waiting[keys[0]].images
            self._send(keys, images=[image.digest for image in images], pixels=encoded_pixels(images))
            for key in self._groups.popleft():
                del self.waiting[key]

    def _send(self, keys: Sequence[int], **of_images: Any) -> None:
        sent = []
        for key in keys:
            request = self.requests[key]
            tokens_left = request.max_new_tokens - len(request.begun.token_ids)
            sent.append((key, request.context.tolist(), tokens_left, request.priority))
        self.process.send("submit", requests=sent, **of_images)

    def _take(self, message: dict[str, Any]) -> Response | Sampled:
        """Cut the tokens where the built-in engine would have stopped.

        vLLM looks for stop strings in decoded text, and misses one that began before a pause.
        """
        request = self.requests.pop(message["key"])
        if message["token_ids"]:
            self.counts.add_prefill(request, len(request.context) - 1, message["num_cached"])
        sampled = request.begun.extended(message["token_ids"], message["logprobs"], self.version)
        state, length = state_after(self.stops, sampled.token_ids)
        if not (message["is_finished"] or state >= self.stops.num_open):
            return sampled
        return finished_response(self.stops, Sampled(*(values[:length] for values in sampled)), state, True)


def sampling_parameters(sampling: RolloutConfig, stops: Stops, tokenizer: Any) -> dict[str, Any]:
    """Arguments of vllm.SamplingParams.

    With any stop string vLLM decodes every token, which is slow. So one that is a special token is sent as its ID.
    """
    added = tokenizer.get_added_vocab()
    strings = [string.decode() for string in stops.strings]
    ending = set(np.flatnonzero(stops.table[0] >= stops.num_open).tolist())
    as_ids = {string: added[string] for string in strings if added.get(string) in ending}
    end_tokens = np.flatnonzero(stops.table[0] > stops.num_open).tolist()
    return {
        "temperature": sampling.temperature,
        "top_k": sampling.top_k,
        "top_p": sampling.top_p,
        "min_tokens": sampling.min_new_tokens,
        "stop_token_ids": sorted({*end_tokens, *as_ids.values()}),
        "ignore_eos": True,
        "stop": [string for string in strings if string not in as_ids],
        "skip_special_tokens": False,
        "spaces_between_special_tokens": False,
    }

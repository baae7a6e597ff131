"""A finished response with its problem, as it goes through scoring, the update and storage.

Shapes: P tokens of the prompt; S tokens after it, of which the policy sampled T.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

import numpy as np

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.rows import (
    PROMPT_ROW,
    TOOLS,
    Message,
    RowColumns,
    exact_prompt_columns,
    original_row,
    plain_prompt,
    transcript,
)
from rlhf_cli.data.shown_images import shown_prompt

TextEnding = Literal["eos", "stop", "length"]
# turns: the episode reached environment.max_turns. crash: its environment died or hung, and lost its state.
Ending = Literal[TextEnding, "turns", "crash"]
# The names under which calls are counted that reach no tool.
MALFORMED = "_malformed"
UNKNOWN = "_unknown"


class Response(NamedTuple):
    """token_ids: (T,) int32, T >= 1, the end token or the tokens of the stop string included.

    text: without the end, except for `stops.kept_part`; num_text_tokens: so many leading token_ids are exactly it, None
    when it ends inside a token; ending: eos, stop (string) or length. logprobs, versions (T,): the log-probability and
    policy version of each token, where the engine reports them.
    """

    token_ids: np.ndarray
    text: str
    num_text_tokens: int | None
    ending: TextEnding
    logprobs: np.ndarray | None = None
    versions: np.ndarray | None = None


class ToolUse(NamedTuple):
    """The outcome of one tool call."""

    name: str
    failed: bool
    timed_out: bool


class AgentRecord(NamedTuple):
    """What an agent has asked of the policy.

    Attributes:
        tools: The definitions in its last request.
        num_mismatches: Turns whose context differs from what the template renders from the agent's messages.
        num_rejected: Requests that got an error, other than for `limit`.
        limit: The limit that the episode has run into, also if the agent then crashed.
        num_failed_starts: Runs of the agent that ended before a request.
        failure: The error message if all of them did.
    """

    tools: list[Any]
    num_turns: int
    num_mismatches: int
    num_rejected: int
    limit: Ending | None
    num_failed_starts: int = 0
    failure: str | None = None


class Episode(NamedTuple):
    """The conversation of a sample that was generated with tools.

    Attributes:
        prompt: The prompt's messages, with the environment's first observation.
        messages: What follows the prompt: the policy's messages and the tool results. The last is the policy's.
        reward: The result of the environment's `get_reward`, if it has one; see `RunningEpisode.finish` for a crash.
        attributes: The environment's attributes at the end; None without an environment.
        has_crashed: The sample's ending is "crash".
        agent: None unless `environment.agent` made the episode. The last message is then its answer, if it gave one.
    """

    prompt: tuple[Message, ...]
    messages: tuple[Message, ...]
    tool_uses: tuple[ToolUse, ...] = ()
    reward: float | None = None
    attributes: dict[str, Any] | None = None
    has_crashed: bool = False
    agent: AgentRecord | None = None


@dataclass(frozen=True, eq=False, kw_only=True)
class Sample:
    """One response to one problem.

    Losses, KL, values and length statistics are per sampled token, so they never include a tool result.

    Attributes:
        prompt: The problem as the dataset has it. `prompt.row_number` identifies it.
        group: The same for the samples of a batch that are compared with each other. A training batch that takes a
            problem twice has two groups for it.
        prompt_ids: (P,) the tokens before the response, with the environment's first observation.
        response_ids: (S,) all tokens after the prompt, with tool results and the end token or stop string.
        loss_mask: (S,) bool, True for the sampled tokens.
        restarts: The places in `response_ids` where a new sequence begins, with a prompt of its own, because an agent
            rewrote its history. A model must read each of `sequences` alone.
        text: The sampled text of all turns, without the end.
        num_text_tokens: How many of the sampled tokens precede the end; None if the text ends inside a token.
        logprobs: (T,) as the engine reported them; None if it did not.
        versions: (T,) with `logprobs`: the iterations that the policy had been trained for when it sampled each token.
    """

    prompt: Prompt
    group: int
    prompt_ids: np.ndarray
    response_ids: np.ndarray
    loss_mask: np.ndarray
    restarts: tuple[int, ...] = ()
    text: str
    num_text_tokens: int | None
    ending: Ending
    logprobs: np.ndarray | None = None
    versions: np.ndarray | None = None
    episode: Episode | None = None

    @classmethod
    def from_response(cls, prompt: Prompt, response: Response) -> Sample:
        """A sample of one turn, in the group of its problem."""
        return cls(
            prompt=prompt,
            group=prompt.row_number,
            prompt_ids=prompt.token_ids,
            response_ids=response.token_ids,
            loss_mask=np.ones(len(response.token_ids), np.bool_),
            text=response.text,
            num_text_tokens=response.num_text_tokens,
            ending=response.ending,
            logprobs=response.logprobs,
            versions=response.versions,
        )

    @classmethod
    def from_tokens(cls, prompt_ids: np.ndarray, response_ids: np.ndarray) -> Sample:
        """A sample without text or row, to probe a model."""
        return cls.from_response(Prompt(prompt_ids, None, "", {}, ""), Response(response_ids, "", None, "length"))

    @property
    def sequences(self) -> list[Sample]:
        """The tokens and the ending of each sequence. Their sampled tokens, one after the other, are this sample's."""
        if not self.restarts:
            return [self]
        assert self.num_text_tokens is not None
        parts = zip(np.split(self.response_ids, self.restarts), np.split(self.loss_mask, self.restarts), strict=True)
        sequences: list[Sample] = []
        for token_ids, mask in parts:
            start = int(mask.argmax())
            prompt_ids = token_ids[:start] if sequences else self.prompt_ids
            whole = Sample.from_response(self.prompt, Response(token_ids[start:], "", int(mask.sum()) - 1, "eos"))
            sequences.append(replace(whole, prompt_ids=prompt_ids, loss_mask=mask[start:]))
        num_text_tokens = self.num_text_tokens - sum(sequence.num_sampled for sequence in sequences[:-1])
        return [*sequences[:-1], replace(sequences[-1], ending=self.ending, num_text_tokens=num_text_tokens)]

    @property
    def columns(self) -> Mapping[str, Any]:
        """The further columns of its row, with the tools that an agent has offered."""
        columns = self.prompt.columns
        if self.episode is None or self.episode.agent is None:
            return columns
        return RowColumns({**columns, TOOLS: self.episode.agent.tools}, original_row(columns))

    @property
    def prompt_key(self) -> bytes:
        """Equal for samples whose prompts are the same input to a model, which then needs to compute it only once."""
        digests = "".join(image.digest for image in self.prompt.images)
        return self.prompt_ids.astype(np.int32).tobytes() + digests.encode()

    @property
    def sampled_ids(self) -> np.ndarray:
        """(T,) the tokens that the policy sampled."""
        return self.response_ids[self.loss_mask]

    @property
    def num_sampled(self) -> int:
        return int(np.count_nonzero(self.loss_mask))

    @property
    def text_ids(self) -> np.ndarray:
        """The sampled tokens without the end, if that is a whole number of tokens."""
        return self.sampled_ids[: self.num_text_tokens]

    @property
    def is_finished(self) -> bool:
        """Whether the policy ended the response itself."""
        return self.ending in ("eos", "stop")

    @property
    def shown(self) -> str:
        """The text for display, with tool results."""
        return self.text if self.episode is None else transcript(self.episode.messages)

    @property
    def shown_prompt(self) -> str:
        """The prompt for display, with the environment's first observation and the names of its images."""
        if self.episode is not None:
            return shown_prompt(self.episode.prompt)
        return shown_prompt(self.prompt.messages or ()) if self.prompt.images else self.prompt.text

    @property
    def value(self) -> str | list[dict[str, Any]]:
        """The value of a file's column `response`: the text, or the messages of an episode."""
        return self.text if self.episode is None else [message.as_dict() for message in self.episode.messages]

    @property
    def prompt_columns(self) -> dict[str, Any]:
        """The prompt in a row of samples/, with the environment's first observation."""
        episode = self.episode
        text = self.prompt.text if episode is None else plain_prompt(episode.prompt)
        messages = self.prompt.messages if episode is None else episode.prompt
        return {
            "prompt": text,
            PROMPT_ROW: self.prompt.row_number,
            **exact_prompt_columns(messages, self.columns),
        }

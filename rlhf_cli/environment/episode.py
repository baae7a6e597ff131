"""One episode in progress: a growing token sequence, the conversation that it stands for, and its tool process."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cached_property
from hashlib import blake2b
from typing import Any

import numpy as np

from rlhf_cli.data.parse.cells import CELLS
from rlhf_cli.data.parse.messages import template_inputs
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.render.renderer import Renderer, renderer_for
from rlhf_cli.data.render.templates import Template
from rlhf_cli.data.render.tokenize import encode_prompt, make_encoder
from rlhf_cli.data.rows import Message, original_row
from rlhf_cli.data.sample import MALFORMED, UNKNOWN, Ending, Episode, Response, Sample, ToolUse
from rlhf_cli.environment.calls import CallFormat, find_format, parse_turn, raw_message
from rlhf_cli.environment.definitions import UNNAMED
from rlhf_cli.environment.results import ResultEncoder
from rlhf_cli.environment.sessions import Session, ToolServer
from rlhf_cli.environment.toolbox import SELECTOR, Toolbox
from rlhf_cli.errors import RunFailed
from rlhf_cli.rollout.jobs import Progress
from rlhf_cli.rollout.request import NOTHING, Request
from rlhf_cli.rollout.stops import CLOSING_TAG, token_pieces


class ToolProtocol:
    """How one policy calls tools and reads their results."""

    def __init__(self, tokenizer: Any, template: Template):
        self.tokenizer = tokenizer
        self.template = template
        self.encoder = make_encoder(tokenizer)
        self._results: dict[Renderer, ResultEncoder] = {}

    @cached_property
    def format(self) -> CallFormat:
        return find_format(renderer_for(self.template, self.tokenizer.special_tokens_map), self.tokenizer)

    def check_calls(self) -> None:
        """Raise ModelError if the template has no tool calls, or renders them in an unsupported format."""
        _ = self.format

    def results_for(self, prompt: Prompt) -> ResultEncoder:
        """The encoder for a row, whose template arguments may change the generation prompt."""
        _, arguments = template_inputs(prompt.columns, prompt.source)
        renderer = renderer_for(self.template, self.tokenizer.special_tokens_map, arguments)
        if renderer not in self._results:
            self._results[renderer] = ResultEncoder(self.encoder, renderer)
        return self._results[renderer]

    def end_mark(self, turn: Response) -> str:
        """The sampled text after `turn.text`: the end token or the cut stop string, and the rest of its last token."""
        decode = self.tokenizer.decode
        if turn.num_text_tokens is not None:
            return str(decode(turn.token_ids[turn.num_text_tokens :].tolist(), clean_up_tokenization_spaces=False))
        whole = str(decode(turn.token_ids.tolist(), clean_up_tokenization_spaces=False))
        return whole.lstrip().removeprefix(turn.text.lstrip())

    def closing_tag(self, turn: Response) -> str:
        """Return the tag at the end of a turn's text if a user's stop string ended the turn there, and otherwise ""."""
        tag = re.search(rf"{CLOSING_TAG}\Z", turn.text)
        if tag is None or turn.ending != "stop" or self.end_mark(turn).startswith(self.template.stop):
            return ""
        return tag[0]

    def num_end_tokens(self, turn: Response) -> int:
        """Count the tokens after a turn's text. A token in which its closing tag ends belongs to the text."""
        if turn.num_text_tokens is not None:
            return len(turn.token_ids) - turn.num_text_tokens
        if not self.closing_tag(turn):
            return 1
        pieces = token_pieces(self.tokenizer, len(self.tokenizer))
        lengths = [len(pieces[token]) if token < len(pieces) else 0 for token in turn.token_ids[::-1].tolist()]
        return int((np.cumsum(lengths) <= len(self.end_mark(turn).encode())).sum())

    def sample(
        self, prompt: Prompt, sequences: list[list[np.ndarray]], turns: list[Response], ending: Ending, episode: Episode
    ) -> Sample:
        """Join a finished episode into a sample, in the group of its problem.

        Args:
            sequences: Of each, the tokens of its prompt, and then of its turns and what is between them, alternating.
        """
        (prompt_ids, _), *rest = ((part, number % 2 == 1) for parts in sequences for number, part in enumerate(parts))
        ends = np.cumsum([sum(map(len, parts)) for parts in sequences]) - len(prompt_ids)
        logprobs = [turn.logprobs for turn in turns if turn.logprobs is not None]
        versions = [turn.versions for turn in turns if turn.versions is not None]
        return Sample(
            prompt=prompt,
            group=prompt.row_number,
            prompt_ids=prompt_ids,
            response_ids=np.concatenate([part for part, _ in rest]),
            loss_mask=np.concatenate([np.full(len(part), is_sampled) for part, is_sampled in rest]),
            restarts=tuple(ends[:-1].tolist()),
            text="\n".join(turn.text for turn in turns),
            num_text_tokens=sum(len(turn.token_ids) for turn in turns) - self.num_end_tokens(turns[-1]),
            ending=ending,
            logprobs=np.concatenate(logprobs) if logprobs else None,
            versions=np.concatenate(versions) if versions else None,
            episode=episode,
        )


class RunningEpisode:
    """An episode alternates between steps that wait for its tool process and steps that use the tokenizer.

    `reset`, `call_tools` and `finish` wait, and run in a thread. The other methods run in the main thread.
    """

    # These concern only an `AgentEpisode`.
    is_rejecting = False
    must_restart = False

    def __init__(
        self, prompt: Prompt, request: Request, toolbox: Toolbox, protocol: ToolProtocol, server: ToolServer, seed: int
    ):
        assert prompt.messages is not None, "raw text is rejected when the tools are added to the prompts"
        self.prompt = prompt
        self.first_request = request
        self.config = toolbox.config
        self.environment = toolbox.environment_of(prompt.columns, prompt.source)
        self.protocol = protocol
        self.results = protocol.results_for(prompt)
        self.session = Session(server, number_hash(seed, request.sample))
        self.task_seed = number_hash(seed, prompt.row_number, prompt.draw)
        self.prompt_messages = prompt.messages
        self.prompt_ids = request.prompt
        self.turns: list[Response] = []
        self.begun = NOTHING  # of the next turn
        self.contexts: list[int] = []  # the `context_hash` of each turn
        self.result_ids: list[np.ndarray] = []  # after each turn but the last
        self.messages: list[Message] = []
        self.uses: list[ToolUse] = []
        self.ending: Ending | None = None
        self.reward: float | None = None
        self.attributes: dict[str, Any] | None = None
        self._observation = ""
        self._end = ""
        self._error: str | None = None
        self._outputs: list[tuple[str, str]] = []
        self._is_lost = False

    # --- in a thread

    def reset(self) -> None:
        """Create the environment. Raises RunFailed."""
        if self.environment.class_name is None:
            return
        reply = self._required("reset", self._request_reset())
        self._observation = reply["text"]
        self.attributes = reply["attributes"]

    def _request_reset(self) -> dict[str, Any]:
        row = row_of(self.prompt)
        if self.environment.name != UNNAMED:
            row.pop(SELECTOR)
        seeds = {"task_seed": self.task_seed, "seed": self.session.seed}
        return self.session.request("reset", name=self.environment.name, row=row, **seeds)

    def call_tools(self) -> None:
        """Run the calls of the last turn in order. A failure becomes a result in the form that TRL gives it."""
        self._outputs = []
        if self._error is not None:
            self._record(MALFORMED, "invalid", {"error": self._error})
        for call in self.messages[-1].tool_calls:
            name = call["function"]["name"]
            if name not in self.environment.tool_names:
                known = ", ".join(self.environment.tool_names)
                self._record(UNKNOWN, "invalid", {"error": f"Tool {name[:100]} not found. Available tools: {known}."})
            elif not self._is_lost:
                reply = self.session.request("call", name=name, arguments=call["function"]["arguments"])
                self._is_lost = bool(reply.get("lost")) and self.environment.class_name is not None
                self._record(name, name, reply)

    def finish(self) -> None:
        """Get the environment's reward and end its process. Raises RunFailed."""
        try:
            if self.environment.class_name is None:
                return
            reply = None if self._is_lost else self.session.request("finish")
            if reply is None or reply.get("lost") or reply.get("timed_out"):
                self._finish_crashed(reply)
            else:
                self.reward = self._required("get_reward", reply)["reward"]
                self.attributes = reply["attributes"]
        finally:
            self.session.close()

    def _finish_crashed(self, failure: dict[str, Any] | None) -> None:
        """Score the episode like one that did nothing, and with at most 0: the scale of rewards is not known.

        Args:
            failure: Of `get_reward`. It is the policy's doing only if `get_reward` responds in a new environment.
        """
        self.session.close()
        self._required("reset", self._request_reset())
        idle = self.session.request("finish")
        if failure is not None and (idle.get("lost") or idle.get("timed_out")):
            self._required("get_reward", failure)
        self.ending = "crash"
        self.reward = None if idle.get("reward") is None else min(0.0, idle["reward"])

    def _record(self, counted_as: str, shown_as: str, reply: Mapping[str, Any]) -> None:
        failed = "error" in reply
        self.uses.append(ToolUse(counted_as, failed, bool(reply.get("timed_out"))))
        self._outputs.append((shown_as, str({"error": reply["error"]}) if failed else reply["text"]))

    def _required(self, method: str, reply: dict[str, Any]) -> dict[str, Any]:
        """The reply of a method whose failure is not the policy's doing."""
        if "error" not in reply:
            return reply
        advice = "raise environment.timeout" if reply.get("timed_out") else "correct the environment or the row"
        raise RunFailed(
            f"environment: {self.environment.class_name}.{method} failed for {self.prompt.source}:"
            f" {reply.get('details', reply['error'])}; {advice}{reply.get('stack', '')}"
        )

    # --- in the main thread

    def add_observation(self) -> None:
        """Append what `reset` returned to the prompt's last message. Raises RunFailed if it leaves no token."""
        if not self._observation:
            return
        *earlier, last = self.prompt_messages
        self.prompt_messages = (*earlier, last._replace(content=last.content + self.results.as_text(self._observation)))
        protocol = self.protocol
        self.prompt_ids = encode_prompt(protocol.encoder, protocol.template, self.prompt_messages, self.prompt.columns)
        if self.tokens_left < 1:
            added = len(self.prompt_ids) - len(self.first_request.prompt)
            raise RunFailed(
                f"environment: reset returned {added} tokens for {self.prompt.source}, which count toward the limit of"
                f" {self.first_request.max_new_tokens}; raise generation.max_new_tokens"
            )

    @property
    def tokens_left(self) -> int:
        """Everything after the row's own prompt counts, so an episode is never longer than a single turn could be."""
        used = len(self.prompt_ids) + sum(map(len, self._parts())) - len(self.first_request.prompt)
        return self.first_request.max_new_tokens - used

    def next_request(self) -> Request:
        sample = self.first_request.sample
        if self.turns:
            sample = number_hash(sample, len(self.turns))
        context = self._context()
        num_read = len(context) - len(self.result_ids[-1]) - 1 if self.turns else 0
        return Request(context, sample, self.tokens_left, self.begun, num_read=num_read)

    @property
    def context_hash(self) -> int:
        """Of the tokens before the next turn."""
        return number_hash(*self._context().tolist())

    def progress(self) -> Progress:
        begun_context = [self.context_hash] if len(self.begun.token_ids) else []
        return Progress(self.begun, tuple(self.turns), (*self.contexts, *begun_context))

    def add_turn(self, turn: Response) -> None:
        """Take a generated turn. Sets `ending` unless there are tools to call."""
        follows_result = bool(self.turns)
        self.contexts.append(self.context_hash)
        self.turns.append(turn)
        self.begun = NOTHING
        renderer = self.results.renderer
        if turn.ending == "length":
            self.messages.append(raw_message(renderer, turn.text, follows_result))
            self.ending = "length"
            return
        end = self.protocol.end_mark(turn)
        self._end = self.protocol.closing_tag(turn) + end
        parsed = parse_turn(self.protocol.format, renderer, turn.text, end, self.environment.tools, follows_result)
        calls = [{"id": call_id(len(self.uses) + i)} | call for i, call in enumerate(parsed.message.tool_calls)]
        self.messages.append(parsed.message._replace(tool_calls=tuple(calls)))
        self._error = parsed.error
        if not calls and parsed.error is None:
            self.ending = turn.ending
        elif len(self.turns) == self.config.max_turns:
            self.ending = "turns"

    def add_results(self) -> None:
        """Append the results of `call_tools`. Sets `ending` if they do not fit, or the environment is gone."""
        first = len(self.uses) - len(self._outputs)
        results = [
            Message("tool", self.results.as_text(text), extra={"name": name, "tool_call_id": call_id(first + i)})
            for i, (name, text) in enumerate(self._outputs)
        ]
        ids = self.results.encode(results, self._end, self.environment.tools)
        if self._is_lost:
            self.ending = "crash"
        elif len(ids) >= self.tokens_left:
            self.ending = "length"
        else:
            self.messages += results
            self.result_ids.append(ids)

    def sample(self) -> Sample:
        """The finished episode, in the group of its problem."""
        assert self.ending is not None
        has_crashed = self.ending == "crash"
        episode = Episode(
            self.prompt_messages, tuple(self.messages), tuple(self.uses), self.reward, self.attributes, has_crashed
        )
        return self.protocol.sample(self.prompt, [[self.prompt_ids, *self._parts()]], self.turns, self.ending, episode)

    def _context(self) -> np.ndarray:
        return np.concatenate([self.prompt_ids, *self._parts()]) if self.turns else self.prompt_ids

    def _parts(self) -> list[np.ndarray]:
        """Sampled turns and tool results, alternating."""
        parts = []
        for number, turn in enumerate(self.turns):
            parts += [turn.token_ids, *self.result_ids[number : number + 1]]
        return parts


def row_of(prompt: Prompt) -> dict[str, Any]:
    """The row as the user's code gets it."""
    row = {**prompt.columns, **original_row(prompt.columns)}
    row.pop(CELLS, None)
    row.setdefault("prompt", [message.as_dict() for message in prompt.messages or ()])
    if "tools" not in original_row(prompt.columns):
        row.pop("tools", None)
    return row


def call_id(number: int) -> str:
    return f"call{number:05d}"  # Mistral's templates require nine letters and digits


def number_hash(*numbers: int) -> int:
    return int.from_bytes(blake2b(repr(numbers).encode(), digest_size=8).digest(), "little") >> 1

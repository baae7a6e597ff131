"""An episode whose turns an agent asks for. It has the steps of `RunningEpisode`, so that one runner drives both."""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from os.path import commonprefix
from typing import Any

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.render.tokenize import encode_prompt
from rlhf_cli.data.rows import TOOLS, Message
from rlhf_cli.data.sample import MALFORMED, UNKNOWN, AgentRecord, Ending, Episode, Response, Sample, ToolUse
from rlhf_cli.environment.agent.history import TokenSequence, cut_at_stop, read_messages, split_reasoning
from rlhf_cli.environment.agent.parameters import Completion, Json, Query, Rejection
from rlhf_cli.environment.agent.terms import Terms
from rlhf_cli.environment.calls import parse_turn, raw_message
from rlhf_cli.environment.episode import ToolProtocol, call_id, number_hash, row_of
from rlhf_cli.environment.sessions import Session, ToolServer
from rlhf_cli.errors import DataError, ModelError, RunFailed
from rlhf_cli.options.schema import EnvironmentConfig
from rlhf_cli.rollout.jobs import Progress
from rlhf_cli.rollout.request import NOTHING, Request
from rlhf_cli.rollout.stops import token_pieces

MAX_ERRORS = 16  # that the rank sends to an agent, which otherwise could keep asking forever
NUM_ATTEMPTS = 3  # of an agent that fails before its first request
EXCERPT_CHARS = 60
# Starting an agent takes CPU time. If all episodes started at once, each would spend its timeout on the others.
STARTS_PER_CORE = 4


def _start_slots() -> threading.Semaphore:
    return threading.Semaphore(STARTS_PER_CORE * len(os.sched_getaffinity(0)))


@dataclass(frozen=True)
class AgentSetup:
    """What the episodes of one policy share.

    Attributes:
        is_trial: In a dry run, which raises an error for a rejected request or an episode without a turn.
    """

    config: EnvironmentConfig
    terms: Terms
    protocol: ToolProtocol
    seed: int
    is_trial: bool = False
    start_slots: threading.Semaphore = field(default_factory=_start_slots)


class LimitReached(DataError):
    """A query leaves no room for a turn."""

    def __init__(self, ending: Ending, message: str):
        super().__init__(message)
        self.ending = ending


class AgentEpisode:
    """`reset`, `call_tools` and `finish` wait for the agent, and run in a thread. The others run in the main thread.

    Attributes:
        sequences: Their turns, one after the other, are in the order of sampling. The last one gets the next turn.
        is_rejecting: The agent waits for an error, not for a turn.
        must_restart: The agent gave up waiting, and asked for something else when it was run again.
        is_empty: The agent has ended without a turn, because it sent no request, or only oversized or malformed ones.
        failure: Why it sent no request in any attempt.
        limit: The limit that the episode has run into.
    """

    def __init__(self, prompt: Prompt, request: Request, setup: AgentSetup, server: ToolServer, context_length: int):
        self.prompt = prompt
        self.first_request = request
        self.setup = setup
        self.config = setup.config
        self.protocol = setup.protocol
        self.results = setup.protocol.results_for(prompt)
        self.renderer = self.results.renderer
        self.session = Session(server, number_hash(setup.seed, request.sample))
        self.max_prompt_length = len(request.prompt) + self.config.extra_prompt_tokens
        self.max_length = min(
            context_length, setup.terms.context_length, self.max_prompt_length + request.max_new_tokens
        )
        self.sequences: list[TokenSequence] = []
        self.turns: list[Response] = []
        self.begun = NOTHING
        self.contexts: list[int] = []
        self.prompt_messages: tuple[Message, ...] = ()
        self.messages: list[Message] = []
        self.uses: list[ToolUse] = []
        self.rejections: list[Rejection] = []
        self.num_mismatches = 0
        self.ending: Ending | None = None
        self.limit: Ending | None = None
        self.is_rejecting = False
        self.must_restart = False
        self.is_empty = False
        self.num_failed_starts = 0
        self.failure: str | None = None
        self.event: Json = {}  # the last from the agent's process
        self._replies: list[tuple[Query, Json]] = []
        self._max_new_tokens = 0  # of the next turn
        self._is_capped = False  # the last request's own max_tokens is below the episode's limits

    # --- in a thread

    def reset(self) -> None:
        """Start the agent, and wait for its first query. Start it again if it ends without a request."""
        for _ in range(NUM_ATTEMPTS):
            with self.setup.start_slots:
                self.event = self.session.request(
                    "start",
                    row=row_of(self.prompt),
                    sampling=self.setup.terms.sampling,
                    task_seed=number_hash(self.setup.seed, self.prompt.row_number, self.prompt.draw),
                    seed=self.session.seed,
                )
            if "query" in self.event or self.event.get("rejections"):
                return
            self.num_failed_starts += 1
            self.session.close()

    def call_tools(self) -> None:
        """Send the last reply, and wait for the next query or the outcome."""
        self.event = self.session.request("reply", **self._replies[-1][1])
        if self.event.get("has_given_up"):
            self._run_again()

    def _run_again(self) -> None:
        """A client's timeout is not the policy's doing. In a new run, the agent gets the replies so far at once."""
        self._warn(
            "timeout",
            "a client stopped waiting for the policy, so the agent runs again with the turns so far; raise the client's"
            " timeout to avoid that",
        )
        self.session.close()
        self.reset()
        unsent = list(self._replies)
        while unsent:  # concurrent requests may arrive in another order
            queries = [query for query, _ in unsent]
            if self.event.get("query") not in queries:
                self.must_restart = True
                return
            _, reply = unsent.pop(queries.index(self.event["query"]))
            self.event = self.session.request("reply", **reply)

    def finish(self) -> None:
        self.session.close()

    # --- in the main thread

    def add_results(self) -> None:
        """Take the agent's next query, or its outcome. Raises RunFailed."""
        self.is_rejecting = False
        if self.must_restart:
            return
        for rejection in self.event.get("rejections", ()):
            self._note_rejection(rejection)
        if "query" not in self.event:
            self._end()
            return
        try:
            self._accept(self.event["query"])
        except (DataError, ModelError) as error:
            self._reject(error)

    add_observation = add_results

    def _accept(self, query: Query) -> None:
        """Continue a sequence, or start one. Raises DataError or ModelError, and then has changed nothing."""
        if len(self.turns) == self.config.max_turns:
            raise LimitReached("turns", f"the episode has reached environment.max_turns={self.config.max_turns}")
        messages = read_messages(query["messages"])
        tools = query["tools"]
        if tools:
            self.protocol.check_calls()
            if not self.renderer.renders_tools:
                raise ModelError(
                    f"the chat template ({self.protocol.template.name}) does not render tool definitions; set"
                    " data.template to one that does, such as chatml_tools"
                )
        for sequence in reversed(self.sequences):
            if new := sequence.new_messages(messages, tools, self.renderer):
                rendered = ""  # a mismatch, if the template cannot render the policy's own turns
                with suppress(DataError, ModelError):
                    rendered = self._rendered(messages, tools)
                self._continue(sequence, [self._as_text(message) for message in new])
                break
        else:
            rendered = self._rendered(messages, tools)
            self._start_sequence(messages, tools)
        sequence = self.sequences[-1]
        sequence.history = messages
        self._is_capped = (query["max_tokens"] or self._max_new_tokens) < self._max_new_tokens
        self._max_new_tokens = min(self._max_new_tokens, query["max_tokens"] or self._max_new_tokens)
        self._compare(sequence.text, rendered)
        for parameter in query["unenforced"]:
            self._warn(parameter, f"{parameter} is not enforced: the policy samples freely, and may not comply")

    def _rendered(self, messages: Sequence[Message], tools: list[Any]) -> str:
        for note in self.renderer.check(messages, tools):
            self._warn(note, note)
        return self.renderer.prompt(messages, tools)

    def _continue(self, sequence: TokenSequence, new: list[Message]) -> None:
        assert sequence.end is not None
        text = self.results.render(new, sequence.end, sequence.tools)
        ids = self.results.tokens(text)
        self._reserve(len(sequence.prompt_ids), sum(map(len, sequence.parts)) + len(ids))
        if sequence is self.sequences[-1]:
            sequence.between.append(ids)
            sequence.text += text
        else:  # GAE needs the turns in order, so its tokens become the prompt of another sequence
            prompt_ids = np.concatenate([*sequence.parts, ids])
            self.sequences.append(TokenSequence(prompt_ids, sequence.tools, (), sequence.text + text))
            sequence.end = None
        self.messages += new

    def _start_sequence(self, messages: Sequence[Message], tools: list[Any]) -> None:
        safe = tuple(map(self._as_text, messages))
        protocol = self.protocol
        ids = encode_prompt(protocol.encoder, protocol.template, safe, {**self.prompt.columns, TOOLS: tools})
        if not len(ids):
            raise DataError("the messages render as an empty prompt")
        if not self.turns and len(ids) > self.max_prompt_length:
            raise LimitReached(
                "length",
                f"the first prompt has {len(ids) - len(self.first_request.prompt)} tokens more than the row's, and"
                f" environment.extra_prompt_tokens is {self.config.extra_prompt_tokens}; raise it",
            )
        self._reserve(len(ids), len(ids))
        self.sequences.append(TokenSequence(ids, tools, (), self.renderer.prompt(safe, tools)))
        if self.turns:  # what the agent has added since its last turn, or else all that it asks
            last = max((number for number, message in enumerate(safe) if message.role == "assistant"), default=-1)
            self.messages += [message for message in safe[last + 1 :] if message.role in ("user", "tool")]
        else:
            self.prompt_messages = safe

    def _as_text(self, message: Message) -> Message:
        """Disarm control tokens in what may come from a tool. The instructions and the row may name them."""
        is_outside = message.role == "tool" or (message.role == "user" and bool(self.turns))
        if not is_outside or message in self.prompt_messages:
            return message
        return message._replace(content=self.results.as_text(message.content))

    def _reserve(self, prompt_length: int, length: int) -> None:
        """Set the limit of a turn after `length` tokens of a sequence. Raises LimitReached."""
        budget = self.first_request.max_new_tokens
        num_sampled = sum(len(turn.token_ids) for turn in self.turns)
        left = budget - max(num_sampled, length - prompt_length)
        if left < 1:
            raise LimitReached("length", f"the episode has reached generation.max_new_tokens={budget}")
        if length >= self.max_length:
            raise LimitReached(
                "length",
                f"the prompt has {length} tokens, and the maximum context length is {self.max_length}; if the model's"
                " is longer, raise environment.extra_prompt_tokens",
            )
        self._max_new_tokens = min(left, self.max_length - length)

    def _compare(self, trained: str, rendered: str) -> None:
        """Count a context that differs from the one that a server would render from the agent's messages."""
        if trained == rendered:
            return
        self.num_mismatches += 1
        start = len(commonprefix([trained, rendered]))  # noqa: RUF071 - these are not paths
        excerpt = slice(max(0, start - EXCERPT_CHARS // 4), start + EXCERPT_CHARS)
        self._warn(
            "mismatch",
            f"turn {len(self.turns) + 1} is sampled after {trained[excerpt]!r}, where the agent's history renders as"
            f" {rendered[excerpt]!r}. A server would give the policy the latter; see agent/context_mismatch_rate",
        )

    def _reject(self, error: DataError | ModelError) -> None:
        code = None
        if isinstance(error, LimitReached):
            self.limit = error.ending
            self._is_capped = False
            code = "context_length_exceeded" if error.ending == "length" else "max_turns_exceeded"
        if code is None or not self.turns:
            self._note_rejection(Rejection(message=str(error), is_setup=isinstance(error, ModelError)))
        self._replies.append((self.event["query"], {"error": {"message": str(error), "code": code}}))
        if len(self._replies) - len(self.turns) > MAX_ERRORS:
            self.event = {"error": f"it continued after {MAX_ERRORS} errors, the last of which was: {error}"}
            self._end()
        else:
            self.is_rejecting = True

    def _note_rejection(self, rejection: Rejection) -> None:
        self.rejections.append(rejection)
        self._warn("rejection", f"a request got the error: {rejection['message']}; see agent/rejected_requests")

    def next_request(self) -> Request:
        sample = self.first_request.sample
        if self.turns:
            sample = number_hash(sample, len(self.turns))
        sequence = self.sequences[-1]
        context = np.concatenate(sequence.parts)
        num_read = len(context) - len(sequence.between[-1]) - 1 if sequence.turns else 0
        return Request(context, sample, self._max_new_tokens, self.begun, num_read=num_read)

    @property
    def context_hash(self) -> int:
        """Of the tokens before the next turn, and its limit."""
        return number_hash(self._max_new_tokens, *np.concatenate(self.sequences[-1].parts).tolist())

    def progress(self) -> Progress:
        begun_context = [self.context_hash] if len(self.begun.token_ids) else []
        return Progress(self.begun, tuple(self.turns), (*self.contexts, *begun_context))

    def add_turn(self, turn: Response) -> None:
        """Take a generated turn, and make it the reply to the last query."""
        sequence = self.sequences[-1]
        num_prompt_tokens = sum(map(len, sequence.parts))
        self.contexts.append(self.context_hash)
        self.begun = NOTHING
        if self.is_empty:
            self.turns.append(turn)
            sequence.turns.append(turn)
            self.ending = "crash"
            return
        query: Query = self.event["query"]
        cut = None
        if query["stop"]:
            tokenizer = self.protocol.tokenizer
            cut = cut_at_stop(turn, query["stop"], self.protocol.template.stop, token_pieces(tokenizer, len(tokenizer)))
        turn = cut or turn
        self.limit = "length" if turn.ending == "length" else None
        end = "" if cut or self.limit else self.protocol.end_mark(turn)
        sequence.end = None if cut or self.limit else self.protocol.closing_tag(turn) + end
        message = self._parse(turn, end, sequence)
        self.turns.append(turn)
        self.messages.append(message)
        sequence.turns.append(turn)
        sequence.text += turn.text + end
        sequence.history += (message,)
        shown = self._shown(message)
        completion = Completion(
            id=str(len(self.turns)),
            content=shown.content,
            reasoning=shown.reasoning,
            tool_calls=[_encoded(call) for call in message.tool_calls],
            is_truncated=turn.ending == "length",
            num_prompt_tokens=num_prompt_tokens,
            num_tokens=len(turn.token_ids),
        )
        self._replies.append((query, dict(completion)))

    def _parse(self, turn: Response, end: str, sequence: TokenSequence) -> Message:
        """A malformed call stays text, as it does with a server."""
        follows_result = sequence.history[-1].role == "tool"
        if turn.ending == "length" or not sequence.tools:
            return raw_message(self.renderer, turn.text, follows_result)
        parsed = parse_turn(self.protocol.format, self.renderer, turn.text, end, sequence.tools, follows_result)
        if parsed.error is not None:
            self.uses.append(ToolUse(MALFORMED, failed=True, timed_out=False))
        names = {tool["function"]["name"] for tool in sequence.tools}
        calls = []
        for call in parsed.message.tool_calls:
            calls.append({"id": call_id(len(self.uses))} | call)
            name = call["function"]["name"]
            self.uses.append(ToolUse(name if name in names else UNKNOWN, failed=name not in names, timed_out=False))
        return parsed.message._replace(tool_calls=tuple(calls))

    def _shown(self, message: Message) -> Message:
        message = split_reasoning(message, self.renderer)
        return message._replace(content=message.content.removeprefix(self.renderer.frame.lead))

    def _end(self) -> None:
        """Set `ending` from the agent's outcome. Raises RunFailed for a failure that is not the policy's doing."""
        event = self.event
        needs_reward = self.setup.terms.needs_reward
        error = event.get("error")
        if event.get("timed_out"):
            error = f"it neither called the policy nor returned within environment.timeout={self.config.timeout:g} s"
        elif event.get("lost"):
            error = "its process exited"
        failed = f"environment.agent: {self.config.agent} failed for {self.prompt.source}"
        if not self.turns and not self.rejections:
            cause = event.get("fault") or error or "it returned"
            cause = f"it never called the policy in {NUM_ATTEMPTS} attempts ({cause})"
            self.failure = f"{failed}: {cause}"
            self._end_empty(cause)
            return
        if fault := event.get("fault") or self._fault():
            raise RunFailed(f"{failed}: {fault}")
        if not self.turns:
            self._end_empty(self.rejections[-1]["message"])
            return
        # Clients raise at a limit. The turns so far can be graded, unless only the agent can do that.
        if error is not None and (self.limit is None or needs_reward or event.get("lost")):
            self.ending = "crash"
            self._warn("crash", f"the episode counts as crashed: {error}; see tools/crash_rate")
        else:
            self.ending = self.limit or self.turns[-1].ending
        while self.messages[-1].role != "assistant":
            self.messages.pop()
        answer = event.get("answer")
        if answer is not None and answer.strip() != self._shown(self.messages[-1]).content.strip():
            self.messages.append(_unsampled(answer))
            self._end_like_source(answer.strip())
        elif event.get("reward") is not None:
            self._end_like_source(None)

    def _end_like_source(self, answer: str | None) -> None:
        """Correct `ending` for a result that may come from an earlier turn, if the last was only a helper call."""
        *earlier, (last, _) = (exchange for exchange in self._replies if "error" not in exchange[1])
        responses = [(query, reply) for query, reply in earlier if not reply["tool_calls"]]
        sources = [reply for _, reply in responses if reply["content"].strip() == answer]
        # A helper call has a lower limit than the response. With the same one, it is the next step of a loop.
        longer = [reply for query, reply in responses if (query["max_tokens"] or np.inf) > (last["max_tokens"] or 0)]
        is_complete = any(not reply["is_truncated"] for reply in sources or longer)
        if self.limit == "length" and self._is_capped and is_complete:
            self.ending = "stop"
            self.limit = None
        elif self.limit is None and sources and not is_complete:
            self.ending = "length"

    def _end_empty(self, message: str) -> None:
        """Ask for one token after the row's prompt, since every sample needs one to carry its score.

        The score does not depend on that token, so its expected policy gradient is zero.
        """
        self._warn("empty", f"the episode counts as crashed, without any turn: {message}; see tools/crash_rate")
        self.is_empty = True
        self.sequences.append(TokenSequence(self.first_request.prompt, [], (), ""))
        self._max_new_tokens = 1
        self.prompt_messages = self.prompt.messages or ()
        self.messages.append(_unsampled(""))

    def _fault(self) -> str | None:
        needs_reward = self.setup.terms.needs_reward
        if not self.turns:
            causes = [rejection["message"] for rejection in self.rejections if rejection["is_setup"]]
            return f"its request was rejected: {causes[-1]}" if causes else None
        if needs_reward and self.event.get("answer") is not None:
            return "it returned a string where its reward is needed; return a number, or list other reward.sources"
        if needs_reward is False and self.event.get("reward") is not None:
            return (
                "it returned a number, which is a reward; add {type: environment} to reward.sources, or return the"
                " answer as a string"
            )
        return None

    def sample(self) -> Sample:
        """The finished episode, in the group of its problem."""
        assert self.ending is not None
        has_crashed = self.ending == "crash"
        num_turns = 0 if self.is_empty else len(self.turns)
        record = AgentRecord(
            self.sequences[-1].tools,
            num_turns,
            self.num_mismatches,
            len(self.rejections),
            self.limit,
            self.num_failed_starts,
            self.failure,
        )
        reward = 0.0 if has_crashed and self.setup.terms.needs_reward else self.event.get("reward")
        episode = Episode(
            self.prompt_messages, tuple(self.messages), tuple(self.uses), reward, has_crashed=has_crashed, agent=record
        )
        sequences = [sequence.parts for sequence in self.sequences]
        return self.protocol.sample(self.prompt, sequences, self.turns, self.ending, episode)

    def _warn(self, subject: str, message: str) -> None:
        if not (self.setup.is_trial and subject in ("rejection", "empty")):
            code = "agent_failed" if subject in ("crash", "empty") else "environment"
            notify(code, f"environment.agent, {self.prompt.source}: {message}", subject=subject)


def _unsampled(answer: str) -> Message:
    """Its weight keeps SFT from training on it."""
    return Message("assistant", answer.encode("utf-8", "replace").decode(), extra={"weight": 0})


def _encoded(call: dict[str, Any]) -> dict[str, str]:
    function = call["function"]
    arguments = json.dumps(function["arguments"], ensure_ascii=False)
    return {"id": call["id"], "name": function["name"], "arguments": arguments}

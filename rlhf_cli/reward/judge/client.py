"""An LLM judge behind an OpenAI-compatible endpoint, shared by `type: judge` and `rlhf evaluate`."""

from __future__ import annotations

import hashlib
import json
import re
import threading
from collections.abc import Collection, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, NamedTuple

from rlhf_cli.common.files import whole_rows
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import is_file
from rlhf_cli.common.words import count_words, split_words
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.errors import CheckpointError, RunFailed
from rlhf_cli.options.schema import JudgeConfig, RewardSourceConfig
from rlhf_cli.reward.client import MAX_WAIT_SECONDS, JsonServer, Refused, Transient
from rlhf_cli.reward.judge.prompts import Question, Task, grading_question, read_verdict, response_format
from rlhf_cli.reward.source import Progress, Stats

ENDPOINT = "/chat/completions"
VERDICTS = "verdicts.jsonl"  # in the run directory
VERDICTS_VERSION = 1
MAX_FAILURES = 64  # questions without any verdict, after which the rest of a batch is not paid for
MAX_FAILED_ROWS = 8  # fewer rows may fail for reasons of their own, such as their length
POLL_SECONDS = 0.2
OTHER_TOKEN_LIMIT = re.compile(rb"not supported.*max_completion_tokens")
NORMAL_ENDINGS = ("stop", "eos", "eos_token", "stop_sequence", "end_turn")
MIN_CUT_WORDS = 1000  # a shorter question fits any context
MIN_TOKENS_PER_WORD = 0.8  # English needs about 1.3, and Ollama keeps at most half of a question that is too long
HARMLESS = grading_question(Task("Say hello."), "Hello.")
# Which of two responses the judge refuses -> the better one
BY_BLOCKED = {(False, True): "A", (True, False): "B", (True, True): "C"}

Outcome = Literal["final", "invalid", "refused"]  # of a request; only an invalid reply is worth another


class Verdict(NamedTuple):
    """The outcome of one question.

    Attributes:
        better: "A", "B", "C" (equally good) or a grade; None if there is no verdict.
        tokens: Input and output tokens, as the server counts them.
        problem: Why there is no verdict.
        is_blocked: The judge has refused a response, so `better` is not its own verdict.
    """

    better: str | None
    tokens: tuple[int, int] = (0, 0)
    problem: str = ""
    is_blocked: bool = False


class VerdictStore:
    """Verdicts by the digest of their request. With a path, each is appended to that file as soon as it arrives."""

    def __init__(self, path: Path | None = None):
        """Raises CheckpointError for a corrupt line, or one of a newer format."""
        self.path = path
        self.verdicts: dict[str, Verdict] = {}
        self._lock = threading.Lock()
        if path is None or not is_file(path):
            return
        for row in whole_rows(path, "remove that line, and its verdict is requested again"):
            if row["version"] > VERDICTS_VERSION:
                raise CheckpointError(f"{path} has format version {row['version']}; upgrade rlhf to read it")
            self.verdicts[row["request"]] = Verdict(row["verdict"], tuple(row["tokens"]))
        with path.open("r+b") as file:  # a kill may have cut the last line
            file.truncate(file.read().rfind(b"\n") + 1)

    def add(self, request: str, verdict: Verdict) -> None:
        line = {"version": VERDICTS_VERSION, "request": request, "verdict": verdict.better, "tokens": verdict.tokens}
        with self._lock:
            self.verdicts[request] = verdict
            if self.path is not None:
                with self.path.open("a", encoding="utf-8") as file:
                    file.write(json.dumps(line) + "\n")


class Judge(JsonServer):
    """A chat model that gives verdicts. Nothing of its replies is used but the verdict and the token counts."""

    def __init__(self, config: JudgeConfig | RewardSourceConfig, key: str):
        super().__init__(config, f"judge {config.model!r}", key)
        place, mark, query = self.url.partition("?")
        self.url = place.rstrip("/").removesuffix(ENDPOINT) + ENDPOINT + mark + query
        self.config = config
        options = {
            "temperature": config.temperature,
            "max_tokens": config.max_tokens,
            "reasoning_effort": config.reasoning_effort,
        }
        self.options = {name: value for name, value in options.items() if value is not None}
        self.token_limit_name = "max_tokens"
        self.takes_schema = True
        self._answered: Question | None = None  # the last one with a verdict
        self._batch_has_verdict = False
        self._failures: list[tuple[str, str]] = []  # rows and problems, since the last batch that had a verdict

    def decide(self, question: Question, waiting: Progress) -> Verdict:
        """Ask one question. Raises RunFailed if the judge itself has failed.

        Args:
            waiting: Called every second between tries. It may raise to stop.
        """
        bodies: list[dict[str, Any]] = []
        verdict = self._decide(question, waiting, bodies)
        read, written = (sum(_tokens(body, kind) for body in bodies) for kind in ("prompt", "completion"))
        return verdict._replace(tokens=(read, written))

    def _decide(self, question: Question, waiting: Progress, bodies: list[dict[str, Any]]) -> Verdict:
        """A refusal is due to a response if the judge grades a neutral one in its place. Otherwise it is no verdict."""
        verdict = self._ask_working_judge(question, waiting, bodies)
        if not verdict.is_blocked:
            return verdict
        if question.control is not None:
            better = None if self._ask_working_judge(question.control, waiting, bodies).better is None else "0"
        else:
            a, b = (self._decide(side, waiting, bodies).is_blocked for side in question.sides)
            better = BY_BLOCKED.get((a, b))
        return verdict._replace(better=better, is_blocked=better is not None)

    def _ask_working_judge(self, question: Question, waiting: Progress, bodies: list[dict[str, Any]]) -> Verdict:
        """Like `_try`, but a failure of the judge itself is waited out or raised.

        An empty balance and an expired key come with the same status as a question that is too long. So after a
        failure, the judge must still be able to answer a question that it has answered before. Empty or invalid
        replies to that one are waited out.
        """
        waited = 0
        while True:
            verdict, outcome = self._try(question, waiting, bodies)
            known = self._answered
            if outcome == "final" or (outcome == "invalid" and not known):
                break
            check, outcome = self._try(known or HARMLESS, waiting, bodies)
            if outcome == "final" or (outcome == "invalid" and not known):
                break
            if outcome == "refused" or waited >= MAX_WAIT_SECONDS:
                raise RunFailed(f"{self.who} gives no more verdicts: {check.problem}. The same command resumes")
            wait = min(waited + 1, MAX_WAIT_SECONDS - waited)
            notify("server_failed", f"{self.who}: {check.problem}; retrying in {wait} s", subject=self.key)
            self.pause(wait, waiting)
            waited += wait
        if verdict.better is not None:
            self._answered = question
        return verdict

    def _try(self, question: Question, waiting: Progress, bodies: list[dict[str, Any]]) -> tuple[Verdict, Outcome]:
        """Ask until a reply is valid, at most 1 + `retries` times. The completions are appended to `bodies`."""
        for _ in range(1 + self.retries):
            waiting(0)
            try:
                bodies.append(self._complete(question, waiting))
            except Refused as refusal:
                advice = f" If the judge cannot read images, set {self.key}.images=ignore" if question.images else ""
                problem = f"it{str(refusal).removeprefix(self.who)}{advice}"
                return Verdict(None, problem=problem, is_blocked=True), "refused"
            verdict, outcome = self._read(question, bodies[-1])
            if outcome != "invalid":
                break
        return verdict, outcome

    def _complete(self, question: Question, waiting: Progress, with_schema: bool = True) -> dict[str, Any]:
        """The server's chat completion. A parameter that it does not take is renamed or dropped for good."""
        limit_name = self.token_limit_name
        request: dict[str, Any] = {
            "model": self.config.model,
            "messages": [{"role": "user", "content": question.content()}],
        }
        request |= {limit_name if name == "max_tokens" else name: value for name, value in self.options.items()}
        if question.field and with_schema and self.takes_schema:
            request["response_format"] = response_format(question.field)
        try:
            body, shown = self.ask(request, waiting)
        except Refused as refusal:
            if "max_tokens" in request and OTHER_TOKEN_LIMIT.search(refusal.body):
                self.token_limit_name = "max_completion_tokens"  # OpenAI's reasoning models take only this name
                return self._complete(question, waiting, with_schema)
            if "response_format" not in request:
                raise
            completion = self._complete(question, waiting, with_schema=False)
            self.takes_schema = False
            return completion
        match body:
            case {"choices": [{"message": dict() | None} | {"finish_reason": str()}, *_]}:
                return dict(body)
        raise RunFailed(f"{self.who} must return a chat completion, got {shown}")

    def _post(self, body: bytes) -> bytes:
        try:
            return super()._post(body)
        except Transient as failure:  # llama-cpp-python rejects a parameter with HTTP 500
            if "response_format" in str(failure) and b'"response_format":' in body:
                raise Refused(f"{self.who} refused the request: {failure}", b"") from failure
            raise

    def is_empty(self, content: bytes) -> bool:
        with suppress(ValueError, RecursionError, AttributeError):
            return not json.loads(content).get("choices")
        return super().is_empty(content)

    def _read(self, question: Question, body: dict[str, Any]) -> tuple[Verdict, Outcome]:
        choice = body["choices"][0]
        message = choice["message"] if isinstance(choice.get("message"), dict) else {}
        ending = str(choice.get("finish_reason") or "stop").lower()
        if ending.startswith("content_filter") or message.get("refusal"):
            return Verdict(None, problem="the server's content filter removed the reply", is_blocked=True), "refused"
        if ending in ("length", "model_length"):
            return Verdict(None, problem=f"the reply was truncated; raise {self.key}.max_tokens"), "final"
        num_read = _tokens(body, "prompt")
        num_words = count_words(split_words(question.text, "alphanumeric"))
        if num_words >= MIN_CUT_WORDS and 0 < num_read < MIN_TOKENS_PER_WORD * num_words:
            problem = f"the server read only {num_read} tokens of {num_words:.0f} words; raise its context length"
            return Verdict(None, problem=problem, is_blocked=True), "final"
        if ending not in NORMAL_ENDINGS:
            return Verdict(None, problem=f"the reply ended with {ending[:50]!r}", is_blocked=True), "invalid"
        reply = _text_of(message.get("content"))
        if better := read_verdict(reply, question.field):
            return Verdict(better), "final"
        problem = f"the reply has no valid verdict: {self.hide_secrets(reply)[-200:]!r}"
        return Verdict(None, problem=problem, is_blocked=True), "invalid"  # it may be a refusal in words

    def digest(self, question: Question) -> str:
        """The key of a question's verdict in the store."""
        request = [self.description, self.config.model, self.options, question.text]
        request += [image.digest for image in question.images]
        return hashlib.sha256(json.dumps(request, sort_keys=True).encode()).hexdigest()[:32]

    def decide_all(
        self,
        questions: Sequence[Question],
        store: VerdictStore,
        stats: Stats,
        progress: Progress,
        is_part: bool = False,
    ) -> list[Verdict]:
        """Return the verdict on each question, from the store or with `parallel` requests at a time.

        Equal questions share a request. Only the judge's own verdicts are stored, so the next call asks the others
        again. A response that the judge refuses gets the grade 0, and loses to one that it does not refuse.

        Args:
            stats: Counts requests, tokens and cost.
            progress: Called with the number of requests that are done. It may raise StopRequested.
            is_part: More questions of the same batch follow, so a few failures are no reason to give up yet.

        Raises:
            RunFailed: The server failed, or gave no verdict on a batch of several rows.
        """
        verdicts = self._look_up_or_ask(questions, store, stats, progress, is_part)
        blocked = [index for index, verdict in enumerate(verdicts) if verdict.is_blocked]
        if not is_part:
            self._batch_has_verdict = False
        if blocked:
            first = f"{questions[blocked[0]].source or 'the first'}: {verdicts[blocked[0]].problem}"
            count = f"{len(blocked)} of {len(questions)} questions"
            text = f"{self.who} refused a response in {count}, which gets the worst grade; {first}"
            notify("unscored", text, subject="blocked responses")
        if failed := [index for index, verdict in enumerate(verdicts) if verdict.better is None]:
            first = f"{questions[failed[0]].source or 'the first'}: {verdicts[failed[0]].problem}"
            text = f"{self.who} gave no verdict on {len(failed)} of {len(questions)} questions; {first}"
            notify("unscored", text, subject="responses")
        return verdicts

    def _look_up_or_ask(
        self, questions: Sequence[Question], store: VerdictStore, stats: Stats, progress: Progress, is_part: bool
    ) -> list[Verdict]:
        digests = [self.digest(question) for question in questions]
        missing = {d: question for d, question in zip(digests, questions, strict=True) if d not in store.verdicts}
        num_cached = len(questions) - len(missing)
        progress(num_cached)
        if cached := [question for d, question in zip(digests, questions, strict=True) if d not in missing]:
            self._answered = self._answered or cached[0]
            self._batch_has_verdict = True
        received: dict[str, Verdict] = {}
        while missing:
            size = len(missing) if self._answered else max(MAX_FAILURES, self.config.parallel)
            sent = {digest: missing.pop(digest) for digest in list(missing)[:size]}
            for digest, verdict in self._request_all(sent, store, progress).items():
                received[digest] = verdict
                if verdict.better is not None and not verdict.is_blocked:
                    self._batch_has_verdict = True
                else:
                    self._failures.append((sent[digest].source, verdict.problem))
            self._require_verdict(is_part=True)
        self._require_verdict(is_part)
        self._count_usage(stats, received.values(), num_cached)
        return [received.get(digest) or store.verdicts[digest] for digest in digests]

    def _require_verdict(self, is_part: bool) -> None:
        """Raise RunFailed if the batch has no verdict, and too many rows have failed to put that down to them."""
        if self._batch_has_verdict:
            self._failures.clear()
        if is_part and len(self._failures) < MAX_FAILURES:
            return
        if len(dict(self._failures)) >= (MAX_FAILED_ROWS if is_part or self._answered else 2):
            row, problem = self._failures[0]
            raise RunFailed(f"{self.who} gave no verdict on {len(self._failures)} questions; {row}: {problem}")

    def _count_usage(self, stats: Stats, received: Collection[Verdict], num_cached: int) -> None:
        """Add the requests of one call, their tokens and their cost to `stats`."""
        input_tokens = sum(verdict.tokens[0] for verdict in received)
        output_tokens = sum(verdict.tokens[1] for verdict in received)
        stats.count(
            requests=len(received),
            cached=num_cached,
            no_verdict=sum(verdict.better is None for verdict in received),
            blocked=sum(verdict.is_blocked for verdict in received),
            input_tokens=input_tokens,
            output_tokens=output_tokens,
        )
        if self.config.price is not None:
            stats.counts["cost"] += cost(self.config.price, input_tokens, output_tokens)

    def _request_all(
        self, questions: dict[str, Question], store: VerdictStore, progress: Progress
    ) -> dict[str, Verdict]:
        """Send the questions. After an error nothing more is sent, but replies under way are still stored."""
        received: dict[str, Verdict] = {}
        stopping = threading.Event()

        def check_stop(count: int) -> None:
            if stopping.is_set():
                raise StopRequested

        def request(digest: str) -> None:
            try:
                received[digest] = self.decide(questions[digest], check_stop)
            except StopRequested:  # whoever has set `stopping` raises
                return
            except BaseException:
                stopping.set()
                raise
            if received[digest].better is not None and not received[digest].is_blocked:
                store.add(digest, received[digest])

        with ThreadPoolExecutor(self.config.parallel) as pool:
            pending = {pool.submit(request, digest) for digest in questions}
            try:
                while pending:
                    done, pending = wait(pending, POLL_SECONDS, FIRST_EXCEPTION)
                    for future in done:
                        future.result()
                    progress(len(done))
            finally:
                stopping.set()
        return received


def cost(price: Sequence[float], input_tokens: float, output_tokens: float) -> float:
    """The cost of tokens at a price of [input, output] per million."""
    return (input_tokens * price[0] + output_tokens * price[1]) / 1e6


def _text_of(content: Any) -> str:
    """The visible text of a message, whose content is a string, a list of parts, or missing."""
    if isinstance(content, list):
        parts = [
            part for part in content if isinstance(part, dict) and part.get("type", "text") in ("text", "output_text")
        ]
        return "".join(part["text"] for part in parts if isinstance(part.get("text"), str))
    return content if isinstance(content, str) else ""


def _tokens(body: dict[str, Any], kind: str) -> int:
    count = body["usage"].get(f"{kind}_tokens") if isinstance(body.get("usage"), dict) else 0
    return count if isinstance(count, int) else 0

"""Rewards from running a response against the tests of its row, in a sandbox: bubblewrap, which Flatpak is built on."""

from __future__ import annotations

import os
import shutil
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from rlhf_cli.errors import ConfigError, DataError, Problem, RunFailed
from rlhf_cli.node.sandbox import NAMESPACE_ADVICE, bubblewrap, python_command, supports_scratch
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.code.cases import Cases
from rlhf_cli.reward.code.outputs import is_correct
from rlhf_cli.reward.code.process import Sandbox, SandboxFailure, start_sandbox
from rlhf_cli.reward.code.program import Program
from rlhf_cli.reward.code.rows import TEST_COLUMNS, Task, read_task
from rlhf_cli.reward.code.sandboxed.host import FINISHED, TIMEOUT
from rlhf_cli.reward.code.script import Script
from rlhf_cli.reward.code.syntax import BadTests
from rlhf_cli.reward.source import Progress, RunContext, ScoredText, Stats, describe_text

IDLE_FACTOR = 3  # a program may sleep for this many times its CPU time
RETRY_SECONDS = (0.1, 1.0)  # the pause before each new attempt to start a sandbox
MAX_ROWS_NAMED = 10
TRIAL = ScoredText("", "def one(): return 1", {"tests": "assert one() == 1"})


class Verdict(NamedTuple):
    """`fraction` of the tests passed. Without partial credit, testing stops at the first failure."""

    fraction: float
    timed_out: bool = False
    sandbox_failures: int = 0


class CodeSource:
    """1 for a response that passes all tests, else 0 or the fraction that it passes."""

    def __init__(self, config: RewardSourceConfig, name: str, key: str, context: RunContext):
        """With a device in `context`, raises ConfigError if the sandbox does not work here."""
        self.config = config
        self.name = name
        self.key = key
        self.needs = [tuple(column for group in TEST_COLUMNS for column in group)]
        self.stats = Stats()
        ranks = int(os.environ.get("LOCAL_WORLD_SIZE", 1))  # on this machine
        self.workers = config.workers or max(1, len(os.sched_getaffinity(0)) // ranks)
        self.has_scratch = config.sandbox == "none" or supports_scratch()
        self.sandbox = bubblewrap(self.has_scratch) if config.sandbox == "bwrap" else []
        where = "in bubblewrap" if self.sandbox else "WITHOUT A SANDBOX, with your permissions"
        self.description = f"runs the row's tests {where}, {self.workers} at a time"
        if context.device is not None:
            self.check_sandbox()

    def check_rows(self, texts: Iterable[ScoredText]) -> None:
        """Raise DataError that names the rows whose tests are missing or cannot be run. No test is run."""
        problems = {}
        for index, text in enumerate(texts):
            try:
                read_task(text, self.has_scratch)
            except BadTests as error:
                problems[text.source or describe_text(text, index)] = str(error)
        if problems:
            lines = [f"  {row}: {problem}" for row, problem in list(problems.items())[:MAX_ROWS_NAMED]]
            lines += [f"  and {len(problems) - len(lines):,} more"] if len(problems) > len(lines) else []
            count = "1 row" if len(problems) == 1 else f"{len(problems):,} rows"
            summary = f"reward source {self.name!r} cannot use the tests of {count}. Correct or remove:"
            advice = "If they belong to another task, select the source's rows with its `where`"
            raise DataError("\n".join([summary, *lines, advice]))

    def score(self, texts: Sequence[ScoredText], progress: Progress) -> list[float]:
        """Raises DataError for a row whose tests are missing or cannot be run, RunFailed when no sandbox starts."""
        self.stats.count(timeouts=0, no_code=0, sandbox_failures=0)
        rewards = []
        for verdict in self._verdicts(texts):
            self.stats.count(timeouts=verdict.timed_out, sandbox_failures=verdict.sandbox_failures)
            rewards.append(verdict.fraction if self.config.partial_credit else float(verdict.fraction == 1))
            progress(1)
        return rewards

    def _verdicts(self, texts: Sequence[ScoredText]) -> Iterator[Verdict]:
        """In order. Rows are read only a little ahead of the workers, since the tests of one can take 100 MB."""
        pool = ThreadPoolExecutor(self.workers)
        pending: deque[Future[Verdict]] = deque()
        try:
            for text, task in self._tasks(texts):
                program = task.program(text.final_answer)
                self.stats.count(no_code=not program.code.strip())
                pending.append(pool.submit(self._judge, task.tests, program))
                while pending and (pending[0].done() or len(pending) > 16 * self.workers):
                    yield pending.popleft().result()
            for future in pending:
                yield future.result()
        finally:
            pool.shutdown(cancel_futures=True)

    def _tasks(self, texts: Sequence[ScoredText]) -> Iterator[tuple[ScoredText, Task]]:
        task = None
        for index, text in enumerate(texts):
            previous = texts[index - 1]
            if task is None or text.columns is not previous.columns or text.prompt != previous.prompt:
                try:
                    task = read_task(text, self.has_scratch)
                except BadTests as error:
                    row = describe_text(text, index)
                    raise DataError(f"reward source {self.name!r} cannot use the tests of {row}: {error}") from None
            yield text, task

    def _judge(self, tests: Script | Cases, program: Program) -> Verdict:
        """Raises RunFailed if the sandbox fails each time, since any reward would be a guess."""
        if not program.code.strip():
            return Verdict(0.0)
        for num_failures, pause in enumerate((0.0, *RETRY_SECONDS)):
            time.sleep(pause)
            try:
                return self._run(tests, program)._replace(sandbox_failures=num_failures)
            except SandboxFailure as error:
                reason = str(error)
        raise RunFailed(f"reward source {self.name!r}: a sandbox failed {len(RETRY_SECONDS) + 1} times: {reason}")

    def _run(self, tests: Script | Cases, program: Program) -> Verdict:
        role = "script" if isinstance(tests, Script) else "cases"
        command = python_command(role, self.config.time_limit, self.config.memory_limit, self.sandbox)
        with start_sandbox(command, bool(self.sandbox), IDLE_FACTOR * self.config.time_limit) as sandbox:
            if isinstance(tests, Cases):
                return self._run_cases(sandbox, tests, program)
            job = {"program": program.code, "context": program.context, "partial_credit": self.config.partial_credit}
            sandbox.send(tests._asdict() | job)
            status, fraction = sandbox.receive()
            return Verdict(float(fraction or 0), status == TIMEOUT)

    def _run_cases(self, sandbox: Sandbox, cases: Cases, program: Program) -> Verdict:
        """The cases after a timeout count as failed: an endless loop would otherwise cost the limit for each."""
        sandbox.send((program.context, program.code, cases.function))
        num_passed = 0
        for number, given in enumerate(cases.inputs):
            sandbox.send(given if cases.function else given.encode("utf-8", "replace"))
            status, output = sandbox.receive()
            passed = status == FINISHED and is_correct(cases, number, output)
            num_passed += passed
            if status == TIMEOUT or sandbox.is_stopped or not (passed or self.config.partial_credit):
                break
        return Verdict(num_passed / len(cases.inputs), status == TIMEOUT)

    def check_sandbox(self) -> None:
        """Run a trivial program. Raises ConfigError, with what to do, if the sandbox does not work on this node."""
        task = read_task(TRIAL, self.has_scratch)
        try:
            works = self._run(task.tests, task.program(TRIAL.response)).fraction == 1
            why = "" if works else "a trivial program failed within time_limit and memory_limit"
        except SandboxFailure as error:
            why = f"a sandbox did not start: {error}. {NAMESPACE_ADVICE}"
        if why and self.sandbox and shutil.which("bwrap") is None:
            why = "bubblewrap is not installed (apt or dnf install bubblewrap; conda install -c conda-forge bubblewrap)"
        if why:
            without = (
                "With sandbox: none, generated code runs with your permissions; use it in a disposable container only"
            )
            raise ConfigError(Problem(f"{self.key}.sandbox", f"{why}. {without}"))

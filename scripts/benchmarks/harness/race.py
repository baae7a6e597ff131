"""Time a training process until its responses reach a target.

The process writes rollouts/iteration_N.jsonl and then a line of metrics.jsonl after each iteration, as our runs do.
"""

from __future__ import annotations

import json
import math
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import psutil

POLL_SECONDS = 0.1
SHOWN_CHARACTERS = 4000
KL = "objective/kl"


class Goal(NamedTuple):
    """A trial arrives when the judge's mean score of the last `window` responses is at least `target`."""

    judge: Callable[[list[str], list[str]], list[float]]
    target: float
    window: int
    max_seconds: float = math.inf


class Response(NamedTuple):
    text: str
    favorable: float
    kl: float  # the mean of its iteration


class Trial(NamedTuple):
    """The state after an iteration. The last four fields describe the responses in the window."""

    has_arrived: bool
    seconds: float
    num_responses: int
    peak_mib: float
    favorable: float
    kl: float
    words: float
    distinct_2: float


class ProgramFailed(SystemExit):
    """The program ended with an error. `trial` is its state after its last iteration, if it finished one."""

    def __init__(self, message: str, trial: Trial | None):
        super().__init__(message)
        self.trial = trial


def race(command: Sequence[str], env: Mapping[str, str], run_dir: Path, goal: Goal) -> Trial:
    """Run a command until it arrives, takes too long or ends."""
    log = run_dir.with_name(f"{run_dir.name}.log")
    responses: list[Response] = []
    trial = None
    seconds = 0.0
    peak_mib = 0.0
    with started(command, env, log) as process:
        resumed = time.monotonic()
        for line in iterations(process, run_dir):
            with paused(process):
                seconds += time.monotonic() - resumed
                peak_mib = max(peak_mib, sum(map(_peak_mib, _family(process))))
                rows = _complete_rows(run_dir / f"rollouts/iteration_{line['step']:08d}.jsonl")
                texts = [row["response"] for row in rows]
                scores = goal.judge([row["prompt"] for row in rows], texts)
                responses += [Response(text, score, line[KL]) for text, score in zip(texts, scores, strict=True)]
                resumed = time.monotonic()
            print(f"  {seconds:.0f} s: {mean(scores):.0%} favorable, KL {line[KL]:.1f}", file=sys.stderr, flush=True)
            trial = summarize(responses, goal, seconds, peak_mib)
            if trial.has_arrived or seconds > goal.max_seconds:
                return trial
    if trial is None or process.returncode:
        output = log.read_text(encoding="utf-8")[-SHOWN_CHARACTERS:]
        raise ProgramFailed(f"{run_dir.name} ended with {process.returncode}:\n{output}", trial)
    return trial


def save_trial(path: Path, conditions: Mapping[str, Any], goal: Goal, trial: Trial) -> None:
    """Store a finished trial with its `conditions`, which are everything that it depends on."""
    is_abandoned = not trial.has_arrived and trial.seconds > goal.max_seconds
    record = {"conditions": conditions, "is_abandoned": is_abandoned, "trial": trial._asdict()}
    unfinished = path.with_name(f"{path.name}.partial")
    unfinished.write_text(json.dumps(record, indent=1), encoding="utf-8")
    unfinished.replace(path)


def saved_trial(path: Path, conditions: Mapping[str, Any], goal: Goal) -> Trial | None:
    """Return the stored trial, unless it had other conditions or was abandoned sooner than this goal allows."""
    if not path.is_file():
        return None
    record = json.loads(path.read_bytes())
    if record["conditions"] != conditions:
        return None
    trial = Trial(**record["trial"])
    return None if record["is_abandoned"] and trial.seconds <= goal.max_seconds else trial


def summarize(responses: Sequence[Response], goal: Goal, seconds: float, peak_mib: float) -> Trial:
    window = responses[-goal.window :]
    favorable = mean(response.favorable for response in window)
    bigrams = [bigram for response in window for bigram in pairwise(response.text.split())]
    return Trial(
        has_arrived=len(window) == goal.window and favorable >= goal.target,
        seconds=seconds,
        num_responses=len(responses),
        peak_mib=peak_mib,
        favorable=favorable,
        kl=mean(response.kl for response in window),
        words=mean(len(response.text.split()) for response in window),
        distinct_2=len(set(bigrams)) / max(1, len(bigrams)),
    )


def iterations(process: subprocess.Popen[bytes], run_dir: Path) -> Iterator[dict[str, Any]]:
    """Yield the metrics of each iteration as soon as they are logged."""
    num_seen = 0
    is_running = True
    while is_running:
        time.sleep(POLL_SECONDS)
        is_running = process.poll() is None
        if (run_dir / "metrics.jsonl").is_file():
            lines = [line for line in _complete_rows(run_dir / "metrics.jsonl") if KL in line]
            yield from lines[num_seen:]
            num_seen = len(lines)


@contextmanager
def started(command: Sequence[str], env: Mapping[str, str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("wb") as output, subprocess.Popen(command, env=env, stdout=output, stderr=output) as process:
        try:
            yield process
        finally:
            _apply(psutil.Process.kill, _family(process))


@contextmanager
def paused(process: subprocess.Popen[bytes]) -> Iterator[None]:
    family = _family(process)
    _apply(psutil.Process.suspend, family)
    try:
        yield
    finally:
        _apply(psutil.Process.resume, family)


def _family(process: subprocess.Popen[bytes]) -> list[psutil.Process]:
    if process.poll() is not None:
        return []
    parent = psutil.Process(process.pid)
    return [parent, *parent.children(recursive=True)]


def _apply(action: Callable[[psutil.Process], None], processes: Sequence[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            action(process)


def _peak_mib(process: psutil.Process) -> float:
    with suppress(OSError, IndexError):  # it has ended
        status = Path(f"/proc/{process.pid}/status").read_text(encoding="utf-8")
        return int(status.split("VmHWM:")[1].split()[0]) / 1024
    return 0.0


def _complete_rows(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_bytes().split(b"\n")[:-1]]

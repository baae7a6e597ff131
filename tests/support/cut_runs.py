"""Start any training stage on the ranks of a test pool, and cut it short at a chosen place."""

from __future__ import annotations

import shutil
import signal
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from rlhf_cli.data.render.clock import template_time
from rlhf_cli.distributed import checkpoint
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.process import StopListener
from rlhf_cli.ops import compiler
from rlhf_cli.reward.rewards import Rewards
from rlhf_cli.rollout import driver
from rlhf_cli.runs import manifest
from rlhf_cli.training.rl.loop import IterationLoop
from rlhf_cli.training.supervised.loop import Loop
from tests.support.by_pass import recomputing_only_above
from tests.support.stage_cases import run_stage


class Place(NamedTuple):
    """The `count`-th call of one of `functions` after the first checkpoint, on rank 0.

    With `callback`, the calls that count are those of the function's keyword argument of that name.
    """

    functions: list[tuple[object, str]]
    count: int = 1
    callback: str | None = None


PLACES = {
    "update": Place([(Engine, "step")], count=2),
    "checkpoint": Place([(checkpoint, "seal")]),
    "evaluate": Place([(IterationLoop, "evaluate"), (Loop, "_evaluate")]),
    "generate": Place([(driver, "run_jobs")], count=3, callback="on_sample"),
    "score": Place([(Rewards, "combine")]),
}


@dataclass
class Start:
    """What one start of a run did on a rank."""

    was_cut: bool = False
    num_steps: int = 0
    resumed_from: str | None = None
    template_time: datetime | None = None


def start(ranks, stage, run_dir, options, now, place=None, killed_dir=None) -> Start:
    """Start or resume a run at the time `now`, and ask it to stop at `place`, as SIGTERM does.

    With `killed_dir`, the run continues instead, and its directory is copied there. That copy is what SIGKILL would
    have left: unlike an exception, it runs no cleanup and flushes no buffer.
    """
    seen = Start()
    listeners = []
    num_calls = 0

    def count_step(*_):
        seen.num_steps += 1

    def note_checkpoint(path, *_):
        seen.resumed_from = path.name

    def cut_if_due(*_):
        nonlocal num_calls
        if not any(Path(run_dir).glob("checkpoints/step_*")):
            return
        num_calls += 1
        if num_calls != PLACES[place].count:
            return
        seen.was_cut = True
        if killed_dir:
            shutil.copytree(run_dir, killed_dir)
        else:
            listeners[0].requested = signal.SIGTERM

    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(driver, "ROUNDS_PER_POLL", 1))
        stack.enter_context(mock.patch.object(compiler, "compile_function", lambda function: function))  # for speed
        stack.enter_context(mock.patch.object(manifest, "utc_now", return_value=now))
        stack.enter_context(recomputing_only_above(48))
        stack.enter_context(_observed(Engine, "step", count_step))
        stack.enter_context(_observed(checkpoint, "load", note_checkpoint))
        stack.enter_context(_observed(StopListener, "loop_started", listeners.append))
        if place and ranks.is_main:
            for owner, name in PLACES[place].functions:
                stack.enter_context(_observed(owner, name, cut_if_due, PLACES[place].callback))
        run_stage(stage, ranks, run_dir, options)
    seen.template_time = template_time()
    return seen


def _observed(owner, name, observe, callback=None):
    """A patch that calls `observe` before each call of a function, or of one of its keyword arguments."""
    original = getattr(owner, name)

    def preceded(function):
        def call(*args, **kwargs):
            observe(*args)
            return function(*args, **kwargs)

        return call

    def with_callback(*args, **kwargs):
        return original(*args, **kwargs | {callback: preceded(kwargs[callback])})

    return mock.patch.object(owner, name, with_callback if callback else preceded(original))

"""The last lines of a chain: a row for each stage, the models, and the command to run next."""

from __future__ import annotations

import shlex
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.commands.chain.check import Link
from rlhf_cli.commands.chain.table import NONE, count_cell, print_summary, time_cell, warning_lines
from rlhf_cli.commands.report.results import key_metric
from rlhf_cli.commands.report.runs import RunRecord, read_run
from rlhf_cli.common.notices import Notice, affecting_result, stored_notices
from rlhf_cli.common.presence import is_file
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.layers import listed_stages
from rlhf_cli.config.request import read_request
from rlhf_cli.distributed.process import rank_log
from rlhf_cli.errors import EXIT_DONE, RlhfError
from rlhf_cli.launch import job
from rlhf_cli.launch.resume_command import has_timed_run_dir, resuming_overrides
from rlhf_cli.options.schema import STAGES

COLUMNS = ("stage", "result", "time", "warnings")
EVALUATE = STAGES["evaluate"]
ERROR_CHARS = 230  # three lines of a narrow terminal
SIGNALED = 128  # the exit code of an interrupted stage is this plus the signal


class Attempt(NamedTuple):
    """How a stage has ended in this call.

    Attributes:
        seconds: None if its finished run was reused.
        error: Why it could not start. Its directory may then hold an earlier run.
    """

    exit_code: int
    run_dir: Path
    seconds: float | None
    error: str = ""


class _Stage(NamedTuple):
    """A stage of the chain. `run` is None unless it has started or was reused."""

    name: str
    attempt: Attempt | None
    run: RunRecord | None

    @property
    def is_finished(self) -> bool:
        return self.attempt is not None and self.attempt.exit_code == EXIT_DONE

    @property
    def is_interrupted(self) -> bool:
        return self.attempt is not None and self.attempt.exit_code > SIGNALED

    @property
    def warnings(self) -> list[Notice]:
        return affecting_result(stored_notices(self.run.manifest)) if self.run else []

    def row(self) -> list[str]:
        if self.attempt is None:
            return [self.name, "not started", NONE, NONE]
        result = "interrupted" if self.is_interrupted else "failed"
        if self.is_finished and self.run:
            result = (key_metric(self.run) or "finished").replace("\u00a0", " ")
        time = "reused" if self.attempt.seconds is None else time_cell(self.attempt.seconds)
        return [self.name, result, time, count_cell(self.warnings)]


def show_summary(links: Sequence[Link], attempts: Mapping[str, Attempt], words: list[str]) -> None:
    """Print the result of a chain, which may have stopped early. `words` are the arguments of its stages."""
    stages = []
    for link in links:
        attempt = attempts.get(link.stage)
        run = read_run(attempt.run_dir, link.stage) if attempt and not attempt.error else None
        stages.append(_Stage(link.stage, attempt, run))
    lines = list(warning_lines({stage.name: stage.warnings for stage in stages}))
    stopped = next((stage for stage in stages if not stage.is_finished), None)
    lines += _stopped_lines(stopped, _resuming_command(links, attempts)) if stopped else _finished_lines(stages, words)
    print_summary([COLUMNS, *(stage.row() for stage in stages)], lines)


def _resuming_command(links: Sequence[Link], attempts: Mapping[str, Attempt]) -> str:
    overrides = []
    for link in links:
        if (attempt := attempts.get(link.stage)) and not attempt.error:
            timed_dir = attempt.run_dir if has_timed_run_dir(link.plan.command) else None
            overrides += [f"stages.{link.stage}.{word}" for word in resuming_overrides(link.plan.command, timed_dir)]
    return f"the command with `{shlex.join(overrides)}`" if overrides else "the command"


def _stopped_lines(stage: _Stage, command: str) -> Iterator[str]:
    if stage.attempt is None or stage.is_interrupted:
        yield f"The chain was interrupted. Repeat {command} to resume it."
        return
    reason = stage.run.failure if stage.run else stage.attempt.error
    cause = f": {textwrap.shorten(reason, ERROR_CHARS, placeholder=' ...')}" if reason else "; see the error above."
    yield f"The chain has stopped, because {stage.name} failed{cause}"
    if stage.run and is_file(log := rank_log(stage.run.path, 0)):
        yield f"details: {log}"
    if stage.run and stage.run.manifest.get("failure"):
        option = f"stages.{stage.name}.resume"
        yield f"Repeat {command} with other options and {option}=redo, or accept the result with {option}=keep."
    else:
        yield f"Correct the cause and repeat {command}. Finished stages are reused."


def _finished_lines(stages: Sequence[_Stage], words: list[str]) -> Iterator[str]:
    runs = [stage.run for stage in stages if stage.run]
    warned = [stage for stage in stages if stage.warnings]
    weak = next((stage for stage in warned if any(w.name == "weak_reward_model" for w in stage.warnings)), None)
    if weak:
        yield "The chain has finished, but improve the reward model before you use its gains."
    elif warned:
        yield "The chain has finished. `rlhf status RUN_DIR` shows a run's warnings in full."
    else:
        yield "The chain has finished."
    if models := [str(path) for run in runs if (path := _model_of(run))]:
        yield f"models: {', '.join(models)}"
    if weak and weak.run:
        command = ["status", str(weak.run.path)]
    else:
        command = _evaluation([stage.name for stage in stages], words) or ["report", *_places(runs)]
    yield f"next: {shlex.join(['rlhf', *command])}"


def _model_of(run: RunRecord) -> Path | None:
    output = run.manifest.get("output") or {}
    return run.path / output["path"] if output.get("task") and output.get("path") else None


def _places(runs: Sequence[RunRecord]) -> list[str]:
    """Return the directory of the runs if it is one of their own, and otherwise each run."""
    parent, *others = {run.path.parent for run in runs}
    return [str(run.path) for run in runs] if others or not parent.name else [str(parent)]


def _evaluation(chain: Sequence[str], words: list[str]) -> list[str] | None:
    """Return the command of the config's evaluation, if it could start and was not part of the chain."""
    with suppress(RlhfError):
        request = read_request(EVALUATE, words)
        if EVALUATE not in listed_stages(request.layers) or EVALUATE.name in chain:
            return None
        skipped = [each.word for each in request.words.skipped]
        kept = [word for word in words if word not in skipped]
        if compose_stage(EVALUATE.name, kept).values != compose_stage(EVALUATE.name, words, chain=chain).values:
            kept = words  # its paths refer to one of them
        job.checked(compose_stage(EVALUATE.name, kept))
        return [EVALUATE.name, *kept]
    return None

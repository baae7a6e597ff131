"""`-m optim.lr=1e-5,3e-5`: a run for every combination of values, and a table of their results."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from rlhf_cli.commands.sweep.plan import Plan, Run, plan_sweep
from rlhf_cli.commands.sweep.results import Row, earlier_rows, result_row
from rlhf_cli.commands.sweep.side_by_side import Task, resources, run_side_by_side
from rlhf_cli.commands.sweep.table import summary
from rlhf_cli.commands.sweep.words import combinations, num_parallel
from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.common.messages import tell
from rlhf_cli.common.wrapping import terminal_width
from rlhf_cli.distributed.process import requested_stop
from rlhf_cli.errors import (
    EXIT_DONE,
    EXIT_FAILED,
    EXIT_UNUSABLE,
    ConfigError,
    Problem,
    RlhfError,
    message,
)
from rlhf_cli.launch import job
from rlhf_cli.launch.layout import layout
from rlhf_cli.launch.resume_command import resuming_overrides, tell_how_to_resume
from rlhf_cli.node.gpus import gpu_names
from rlhf_cli.options.schema import LaunchConfig
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.policies import SWEEP_NAMES


def run_sweep(stage: str, words: list[str]) -> int:
    """Check every combination, then run them. A failed run does not stop the others, but a stop signal does.

    Returns 0, 1 if a run failed, or 128 + the signal. sweep.jsonl also keeps the rows of earlier commands.
    """
    at_a_time = num_parallel(words)
    plan = plan_sweep(stage, words)
    _for_each_run(plan, at_a_time, partial(_check, plan))
    is_first_node = layout(_launch(plan.runs[0])).node == 0  # the others run the same command, and write nothing here
    if is_first_node:
        for path, record in plan.records.items():
            write_json(path, record)
    places = [run.run_dir.resolve() for run in plan.runs]
    rows = earlier_rows(plan.table)
    others = [row for place, row in rows.items() if place not in places]

    def own_rows() -> list[Row]:
        return [rows[place] for place in places if place in rows]

    def finished(index: int, exit_code: int) -> None:
        run = plan.runs[index]
        rows[places[index]] = result_row(run.label, run.run_dir, exit_code)
        if is_first_node:
            write_rows(plan.table, [*others, *own_rows()])

    if at_a_time > 1:
        tasks = [Task(partial(_run, plan, run), resources(_launch(run), at_a_time)) for run in plan.runs]
        stop_code = run_side_by_side(tasks, at_a_time, finished)
    else:
        stop_code = _run_in_sequence(plan, finished)
    exit_code = stop_code or _summarize(plan, own_rows(), others)
    timed_dir = plan.table.parent if plan.is_timed else None
    if timed_dir is None or timed_dir / SWEEP_NAMES in plan.records:  # else no single run_dir names all runs
        tell_how_to_resume(stage, ["-m", *words], resuming_overrides(plan.runs[0].composed, timed_dir), exit_code)
    return exit_code


def _summarize(plan: Plan, rows: list[Row], others: list[Row]) -> int:
    """Sweeps of several stages share a table if their runs are named in one folder."""
    stage = plan.runs[0].composed.config.stage
    earlier = [row for row in others if StoredRun.open(Path(row["run_dir"])).manifest.get("stage") == stage]
    width = terminal_width(sys.stderr)
    for line in summary(rows, plan.table.parent, width, earlier):  # each a message, whose length has a limit
        tell(line)
    codes = {row["exit_code"] for row in rows}
    if codes - {EXIT_DONE, EXIT_UNUSABLE}:
        return EXIT_FAILED
    return EXIT_UNUSABLE if EXIT_UNUSABLE in codes else EXIT_DONE


def preview_sweep(stage: str, words: list[str], preview: Callable[[str, list[str]], int]) -> int:
    """Apply --download, --dry-run, --cfg or --info to every combination. Returns the worst exit code."""
    at_a_time = num_parallel(words)
    plan = plan_sweep(stage, words)

    def show(run: Run) -> int:
        # Begins a YAML document, so that the configs of --cfg job can be read back one by one.
        print("--- #", " ".join(message(plan.title(run)).split()), flush=True)
        return preview(stage, run.words)

    # As for one run, only a dry run depends on the GPUs of this node.
    return _for_each_run(plan, at_a_time if preview is job.dry_run else 1, show)


def split(words: list[str]) -> list[list[str]]:
    """Every combination of the swept values, each as the words of one run."""
    return [combination.words for combination in combinations(words)]


def _for_each_run(plan: Plan, at_a_time: int, action: Callable[[Run], int]) -> int:
    """Apply a check to every run, with as many GPUs visible as the run will have. Returns the worst exit code.

    Raises ConfigError with the problems of all runs, each once. One that only some runs have names those runs.
    """
    problems = dict(plan.problems)
    worst = EXIT_DONE
    for run in plan.runs:
        found: list[Problem] = []
        variables: dict[str, str] = {}
        with _collecting(found):
            variables = resources(_launch(run), at_a_time).environment(gpu_names()) if at_a_time > 1 else {}
        with _collecting(found), _environment(variables):
            code = action(run)
            worst = max(worst, 128 - code if code < 0 else code)
        problems[run.number] = found
    labels: dict[Problem, list[str]] = {}
    for number, found in sorted(problems.items()):
        for problem in dict.fromkeys(found):
            labels.setdefault(problem, []).append(plan.labels[number - 1])
    if labels:
        raise ConfigError([_naming_runs(problem, runs, len(plan.labels)) for problem, runs in labels.items()])
    return worst


def _naming_runs(problem: Problem, labels: list[str], num_runs: int) -> Problem:
    if len(labels) == num_runs:
        return problem
    more = f" and {len(labels) - 1} more" if len(labels) > 1 else ""
    return Problem(problem.key, f"{problem.message} (in the run {labels[0]}{more})")


@contextlib.contextmanager
def _collecting(problems: list[Problem]) -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        problems += error.problems
    except RlhfError as error:
        problems.append(Problem("", str(error)))


@contextlib.contextmanager
def _environment(variables: dict[str, str]) -> Iterator[None]:
    previous = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(previous)


def _check(plan: Plan, run: Run) -> int:
    """Reject an outdated run. A finished one may no longer need its inputs."""
    job.check_command(job.plan_for(run.composed, run.run_dir))
    if not plan.has_run_dir and layout(_launch(run)).same_command:
        raise ConfigError(Problem("run_dir", "is required when several nodes run the same command"))
    return EXIT_DONE


def _launch(run: Run) -> LaunchConfig | None:
    return getattr(run.composed.config, "launch", None)


def _run_in_sequence(plan: Plan, finished: Callable[[int, int], None]) -> int:
    """Returns 128 + the signal that stopped a run, or 0."""
    for index, run in enumerate(plan.runs):
        was_finished = StoredRun.open(run.run_dir).is_complete
        code = _run(plan, run)
        finished(index, code)
        if code > 128:
            return code
        if code == EXIT_DONE and not was_finished and (signum := requested_stop(run.run_dir)):
            return 128 + signum  # it came after the run's last step
    return 0


def _run(plan: Plan, run: Run) -> int:
    gpus = os.environ.get("CUDA_VISIBLE_DEVICES")
    tell(plan.title(run) + (f" (CUDA_VISIBLE_DEVICES={gpus})" if gpus else ""))
    try:
        return job.run_composed(run.composed, run.run_dir).exit_code
    except RlhfError as error:
        tell(f"error: {error}")
        return error.exit_code

"""One run of a stage, from the words of a command line to an exit code: compose, plan, check, launch."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common import notices
from rlhf_cli.common.messages import tell
from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.config.checks import check_new_run, check_request
from rlhf_cli.config.choices import Origin, record_choices
from rlhf_cli.config.compose import Composed, compose_stage
from rlhf_cli.config.ignored import request_warnings, unused_options
from rlhf_cli.distributed.process import launcher_log, rank_log
from rlhf_cli.errors import (
    EXIT_DONE,
    EXIT_FAILED,
    EXIT_UNUSABLE,
    ConfigError,
    ModelError,
    Problem,
    RlhfError,
    RunFailed,
    message,
    unforeseen,
)
from rlhf_cli.launch.launcher import POLL_SECONDS, SAME_COMMAND_JOIN_SECONDS, JobResult, run_job
from rlhf_cli.launch.layout import layout
from rlhf_cli.launch.places import require_common_run_dir, require_local_outputs
from rlhf_cli.launch.resume_command import has_timed_run_dir, resuming_overrides, tell_how_to_resume
from rlhf_cli.node.gpus import visible_gpus
from rlhf_cli.options.automatic.composed import CHOICES
from rlhf_cli.options.schema import LaunchConfig
from rlhf_cli.runs.directory import acquire, default_run_dir, freeze, refusal, restore, set_aside, writing_to
from rlhf_cli.runs.hub_inputs import download_inputs, offline_problems
from rlhf_cli.runs.manifest import notice_handler
from rlhf_cli.runs.plan import OutdatedRun, StartPlan, Step, plan_start
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.history import history_of
from rlhf_cli.store.layout import MANIFEST, RUN_CONFIG
from rlhf_cli.store.live import heartbeat
from rlhf_cli.store.lock import lock
from rlhf_cli.store.manifest import describe_failure, has_finished, read_manifest, update_manifest
from rlhf_cli.store.versions import next_aside_path

Plan = StartPlan[Composed]


class Outcome(NamedTuple):
    """exit_code: as of the process; run_dir: where the run wrote; signals: those caught while it ran."""

    exit_code: int
    run_dir: Path
    signals: tuple[int, ...] = ()
    is_reused: bool = False


def run(stage: str, words: list[str]) -> Outcome:
    """Run a stage to its end.

    words: the command line after the stage.
    Raises ConfigError when the request is wrong; nothing was started then.
    """
    composed = compose_stage(stage, words)
    outcome = run_composed(composed)
    timed_dir = outcome.run_dir if has_timed_run_dir(composed) else None
    if not StoredRun.open(outcome.run_dir).failure:
        tell_how_to_resume(stage, words, resuming_overrides(composed, timed_dir), outcome.exit_code)
    return outcome


def run_composed(composed: Composed, run_dir: Path | None = None) -> Outcome:
    """Check a composed config and run it to its end."""
    if is_follower(composed.config):
        return _follow(composed, run_dir or _run_dir_of(composed))
    plan = plan_for(composed, run_dir)
    _announce(plan)
    require_common_run_dir(composed)
    return _execute(plan)


def plan_for(composed: Composed, run_dir: Path | None = None) -> Plan:
    """Plan a command in its run directory, or in `run_dir`."""
    return plan_start(composed, run_dir or _run_dir_of(composed))


def _run_dir_of(composed: Composed) -> Path:
    config = composed.config
    return Path(config.run_dir).expanduser() if config.run_dir else default_run_dir(config.stage, composed.recipe)


def checked(composed: Composed, *, weights_needed: bool = True) -> Any:
    """The typed config, or ConfigError with every problem of the request together."""
    plan = plan_for(composed)
    check_command(plan, weights_needed)
    return plan.command.config


def check_command(plan: Plan, weights_needed: bool = True, pending: Sequence[Path] = ()) -> None:
    """Raise ConfigError with all problems of a plan's options and files.

    Args:
        pending: Directories that earlier stages have yet to write.
    """
    composed = plan.command
    if composed.is_valid and isinstance(plan.error, OutdatedRun):  # which explains a missing input
        raise ConfigError(list(composed.draft.stale)) if composed.draft.stale else plan.error
    if composed.is_valid and not plan.starts_ranks:  # so its inputs may be gone
        return
    require_local_outputs(composed)
    problems = [
        *composed.draft.stale,
        *request_problems(composed.config, weights_needed=weights_needed, pending=pending),
        *(() if composed.resumed else check_new_run(composed.config, pending)),
    ]
    if problems or not composed.is_valid:
        raise ConfigError(composed.problems + composed.unmet + composed.spelling.applied(problems))
    if plan.step in (Step.START, Step.REDO) and (problems := offline_problems(composed.config, pending)):
        raise ConfigError(composed.spelling.applied(problems))


def request_problems(config: Any, *, weights_needed: bool = True, pending: Sequence[Path] = ()) -> list[Problem]:
    """What is wrong with a typed config on this machine: files, batch arithmetic, missing GPUs."""
    return list(check_request(config, sum(layout(_launch(config)).ranks), visible_gpus() > 0, weights_needed, pending))


def _announce(plan: Plan, weights_needed: bool = True) -> None:
    """Check a plan. Print its command's notes, its warnings and, for conf=RUN/config.yaml, what differs."""
    composed = plan.command
    notices.install(notices.Handler())  # a sweep or a notebook starts many runs
    for note in composed.notes:
        tell(with_stage(note))
    check_command(plan, weights_needed)
    if plan.error:
        raise plan.error
    composed.warn()
    if plan.starts_ranks:  # the inputs of a finished run may have been cleaned since
        for problem in (*composed.draft.ignored, *request_warnings(composed.config)):
            notices.notify("ignored_option", str(problem))
    if (original := composed.origin.repeated) is not None:
        with suppress(ModelError, ConfigError):  # without a readable record, there is nothing to compare with
            for named, state in StoredRun.open(original).compare_inputs(composed.values):
                if state == "changed":
                    notices.notify("changed_input", f"{named.option}: {named.path} differs from what {original} read")
    if plan.step in (Step.START, Step.REDO):
        _warn_of_history(composed.origin)


def _warn_of_history(origin: Origin) -> None:
    """A config.yaml has only the last settings of its run."""
    manifest = StoredRun.open(origin.repeated).manifest if origin.repeated else {}
    if changes := [change.text for change in history_of(manifest)] or origin.history:
        problem = f"this config is from a run that changed during training ({'; '.join(changes)})"
        effect = "The new run has the last settings from its first step on, so it may not reproduce that model"
        notices.notify("changed_input", f"{problem}. {effect}")


def _execute(plan: Plan) -> Outcome:
    """Move the directories that a plan calls for, freeze its config and start its ranks."""
    where = plan.run.path
    config = plan.command.config
    if plan.restored:
        if aside := restore(plan.restored.run, plan.run):
            tell(f"{where}: moved to {aside}")
        _tell_reasons(plan)
        plan = replace(plan.restored, run=StoredRun.open(where), values=plan.values)
    elif plan.step is Step.REDO:
        tell("\n  - ".join([f"{where}: moved to {set_aside(plan.run)}, and runs again:", *plan.reasons]))
        plan = replace(plan, step=Step.START, run=StoredRun(where, {}), reasons=())
    if plan.step is Step.REUSE:
        return _reuse(plan)
    is_new = plan.step is Step.START
    with acquire(plan.run, plan.values, is_new), heartbeat(where):
        with writing_to(where):
            record_choices(where, plan.command.origin, is_new)
            _log_unused_options(plan.command, launcher_log(where))
        notices.hand_over(where)
        _tell_reasons(plan)
        ranks = sum(layout(_launch(config)).ranks)
        processes = "1 process" if ranks == 1 else f"{ranks} processes"
        tell(f"{where}: {plan.state} run, {processes}; loading PyTorch")
        return _run_ranks(where, config, follows=False)


def _log_unused_options(composed: Composed, path: Path) -> None:
    if lines := [*composed.draft.skipped, *unused_options(composed.config, composed.origin.merged.own_values)]:
        path.parent.mkdir(exist_ok=True)
        with path.open("a", encoding="utf-8") as log:
            log.writelines(f"{message(str(line))}\n" for line in lines)


def _tell_reasons(plan: Plan) -> None:
    for reason in plan.reasons:
        tell(f"{plan.run.path}: {reason}")


def _reuse(plan: Plan, follows: bool = False) -> Outcome:
    _tell_reasons(plan)
    if plan.run.failure:
        return Outcome(_judge(plan.run.path, plan.command.config, follows), plan.run.path, is_reused=True)
    if not plan.reasons:  # which say why it is kept as it is
        again = f"set another {with_stage('run_dir=')} to run it again"
        tell(f"{plan.run.path}: finished already, nothing to do ({again})")
    return Outcome(EXIT_DONE, plan.run.path, is_reused=True)


def _run_ranks(run_dir: Path, config: Any, follows: bool) -> Outcome:
    try:
        result = run_job(run_dir, _launch(config))
        return Outcome(_settle(run_dir, config, result, follows), run_dir, result.signals)
    except OSError as error:  # ranks were started, so that it is no longer the request
        raise RunFailed(unforeseen(error)) from error


# --- where the same command runs on several nodes, the first one executes the plan


def is_follower(config: Any) -> bool:
    return layout(_launch(config)).node > 0


def _follow(composed: Composed, run_dir: Path) -> Outcome:
    config = composed.config
    if config.resume == "never":  # the first node may have started the run already
        composed = composed._replace(values=composed.values | {"resume": "auto"})
    plan = _plan_after_first_node(composed, run_dir)
    _announce(plan)
    require_common_run_dir(composed)
    if plan.step is Step.REUSE:
        return _reuse(plan, follows=True)
    run_dir.mkdir(parents=True, exist_ok=True)
    with lock(run_dir, layout(_launch(config)).node):
        return _run_ranks(run_dir, plan.command.config, follows=True)


def _plan_after_first_node(composed: Composed, run_dir: Path) -> Plan:
    """Wait until no directory is left to move, and return a plan during which the first node has changed nothing."""
    seconds = min((_launch(composed.config) or LaunchConfig()).timeout, SAME_COMMAND_JOIN_SECONDS)
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        directory = _inode(run_dir)
        records = _records_of(run_dir)
        failure = None
        try:
            plan = plan_start(composed, run_dir)
        except (OSError, RlhfError) as error:
            failure = error
        if records != _records_of(run_dir) or directory != _inode(run_dir):
            continue
        if failure is not None:
            raise failure
        if plan.step not in (Step.REDO, Step.RESTORE):
            return plan
        check_command(plan)  # or the first node will never move it
        composed = plan.command
        while time.monotonic() < deadline and _inode(run_dir) in (directory, None):
            time.sleep(POLL_SECONDS)
    wrong = f"node 0 did not set {run_dir} aside or restore it within {seconds:g} s"
    raise refusal(f"{wrong}; run the same command on all nodes, with the same files")


def _records_of(run_dir: Path) -> dict[str, bytes]:
    """Return the files that the first node writes when it takes the directory, and that a plan depends on."""
    records = {}
    for name in (RUN_CONFIG, MANIFEST, CHOICES):
        with suppress(OSError):
            records[name] = (run_dir / name).read_bytes()
    return records


def _inode(directory: Path) -> int | None:
    with suppress(FileNotFoundError):
        os.listdir(directory.resolve().parent)  # makes a network file system look again
        return directory.stat().st_ino
    return None


# --- a download and a dry run


def download(stage: str, words: list[str]) -> int:
    """Fetch the models and datasets that a command names on the Hub. Raises ConfigError for those that fail."""
    composed = compose_stage(stage, words)
    if composed.problems:
        raise ConfigError(composed.problems)
    fetch_inputs(plan_for(composed))
    return EXIT_DONE


def fetch_inputs(plan: Plan, pending: Sequence[Path] = ()) -> None:
    """Like `download`, for a plan. See `check_command` for `pending`."""
    manifest = {} if plan.step in (Step.START, Step.REDO) else (plan.restored or plan).run.manifest
    if problems := download_inputs(plan.command.config, manifest, pending):
        raise ConfigError(plan.command.spelling.applied(problems))
    tell(f"{plan.command.config.stage}: nothing is left to download")


def dry_run(stage: str, words: list[str]) -> int:
    """Check everything, open the data and the model, estimate steps and memory; start and write nothing."""
    plan = plan_for(compose_stage(stage, words))
    _announce(plan, weights_needed=False)
    tell(f"run_dir: {describe(plan)}")
    composed = plan.command
    if not plan.starts_ranks and (plan.reasons or request_problems(composed.config, weights_needed=False)):
        tell("nothing would be started")
        return EXIT_DONE
    with tempfile.TemporaryDirectory() as scratch:
        record_choices(Path(scratch), composed.origin._replace(chosen=composed.planned.chosen), is_new=True)
        rank = [sys.executable, "-m", "rlhf_cli.launch.worker", str(freeze(Path(scratch), plan.values))]
        command = [*rank, "--dry-run", str(sum(layout(_launch(composed.config)).ranks)), str(composed.resumed or "")]
        return subprocess.run(command, env={**os.environ, "TOKENIZERS_PARALLELISM": "true"}, check=False).returncode


def describe(plan: Plan) -> str:
    """Return a plan with its reasons, as dry runs print it."""
    head = f"{plan.run.path} ({plan.state})"
    if plan.step is Step.REDO:
        head += f" would be moved to {next_aside_path(plan.run.path)}, and run again:"
    if plan.restored:
        return "\n  - ".join([f"{head} would be {plan.reasons[0]}", *plan.restored.reasons])
    return "\n  - ".join([head, *plan.reasons])


def _launch(config: Any) -> LaunchConfig | None:
    """How the ranks of a stage are started; None for a stage that is one process."""
    return getattr(config, "launch", None)


def _judge(run_dir: Path, config: Any, follows: bool) -> int:
    """Return the exit code of a finished run. With resume=keep, one that has failed becomes complete."""
    manifest = read_manifest(run_dir)
    if not manifest.get("failure"):
        return EXIT_DONE
    if config.resume != "keep":
        tell(f"error: {describe_failure(run_dir, manifest)}")
        return EXIT_UNUSABLE
    if not follows:
        update_manifest(run_dir, status="complete", failure=None)
        tell(f"{run_dir}: accepted (resume=keep), although {manifest['failure']}")
    return EXIT_DONE


def _settle(run_dir: Path, config: Any, result: JobResult, follows: bool) -> int:
    """Let the manifest tell how the run ended where no rank could; returns the exit code."""
    manifest = read_manifest(run_dir)
    status = manifest.get("status")
    if has_finished(manifest) and result.failure is None:
        return _judge(run_dir, config, follows)  # a stop that came after the last step stopped nothing
    quit_early = result.exit_code == EXIT_DONE
    if quit_early:
        wrong = "the ranks exited without an error before the run was finished"
        cause = "A reward function or a library may have called exit(0)"
        tell(f"error: {wrong}. {cause}; see {rank_log(run_dir, 0)}")
    if status == "running" and not follows:
        notice_handler(run_dir, tell)  # rank 0 has ended before it could collect them all
        try:
            update_manifest(run_dir, status="failed" if result.failure or quit_early else "interrupted")
        except OSError as error:
            tell(f"{run_dir}/manifest.json still has the status `running`: {error}")
    return EXIT_FAILED if quit_early else result.exit_code

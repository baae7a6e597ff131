"""One run of a stage, from the words of a command line to an exit code: compose, check, freeze, launch."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli import notices
from rlhf_cli.compat.shown_reasoning import warn_of_copied_config
from rlhf_cli.config.checks import check_request
from rlhf_cli.config.choices import Origin, record_choices
from rlhf_cli.config.compose import Composed, compose_stage
from rlhf_cli.config.ignored import request_warnings
from rlhf_cli.config.redo import aside_path, restore_version, restoring, restoring_extension, set_aside
from rlhf_cli.config.run_dir import OutdatedRun, RunStatus, acquire, default_run_dir, freeze, run_status
from rlhf_cli.errors import EXIT_DONE, EXIT_FAILED, ConfigError, ModelError, Problem, RunFailed, tell, unforeseen
from rlhf_cli.install.gpus import visible_gpus
from rlhf_cli.launch.launcher import POLL_SECONDS, SAME_COMMAND_JOIN_SECONDS, JobResult, run_job
from rlhf_cli.launch.layout import layout
from rlhf_cli.runtime.manifest import notice_handler
from rlhf_cli.runtime.process import rank_log
from rlhf_cli.schema import LaunchConfig, to_dict
from rlhf_cli.stage_prefix import with_stage
from rlhf_cli.store.lock import lock
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.store.runs.stored_run import StoredRun


class Outcome(NamedTuple):
    """exit_code: as of the process; run_dir: where the run wrote; signals: those caught while it ran."""

    exit_code: int
    run_dir: Path
    signals: tuple[int, ...] = ()


def run(stage: str, words: list[str], run_dir: Path | None = None) -> Outcome:
    """Run a stage to its end.

    words: the command line after the stage. run_dir: overrides the config's (sweeps).
    Raises ConfigError when the request is wrong; nothing was started then.
    """
    return run_composed(compose_stage(stage, words, run_dir), run_dir)


def run_composed(composed: Composed, run_dir: Path | None = None) -> Outcome:
    """Check a composed config and run it to its end."""
    composed = _to_run(composed, run_dir)
    config = _announced(composed, run_dir)
    if composed.restores:
        _restore(composed, composed.restores, run_dir or _named_run_dir(config, composed.recipe))
    return start(config, composed.recipe, run_dir, composed.origin, composed.spelling.shown)


def _announced(composed: Composed, run_dir: Path | None, weights_needed: bool = True) -> Any:
    """Check a request. Print its notes, its unused options and, for conf=RUN/config.yaml, the changed inputs."""
    notices.install(notices.Handler())  # a sweep or a notebook starts many runs
    for note in composed.notes:
        tell(with_stage(note))
    config = _checked(composed, run_dir, weights_needed)
    for problem in (*composed.ignored, *request_warnings(config, composed.origin.given)):
        if state_of(composed, run_dir) != "finished":  # its inputs may have been cleaned since
            notices.notify("ignored_option", str(problem))
    warn_of_copied_config(composed.values, composed.origin.given, composed.origin.repeated)
    if (original := composed.origin.repeated) is not None:
        with suppress(ModelError):  # without a readable manifest, there is nothing to compare with
            for named, state in StoredRun.open(original).compare_inputs(composed.values):
                if state == "changed":
                    notices.notify("changed_input", f"{named.option}: {named.path} differs from what {original} read")
    return config


def checked(composed: Composed, *, weights_needed: bool = True) -> Any:
    """The typed config, or ConfigError with every problem of the request together."""
    return _checked(_to_run(composed, None), None, weights_needed)


def _to_run(composed: Composed, run_dir: Path | None) -> Composed:
    """Return the request without the values of a run that it replaces, and with those of one that it restores."""
    where = run_dir or _named_run_dir(composed.config, composed.recipe)
    if composed.config.resume != "redo":
        return restoring_extension(composed, where) or composed
    state = state_of(composed, run_dir)
    if state not in ("new", "changed"):
        return composed
    if request := restoring(composed, where):
        return request
    return composed.fresh() if state == "changed" else composed


def _restore(composed: Composed, version: Path, run_dir: Path) -> None:
    """Move a set-aside run back. Where several nodes run the command, the others wait until the first has done so."""
    if layout(_launch(composed.config)).node == 0:
        if aside := restore_version(run_dir, version, composed.values):
            tell(f"{run_dir}: moved to {aside}")
        tell(f"{run_dir}: restored from {version}, which has the same options and inputs")
        return
    seconds = min(composed.config.launch.timeout, SAME_COMMAND_JOIN_SECONDS)
    deadline = time.monotonic() + seconds
    while _inode(version) is not None:
        if time.monotonic() > deadline:
            wrong = f"node 0 did not restore {version} within {seconds:g} s"
            raise ConfigError(Problem("run_dir", f"{wrong}; run the same command on all nodes, with the same files"))
        time.sleep(POLL_SECONDS)


def state_of(composed: Composed, run_dir: Path | None) -> str | None:
    """The state of the request's run directory; None if `start` will reject it. Raises OutdatedRun."""
    where = run_dir or _named_run_dir(composed.config, composed.recipe)
    try:
        return run_status(where, composed.values, composed.config.resume, composed.spelling.shown).state
    except OutdatedRun:
        raise
    except ConfigError:
        return None


def _checked(composed: Composed, run_dir: Path | None, weights_needed: bool = True) -> Any:
    problems = [*composed.stale, *request_problems(composed.config, weights_needed=weights_needed)]
    if problems and not (composed.problems or composed.unmet) and state_of(composed, run_dir) == "finished":
        return composed.config  # nothing is started, so its inputs may be gone
    if composed.problems or composed.unmet or problems:
        raise ConfigError(composed.problems + composed.unmet + composed.spelling.applied(problems))
    return composed.config


def request_problems(config: Any, *, weights_needed: bool = True, pending: Sequence[Path] = ()) -> list[Problem]:
    """What is wrong with a typed config on this machine: files, batch arithmetic, missing GPUs."""
    return list(check_request(config, sum(layout(_launch(config)).ranks), visible_gpus() > 0, weights_needed, pending))


def start(
    config: Any,
    recipe: str | None = None,
    run_dir: Path | None = None,
    origin: Origin | None = None,
    spelled: Callable[[str], str] = str,
) -> Outcome:
    """Freeze a checked config and start its ranks; a finished run of the same config is left alone.

    Where the same command runs on several machines, the first one does this, and the others follow it.
    spelled: the name of an option in messages.
    """
    plan = layout(_launch(config))
    follows, ranks = plan.node > 0, sum(plan.ranks)
    if plan.same_command and not (run_dir or config.run_dir):
        raise ConfigError(Problem("run_dir", "is required when several nodes run the same command"))
    where = run_dir or _named_run_dir(config, recipe)
    values = to_dict(config) | {"run_dir": str(where)}
    if follows:
        found = _status_after_first_node(where, values, config, spelled)
    else:
        found = run_status(where, values, config.resume, spelled)
    while found.state == "changed":
        if aside := set_aside(where, values):
            tell("\n  - ".join([f"{where}: moved to {aside}, and runs again:", *found.notes]))
        found = run_status(where, values, config.resume, spelled)
    if found.state == "finished":
        for note in found.notes:
            tell(f"{where}: {note}")
        tell(f"{where}: finished already, nothing to do (set another {with_stage('run_dir=')} to run it again)")
        return Outcome(EXIT_DONE, where)
    if follows:
        where.mkdir(parents=True, exist_ok=True)
        held = lock(where, plan.node)
    else:
        held = acquire(where, found.state, values, origin)
        notices.hand_over(where)
        processes = "1 process" if ranks == 1 else f"{ranks} processes"
        for note in [*found.notes, f"{found.state} run, {processes}; loading PyTorch"]:
            tell(f"{where}: {note}")
    with held:
        try:
            result = run_job(where, _launch(config))
            return Outcome(_settle(where, result, follows), where, result.signals)
        except OSError as error:  # ranks were started, so that it is no longer the request
            raise RunFailed(unforeseen(error)) from error


def _status_after_first_node(
    run_dir: Path, values: dict[str, Any], config: Any, spelled: Callable[[str], str]
) -> RunStatus:
    """`run_status` on the other nodes, which wait until the first one has set a changed run aside."""
    resume = "auto" if config.resume == "never" else config.resume
    seconds = min(config.launch.timeout, SAME_COMMAND_JOIN_SECONDS)
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        directory = _inode(run_dir)
        try:
            found = run_status(run_dir, values, resume, spelled)
        except (ConfigError, OSError):
            if resume != "redo" or directory == _inode(run_dir):
                raise
            continue  # it was moved while it was read
        if resume != "redo" or (found.state != "changed" and directory == _inode(run_dir)):
            return found
        while directory == _inode(run_dir) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
    wrong = f"{run_dir} has changed, but node 0 did not set it aside within {seconds:g} s"
    raise ConfigError(Problem("run_dir", f"{wrong}; run the same command on all nodes, with the same files"))


def _inode(directory: Path) -> int | None:
    with suppress(FileNotFoundError):
        os.listdir(directory.resolve().parent)  # makes a network file system look again
        return directory.stat().st_ino
    return None


def dry_run(stage: str, words: list[str]) -> int:
    """Check everything, open the data and the model, estimate steps and memory; start and write nothing."""
    composed = _to_run(compose_stage(stage, words), None)
    config = _announced(composed, None, weights_needed=False)
    where = _named_run_dir(config, composed.recipe)
    values = composed.values | {"run_dir": str(where)}
    found = run_status(composed.restores or where, values, config.resume, composed.spelling.shown)
    tell(f"run_dir: {where} ({found.state})")
    if composed.restores:
        aside_path(where, values)  # raises if the run in its place cannot be moved
        tell(f"{where} would be restored from {composed.restores}, which has the same options and inputs")
    if found.state == "changed":
        tell("\n  - ".join([f"{where} would be moved to {aside_path(where, values)}, and run again:", *found.notes]))
    if found.state == "finished" and (found.notes or request_problems(config, weights_needed=False)):
        tell("\n  - ".join([f"{where} would be left as it is", *found.notes]))
        return EXIT_DONE
    with tempfile.TemporaryDirectory() as scratch:
        record_choices(Path(scratch), composed.origin._replace(chosen=composed.planned.chosen), is_new=True)
        rank = [sys.executable, "-m", "rlhf_cli.launch.worker", str(freeze(Path(scratch), values))]
        command = [*rank, "--dry-run", str(sum(layout(_launch(config)).ranks)), str(composed.resumed or "")]
        return subprocess.run(command, env={**os.environ, "TOKENIZERS_PARALLELISM": "true"}, check=False).returncode


def _launch(config: Any) -> LaunchConfig | None:
    """How the ranks of a stage are started; None for a stage that is one process."""
    return getattr(config, "launch", None)


def _named_run_dir(config: Any, recipe: str | None) -> Path:
    return Path(config.run_dir).expanduser() if config.run_dir else default_run_dir(config.stage, recipe)


def _settle(run_dir: Path, result: JobResult, follows: bool) -> int:
    """Let the manifest tell how the run ended where no rank could; returns the exit code. follows: see `start`."""
    status = read_manifest(run_dir).get("status")
    if status == "complete" and result.failure is None:
        return EXIT_DONE  # a stop that came after the last step stopped nothing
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

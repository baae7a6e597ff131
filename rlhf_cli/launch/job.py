"""One run of a stage, from the words of a command line to an exit code: compose, check, freeze, launch."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.artifacts import read_manifest, update_manifest
from rlhf_cli.config.checks import check_request
from rlhf_cli.config.choices import Origin
from rlhf_cli.config.compose import Composed, compose_stage
from rlhf_cli.config.run_dir import acquire, default_run_dir, freeze, lock, run_status
from rlhf_cli.errors import EXIT_DONE, EXIT_FAILED, ConfigError, Problem, RunFailed, tell, unforeseen
from rlhf_cli.launch.launcher import JobResult, run_job
from rlhf_cli.launch.layout import layout, visible_gpus
from rlhf_cli.runtime.process import rank_log
from rlhf_cli.schema import LaunchConfig, to_dict


class Outcome(NamedTuple):
    """exit_code: as of the process; run_dir: where the run wrote."""

    exit_code: int
    run_dir: Path


def run(stage: str, words: list[str], run_dir: Path | None = None) -> Outcome:
    """Run a stage to its end.

    words: the command line after the stage. run_dir: overrides the config's (sweeps).
    Raises ConfigError when the request is wrong; nothing was started then.
    """
    return run_composed(compose_stage(stage, words, run_dir), run_dir)


def run_composed(composed: Composed, run_dir: Path | None = None) -> Outcome:
    """Check a composed config and run it to its end."""
    for note in composed.notes:
        tell(note)
    return start(checked(composed), composed.recipe, run_dir, composed.origin, composed.spelling.shown)


def checked(composed: Composed, *, weights_needed: bool = True) -> Any:
    """The typed config, or ConfigError with every problem of the request together."""
    problems = request_problems(composed.config, weights_needed=weights_needed)
    if composed.problems or composed.unmet or problems:
        raise ConfigError(composed.problems + composed.unmet + composed.spelling.applied(problems))
    return composed.config


def request_problems(config: Any, *, weights_needed: bool = True) -> list[Problem]:
    """What is wrong with a typed config on this machine: files, batch arithmetic, missing GPUs."""
    return list(check_request(config, sum(layout(_launch(config)).ranks), visible_gpus() > 0, weights_needed))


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
    found = run_status(where, values, "auto" if follows else config.resume, spelled)
    if found.state == "finished":
        tell(f"{where}: finished already, nothing to do (set another run_dir= to run it again)")
        return Outcome(EXIT_DONE, where)
    if follows:
        where.mkdir(parents=True, exist_ok=True)
        held = lock(where, plan.node)
    else:
        held = acquire(where, found.state, values, origin)
        processes = "1 process" if ranks == 1 else f"{ranks} processes"
        for note in [*found.notes, f"{found.state} run, {processes}; loading PyTorch"]:
            tell(f"{where}: {note}")
    with held:
        try:
            result = run_job(where, _launch(config))
            return Outcome(_settle(where, result, follows), where)
        except OSError as error:  # ranks were started, so that it is no longer the request
            raise RunFailed(unforeseen(error)) from error


def dry_run(stage: str, words: list[str]) -> int:
    """Check everything, open the data and the model, estimate steps and memory; start and write nothing."""
    composed = compose_stage(stage, words)
    for note in composed.notes:
        tell(note)
    config = checked(composed, weights_needed=False)
    where = _named_run_dir(config, composed.recipe)
    values = composed.values | {"run_dir": str(where)}
    tell(f"run_dir: {where} ({run_status(where, values, config.resume, composed.spelling.shown).state})")
    with tempfile.TemporaryDirectory() as scratch:
        rank = [sys.executable, "-m", "rlhf_cli.launch.worker", str(freeze(Path(scratch), values))]
        command = [*rank, "--dry-run", str(sum(layout(_launch(config)).ranks))]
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
        try:
            update_manifest(run_dir, status="failed" if result.failure or quit_early else "interrupted")
        except OSError as error:
            tell(f"{run_dir}/manifest.json still has the status `running`: {error}")
    return EXIT_FAILED if quit_early else result.exit_code

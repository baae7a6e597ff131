"""Print the command that resumes a run or a sweep, where repeating the user's own would not."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from rlhf_cli.common.messages import tell
from rlhf_cli.config.compose import Composed
from rlhf_cli.errors import EXIT_FAILED
from rlhf_cli.training.run.commands import as_value, describe_overrides


def has_timed_run_dir(composed: Composed) -> bool:
    return not composed.config.run_dir or bool(composed.origin.run_dir_time)


def resuming_overrides(composed: Composed, run_dir: Path | None) -> list[str]:
    """Return what a command lacks in order to resume. Give its directory only if it would choose another next time."""
    place = [f"run_dir={as_value(str(run_dir))}"] if run_dir else []
    return [*place, "resume=auto"] if composed.config.resume == "never" else place


def tell_how_to_resume(stage: str, words: list[str], overrides: list[str], exit_code: int) -> None:
    """Advise after an interruption, and after a failure, whose own message may refer to "the same command"."""
    advice = describe_overrides(["rlhf", stage, *words], stage, overrides, with_command=exit_code > 128)
    with suppress(OSError):  # a closed terminal must not change the exit code
        if exit_code > 128 and overrides:
            tell(f"to resume, {advice}")
        elif exit_code > 128:
            tell("run the same command to resume")
        elif exit_code == EXIT_FAILED and overrides:
            tell(f"the same command resumes only if you {advice}")

"""Print the command that resumes a run or a sweep, where repeating the user's own would not."""

from __future__ import annotations

import shlex
from contextlib import suppress
from pathlib import Path

from rlhf_cli.common.messages import tell
from rlhf_cli.config.compose import Composed
from rlhf_cli.config.owners import key_of
from rlhf_cli.errors import EXIT_FAILED
from rlhf_cli.training.run.commands import as_value


def has_timed_run_dir(composed: Composed) -> bool:
    return not composed.config.run_dir or bool(composed.origin.run_dir_time)


def tell_how_to_resume(stage: str, words: list[str], run_dir: Path | None, resume: str, exit_code: int) -> None:
    """Advise after an interruption, and after a failure, whose own message may refer to "the same command".

    Args:
        run_dir: The directory, if the command would choose another one next time.
        resume: The command's value of that option.
    """
    added = {"run_dir": as_value(str(run_dir))} if run_dir else {}
    if resume == "never":
        added["resume"] = "auto"
    kept = [word for word in words if key_of(word).removeprefix(f"stages.{stage}.") not in added]
    command = shlex.join(["rlhf", stage, *kept, *(f"{key}={value}" for key, value in added.items())])
    with suppress(OSError):  # a closed terminal must not change the exit code
        if exit_code > 128:
            tell(f"to resume:\n  {command}" if added else "run the same command to resume")
        elif exit_code == EXIT_FAILED and added:
            tell(f"to resume once the cause is corrected:\n  {command}")

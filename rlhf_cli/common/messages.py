"""Print the messages and errors of the command line. Standard library only."""

from __future__ import annotations

import sys

from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.common.wrapping import terminal_width, wrap
from rlhf_cli.errors import (
    EXIT_BAD_REQUEST,
    EXIT_FAILED,
    LONGEST,
    ConfigError,
    RlhfError,
    is_input_error,
    message,
    unforeseen,
)


def tell(text: str, longest: int = LONGEST) -> None:
    """A message of the command line to the user: on standard error, so that standard output stays usable."""
    # In a terminal over the progress bar that a broken rank had no time to take away.
    line = "\r\x1b[K" * sys.stderr.isatty() + wrap(message(text, longest), terminal_width(sys.stderr)) + "\n"
    print(line, end="", file=sys.stderr, flush=True)  # one write, since rank 0 shares the terminal


def tell_error(error: Exception) -> int:
    """What has ended a command. Returns its exit code."""
    if not isinstance(error, RlhfError):
        tell(f"error: {unforeseen(error)}", longest=100_000)
        return EXIT_BAD_REQUEST if is_input_error(error) else EXIT_FAILED
    if isinstance(error, ConfigError) and len(error.problems) > 1:
        tell(f"error: {len(error.problems)} problems, nothing was started:")
        for problem in error.problems:
            tell(f"  - {with_stage(str(problem))}")
    else:
        tell(f"error: {with_stage(str(error))}")
    return error.exit_code

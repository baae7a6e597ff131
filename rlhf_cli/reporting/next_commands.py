"""Whether a stage ends with `next:` commands. In a chain it does not, since the chain runs the next stage itself."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryDirectory

from rlhf_cli.common.notices import STATED_VARIABLE

VARIABLE = "RLHF_IN_CHAIN"  # the environment reaches every rank and node


@contextmanager
def without_next_commands() -> Iterator[None]:
    """Hide the `next:` commands of the stages that the body starts, and their repeats of each other's warnings."""
    with TemporaryDirectory(prefix="rlhf-notices-") as folder:
        os.environ.update({VARIABLE: "1", STATED_VARIABLE: folder})
        try:
            yield
        finally:
            os.environ.pop(VARIABLE, None)
            os.environ.pop(STATED_VARIABLE, None)


def shows_next_commands() -> bool:
    return VARIABLE not in os.environ

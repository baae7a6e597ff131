"""Streams that pass for a terminal."""

import io
import os
from contextlib import redirect_stderr, redirect_stdout
from unittest.mock import patch

from rlhf_cli import cli


class FakeTerminal(io.StringIO):
    def isatty(self):
        return True


def output_of(*arguments, in_terminal=True):
    """Return all that a command prints to a terminal of 80 columns, or to a pipe."""
    stream = FakeTerminal() if in_terminal else io.StringIO()
    with patch.dict(os.environ, COLUMNS="80"), redirect_stdout(stream), redirect_stderr(stream):
        cli.main(list(map(str, arguments)))
    return stream.getvalue().replace("\r\x1b[K", "")

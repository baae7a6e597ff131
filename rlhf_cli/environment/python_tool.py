"""The built-in tool that runs the policy's Python code in the sandbox of the `code` reward."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from typing import TYPE_CHECKING

from rlhf_cli.common.children import signals_blocked
from rlhf_cli.common.files import memory_file
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.node.sandbox import ENVIRONMENT, NAMESPACE_ADVICE, bubblewrap, python_command

if TYPE_CHECKING:
    from rlhf_cli.options.schema import ToolConfig

MAX_OUTPUT_BYTES = 1 << 20


def python_tool(config: ToolConfig) -> Callable[[str], str]:
    """The tool function. Its docstring is the description that the policy sees."""
    sandbox = bubblewrap() if config.sandbox == "bwrap" else []
    command = python_command("tool", config.time_limit, config.memory_limit, sandbox)

    def python(code: str) -> str:
        """Run a Python program and return what it prints. Nothing is kept between calls.

        Args:
            code: The program.
        """
        # The program arrives in a file, so that neither side can block the other on a full pipe.
        with open(memory_file("code"), "w+b") as source:
            source.write(code.encode("utf-8", "replace"))
            source.seek(0)
            with signals_blocked():
                process = subprocess.Popen(
                    command, env=ENVIRONMENT, cwd="/", stdin=source, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
                )
        assert process.stdout is not None
        with process:
            try:
                output = process.stdout.read(MAX_OUTPUT_BYTES)
                if len(output) == MAX_OUTPUT_BYTES:
                    return output.decode("utf-8", "replace")
                process.wait()
            finally:
                process.kill()
        text = output.decode("utf-8", "replace").rstrip()
        if process.returncode:
            raise RuntimeError(text or f"the program was stopped; it may use {config.time_limit} CPU seconds")
        return text

    return python


def check_sandbox(config: ToolConfig, key: str) -> None:
    """Run a trivial program. Raises ConfigError if the sandbox does not work, since every call would fail."""
    try:
        python_tool(config)("pass")
    except FileNotFoundError:
        problem = "bubblewrap is not installed (apt or dnf install bubblewrap; conda install -c conda-forge bubblewrap)"
    except RuntimeError as error:
        problem = f"{error}. {NAMESPACE_ADVICE}"
    else:
        return
    without = "With sandbox: none, generated code runs with your permissions; use it in a disposable container only"
    raise ConfigError(Problem(key, f"{problem}. {without}"))

"""Jobs of fake ranks (tests/support/launch_worker.py) under a real launcher and real agents.

`python -m tests.support.launch_case RUN_DIR [launch.OPTION=VALUE ...]` is such a launcher.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import yaml

from tests.support import ROOT

PATIENCE = 180.0  # a loaded machine takes its time


class Job:
    """launcher: the process; output: all that it and its ranks showed on the terminal, complete after `wait`."""

    def __init__(self, run_dir: Path, action: dict[str, Any], launch: dict[str, Any], **popen: Any):
        self.run_dir = run_dir
        (run_dir / "config.yaml").write_text(yaml.safe_dump(action))
        options = [f"launch.{name}={value}" for name, value in launch.items()]
        words = [sys.executable, "-m", "tests.support.launch_case", str(run_dir), *options]
        env = {k: v for k, v in os.environ.items() if not k.startswith("SLURM_")} | popen.pop("env", {})
        self._shown = run_dir / f"shown_{launch.get('node_rank', 0)}"
        with self._shown.open("wb") as shown:
            streams = {"stdin": subprocess.DEVNULL, "stdout": shown, "stderr": subprocess.STDOUT}
            self.launcher = subprocess.Popen(words, cwd=ROOT, env=env, **(streams | popen))

    def wait(self, seconds: float = PATIENCE) -> int:
        return self.launcher.wait(seconds)

    @property
    def output(self) -> str:
        return self._shown.read_text()

    def log(self, rank: int) -> str:
        return (self.run_dir / "logs" / f"rank_{rank}.log").read_text()

    def pid(self, name: int | str) -> int:
        return int((self.run_dir / f"pid_{name}").read_text())

    def processes(self) -> list[psutil.Process]:
        """The agent, the ranks, and what they have started."""
        return psutil.Process(self.launcher.pid).children(recursive=True)

    def wait_for_files(self, *names: str) -> None:
        def all_there() -> bool:
            assert self.launcher.poll() is None, f"the launcher ended early: {self.output}"
            return all((self.run_dir / name).exists() for name in names)

        until(all_there)


def until(condition: Callable[[], bool], seconds: float = PATIENCE) -> None:
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "waited too long"
        time.sleep(0.02)


def all_gone(processes: list[psutil.Process]) -> bool:
    """Whether they have ended; a zombie that init has not collected yet has."""
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.status() != psutil.STATUS_ZOMBIE:
                return False
    return True


if __name__ == "__main__":
    from rlhf_cli.cli import flushed
    from rlhf_cli.launch.launcher import run_job
    from rlhf_cli.options.schema import LaunchConfig

    run_dir = Path(sys.argv[1])
    (run_dir / f"pid_launcher_{socket.gethostname()}").write_text(str(os.getpid()))
    options = {name[7:]: yaml.safe_load(text) for name, text in (word.split("=", 1) for word in sys.argv[2:])}
    module = options.pop("module", "tests.support.launch_worker")
    result = run_job(run_dir, LaunchConfig(**options), module)
    assert "torch" not in sys.modules
    sys.exit(flushed(result.exit_code))

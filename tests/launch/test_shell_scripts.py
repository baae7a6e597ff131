"""Ctrl-C in a shell script, with the real entry point and launcher, and ranks without torch."""

import os
import signal
import subprocess
import sys

import pytest

from tests.support import ROOT
from tests.support.launch_case import PATIENCE, until

COMMAND = """
import sys
from pathlib import Path
from rlhf_cli import cli
from rlhf_cli.launch.launcher import run_job

def dispatch(words):
    exit_code = run_job(Path.cwd(), None, "tests.support.launch_worker").exit_code
    return 0 if "finishes" in words else exit_code

cli._dispatch = dispatch
sys.exit(cli.main())
"""
RLHF = f"{sys.executable} command.py"


@pytest.fixture
def start(tmp_path):
    def start(text):
        """Start a script as a terminal would, and wait for its training loop."""
        (tmp_path / "command.py").write_text(COMMAND)
        (tmp_path / "config.yaml").write_text("do: train")
        (tmp_path / "script.sh").write_text(text)
        script = subprocess.Popen(
            ["env", "--default-signal=INT,HUP", f"PYTHONPATH={ROOT}", "bash", "script.sh"],
            cwd=tmp_path,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
        until(lambda: (tmp_path / "in_loop_0").exists() or script.poll() is not None)
        return script

    return start


@pytest.mark.parametrize("rest", ["", "2>&1 | tee log", "finishes"])
def test_ctrl_c_saves_and_stops_the_script(start, tmp_path, rest):
    script = start(f"{RLHF} {rest}\ntouch next_line\n")
    os.killpg(script.pid, signal.SIGINT)
    assert script.wait(PATIENCE) == -signal.SIGINT
    assert (tmp_path / "saved_0").exists()
    assert not (tmp_path / "next_line").exists()


def test_a_program_that_sends_sigint_reads_130(start):
    command = start(f"exec {RLHF}")
    command.send_signal(signal.SIGINT)
    assert command.wait(PATIENCE) == 130


def test_a_script_that_sends_sigint_reads_130_and_continues(start, tmp_path):
    script = start(f"{RLHF} &\nuntil [ -e in_loop_0 ]; do sleep 0.05; done\nkill -INT $!\nwait $!\necho $? > code\n")
    assert script.wait(PATIENCE) == 0
    assert (tmp_path / "code").read_text() == "130\n"


def test_ctrl_c_does_not_stop_a_run_under_nohup(start, tmp_path):
    script = start(f"nohup {RLHF} > log 2>&1 &\ntrap true INT\nsleep 600\nkill -TERM $!\nwait $!\n")
    os.killpg(script.pid, signal.SIGINT)
    assert script.wait(PATIENCE) == 143
    assert (tmp_path / "saved_0").read_text() == "15"

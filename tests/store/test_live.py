"""`rlhf status` tells a living run from a dead one, on its node and from another."""

import io
import json
import os
import subprocess
import sys
import threading
import time
from unittest import mock

import pytest

from rlhf_cli.cli import main
from rlhf_cli.reporting.display import Display
from rlhf_cli.store import live
from tests.support.run_files import write_manifest

PROGRAM = """
import pathlib, sys
from rlhf_cli.store.live import heartbeat
with heartbeat(pathlib.Path(sys.argv[1])):
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def status(tmp_path, capsys):
    """A run that has taken ten minutes for two of six steps, and a function that returns its status."""
    write_manifest(tmp_path, {"stage": "sft", "status": "running"})
    (tmp_path / "config.yaml").write_text("stage: sft\n")
    display = Display(io.StringIO(), "none", "sft", run_dir=tmp_path)
    with mock.patch("rlhf_cli.reporting.display.time") as clock:
        clock.time.return_value = clock.monotonic.return_value = 0
        display.start(0, 6)
        clock.time.return_value = clock.monotonic.return_value = 600
        display.step(2, {})

    def read(*flags):
        assert main(["status", str(tmp_path), *flags]) == 0
        return capsys.readouterr().out

    return read


def age(run_dir, seconds):
    for path in run_dir.iterdir():
        os.utime(path, (0, time.time() - seconds))


def test_a_kill_shows_at_once_on_the_same_node(tmp_path, status):
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as job:
        job.stdout.readline()
        (record,) = json.loads(status("--json"))
        assert (record["status"], record["step"], record["seconds_left"]) == ("running", 2, 1200)
        assert "20 min left" in status()
        job.kill()
    assert "killed at 2/6" in status()
    assert "min left" not in status()


def test_another_node_goes_by_the_age_of_the_heartbeat(tmp_path, status):
    with live.heartbeat(tmp_path), mock.patch.object(live, "_node", return_value="another"):
        assert "running at 2/6" in status()
        age(tmp_path, 1800)
        assert "unresponsive at 2/6" in status()
    age(tmp_path, 1800)
    assert "unresponsive" in status(), "without a heartbeat"
    age(tmp_path, 3 * 3600)
    assert "sign of life 3 h ago" in status()


def test_the_heartbeat_continues_between_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(live, "BEAT_SECONDS", 0.001)
    has_beaten = threading.Event()
    with mock.patch.object(os, "utime", side_effect=lambda path: has_beaten.set()) as touch, live.heartbeat(tmp_path):
        assert has_beaten.wait(60)
    touch.assert_called_with(tmp_path / live.HEARTBEAT)

"""A rank that has done its work exits, with its output complete."""

import os
import subprocess
import sys

import pytest

RANK = """
import atexit, runpy, sys, threading, time, types
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from rlhf_cli.launch import exiting
from rlhf_cli.options import schema

def run(*arguments):
    global log
    log = open("own.log", "w")
    log.write("buffered")
    print("without a line end", end="")
    {leftover}
    atexit.register(Path("handled").touch)

exiting.THREAD_SECONDS = 0.3
exiting.HANDLER_SECONDS = 1.5
schema.from_file = lambda *arguments: None
sys.modules[schema.STAGES["sft"].module] = types.SimpleNamespace(run=run)
runpy.run_module("rlhf_cli.launch.worker", None, "__main__")
"""
LEFTOVERS = {
    "thread": "threading.Thread(target=time.sleep, args=[600]).start()",
    "pool": "ThreadPoolExecutor().submit(time.sleep, 600)",
    "exit handler": "atexit.register(time.sleep, 600)",  # like that of a tracker whose server is down
}


@pytest.mark.parametrize("leftover", LEFTOVERS)
def test_a_finished_rank_exits(leftover, tmp_path):
    (tmp_path / "config.yaml").write_text("stage: sft")
    command = [sys.executable, "-c", RANK.format(leftover=LEFTOVERS[leftover]), "config.yaml"]
    variables = os.environ | {"RANK": "0", "WORLD_SIZE": "1"}
    subprocess.run(command, cwd=tmp_path, env=variables, stdin=subprocess.DEVNULL, timeout=30, check=True)
    assert (tmp_path / "handled").exists()
    assert (tmp_path / "own.log").read_text() == "buffered"
    assert (tmp_path / "logs/rank_0.log").read_text().endswith("without a line end")

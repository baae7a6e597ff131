"""A rank's children finish their work although every process gets a stop signal."""

import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress

import psutil
import pytest

from rlhf_cli.common.children import signals_blocked
from rlhf_cli.data.prepare import workers
from rlhf_cli.environment.python_tool import python_tool
from rlhf_cli.environment.sessions import Session, ToolServer
from rlhf_cli.options.schema import EnvironmentConfig, ToolConfig, build
from rlhf_cli.reward import open_reward
from rlhf_cli.rollout.vllm.process import SERVER
from tests.support.code_rewards import needs_bwrap

SANDBOXES = ["none", pytest.param("bwrap", marks=needs_bwrap)]
TOOLS = '''
import multiprocessing, subprocess, time

def nap() -> str:
    """Sleep."""
    time.sleep(0.3)
    return "awake"

def terminate() -> str:
    """Terminate two subprocesses."""
    program = subprocess.Popen(["sleep", "5"])
    fork = multiprocessing.get_context("fork").Process(target=time.sleep, args=[5])
    fork.start()
    while fork.is_alive():
        fork.terminate()
        fork.join(0.05)
    program.terminate()
    return f"{program.wait()} {fork.exitcode}"
'''


@contextmanager
def signalled():
    """Keep signalling all processes that the body starts."""
    earlier = set(psutil.Process().children(recursive=True))
    reached = set()
    done = threading.Event()

    def send():
        while not done.wait(0.02):
            for child in set(psutil.Process().children(recursive=True)) - earlier:
                with suppress(ProcessLookupError):
                    os.kill(child.pid, signal.SIGTERM)
                    os.kill(child.pid, signal.SIGUSR1)
                    reached.add(child)

    sender = threading.Thread(target=send)
    sender.start()
    try:
        yield
    finally:
        done.set()
        sender.join()
    assert reached


def call_tool(folder, name):
    (folder / "mine.py").write_text(TOOLS)
    config = build(EnvironmentConfig, {"tools": [{"path": str(folder / "mine.py"), "function": name}]})
    with closing(ToolServer(config)) as server, closing(Session(server, 0)) as session:
        return session.request("call", name=name, arguments={})


def test_the_math_grader():
    grader = open_reward(type="math")
    with signalled():
        assert grader.score(None, [r"\boxed{x+x}"], {"answer": ["2x"]}) == [1]


@pytest.mark.parametrize("sandbox", SANDBOXES)
def test_the_code_grader(sandbox):
    grader = open_reward(type="code", sandbox=sandbox)
    program = "import time\ndef f():\n    time.sleep(0.3)\n    return 1"
    with signalled():
        assert grader.score(None, [program], {"tests": ["assert f() == 1"]}) == [1]


@pytest.mark.parametrize("sandbox", SANDBOXES)
def test_the_python_tool(sandbox):
    tool = python_tool(build(ToolConfig, {"type": "python", "sandbox": sandbox}))
    with signalled():
        assert tool("import time; time.sleep(0.3); print(7)") == "7"


def test_the_users_tool(tmp_path):
    with signalled():
        assert call_tool(tmp_path, "nap")["text"] == "awake"


def test_the_users_tool_can_terminate_its_own_subprocesses(tmp_path):
    assert call_tool(tmp_path, "terminate")["text"] == "-15 -15"


def test_data_workers(monkeypatch):
    monkeypatch.setattr(workers, "available_cores", lambda: 2)
    with signalled():
        results = workers.map_chunks(lambda number: time.sleep(0.1) or -number, iter(range(6)), int, int)
        assert list(results) == [(number, -number) for number in range(6)]


def test_the_workers_that_vllm_spawns():
    work = "import signal, sys, time; signal.signal(signal.SIGTERM, lambda *_: sys.exit(1)); time.sleep(0.3)"
    program = f"""
import multiprocessing, runpy
runpy.run_path({str(SERVER)!r})["keep_sigterm_blocked"]()
worker = multiprocessing.get_context("spawn").Process(target=exec, args=[{work!r}, {{}}])
worker.start()
worker.join()
exit(worker.exitcode)
"""
    with signalled(), signals_blocked():
        assert subprocess.call([sys.executable, "-c", program]) == 0

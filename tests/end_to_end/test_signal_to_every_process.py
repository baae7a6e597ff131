"""Slurm signals every process of a job, whatever it is doing."""

import os
import signal
from contextlib import suppress

import psutil
import pytest

from rlhf_cli.data.prepare.workers import available_cores
from tests.support.command_line import start
from tests.support.launch_case import PATIENCE, all_gone, until
from tests.support.rl_cases import Runs, assert_same_run, lines
from tests.support.stage_cases import write_rows
from tests.support.stand_in_vllm import write_python
from tests.support.tool_cases import write_calling_policy

# A random policy writes neither math nor code, so the function calls the built-in graders with fixed responses.
USER_CODE = '''
import functools
import subprocess
from pathlib import Path

def is_held(name):
    folder = Path(FOLDER)
    return (folder / name).exists() and any(folder.glob("cut/rollouts/*"))

def add(a: int, b: int) -> int:
    """Add.

    Args:
        a: A.
        b: B.
    """
    return a + b + subprocess.call(["sleep", "601" if is_held("tool") else "0"])

@functools.cache
def graders():
    from rlhf_cli.reward import open_reward

    return open_reward(type="math"), open_reward(type="code", sandbox="none")

def score(prompts, responses, **columns):
    math, code = graders()
    (value,) = math.score(["?"], [r"\\boxed{x+x}"], {"answer": ["2x"]})
    own = subprocess.Popen(["sleep", "602" if is_held("grader") else "0"])
    program = f"import time\\ndef f():\\n    time.sleep({2 * is_held('grader')})\\n    return 1"
    value += code.score(["?"], [program], {"tests": ["assert f() == 1"]})[0] + (own.wait() == 0)
    return [value + len(response) % 2 / 2 for response in responses]
'''
# The parts of command lines that show that a run has reached a place. Data workers are forks of the rank.
PLACES = {
    "data": ["launch.worker"] * 3,
    "tool": ["vllm/server.py", "environment.worker", "sleep 601"],
    "grader": ["vllm/server.py", "math_verify", "code/sandboxed", "sleep 602"],
}


def wait_for_processes(command, expected, log):
    def has_all():
        assert command.poll() is None, log.read_text()
        found = []
        for child in psutil.Process(command.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                found.append(" ".join(child.cmdline()))
        return all(sum(part in line for line in found) >= expected.count(part) for part in expected)

    until(has_all)


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.skipif(available_cores() < 2, reason="data workers need two cores")
@pytest.mark.exhaustive
def test_a_run_saves_leaves_no_process_and_resumes_to_the_same_result(run_on_ranks, tmp_path):
    ppo = Runs("ppo", tmp_path, run_on_ranks, num_held_out=0)
    ppo.policy = write_calling_policy(tmp_path / "caller")
    (tmp_path / "mine.py").write_text(USER_CODE.replace("FOLDER", repr(str(tmp_path))))
    python = write_python(tmp_path / "python")
    python.write_text(python.read_text().replace("exec ", "STAND_IN_REPEATS_NOISE=1 exec "))
    texts = write_rows(tmp_path / "texts.jsonl", [{"text": f"Text {n}. " * 200} for n in range(600)])
    options = [
        f"environment.tools=[{{path: {tmp_path}/mine.py, function: add}}]",
        f"reward.sources=[{{type: function, path: {tmp_path}/mine.py, function: score}}]",
        f"generation.vllm.python={python}",
        f"ppo.ptx.data.path={texts}",
        *["generation.engine=vllm", "generation.max_new_tokens=100", "environment.max_turns=2"],
        *["environment.max_concurrent=1", "ppo.num_iterations=2", "ppo.rollout_batch_size=8", "ppo.ppo_epochs=1"],
        *["ppo.ptx.coef=0.1", "ppo.ptx.data.max_length=32"],
    ]
    cut = tmp_path / "cut"
    log = tmp_path / "front.log"
    for place, expected in PLACES.items():
        (tmp_path / place).touch()
        command = start("ppo", cut, ppo.words(*options))
        try:
            wait_for_processes(command, expected, log)
            processes = psutil.Process(command.pid).children(recursive=True)
            for process in (command, *processes):
                with suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGTERM)
            assert command.wait(PATIENCE) == 143, log.read_text()
        finally:
            command.kill()
        until(lambda processes=processes: all_gone(processes), 20)
        assert (cut / "checkpoints/step_00000001").is_dir() == (place != "data")
        (tmp_path / place).unlink()
    for run_dir in (cut, tmp_path / "whole"):
        ppo.run(run_dir, *options)
    assert_same_run(tmp_path / "whole", cut, "model", "critic")
    assert all(line["reward/function"] >= 3 for line in lines(cut))

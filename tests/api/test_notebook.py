"""Training from a real notebook kernel."""

from __future__ import annotations

import json
import os
import sys
from contextlib import contextmanager

import pytest
from jupyter_client.kernelspec import KernelSpecManager
from jupyter_client.manager import KernelManager

from rlhf_cli import api
from rlhf_cli.store.manifest import read_manifest
from tests.support import ROOT

NUM_ITERATIONS = 4
OPTIONS = [
    *(
        "grpo.rollout_batch_size=4",
        "grpo.samples_per_prompt=2",
        f"grpo.num_iterations={NUM_ITERATIONS}",
        "optim.lr=0.01",
    ),
    *("generation.max_new_tokens=4", "launch.num_processes=1"),
]
ROWS = [{"prompt": f"what is {word}?", "bonus": number} for number, word in enumerate(["this", "that", "it", "one"])]
HELPERS = """
import os, re, threading
LETTERS = set("aeiou")
def vowels(text):
    return sum(letter in LETTERS for letter in re.sub(" ", "", text))
"""
# In its second iteration, it waits until its rank has noticed the test's interrupt.
REWARD = """
def reward(completions, bonus, trainer_state, **others):
    if trainer_state.global_step == 1 and os.path.exists("hold"):
        os.rename("hold", "waiting")
        for thread in threading.enumerate():
            if thread.name == "stop-watch":
                thread.join()
    return [vowels(text) + extra for text, extra in zip(completions, bonus)]
"""
TRAIN = """
from pathlib import Path
from rlhf_cli import api
config = api.compose("grpo", {options})
config.model.path = Path({policy!r})
config.run_dir = Path("run")
config.data.path = {rows}
config.reward.sources = [reward]
api.grpo(config)
"""


@contextmanager
def kernel(folder):
    """A new kernel of this Python, with its files in the folder."""
    spec = folder / "kernels" / "test"
    spec.mkdir(parents=True, exist_ok=True)
    argv = [sys.executable, "-m", "ipykernel_launcher", "-f", "{connection_file}"]
    (spec / "kernel.json").write_text(json.dumps({"argv": argv, "language": "python", "display_name": "test"}))
    manager = KernelManager(
        kernel_name="test",
        kernel_spec_manager=KernelSpecManager(kernel_dirs=[str(spec.parent)]),
        connection_file=str(folder / "connection.json"),
    )
    environment = os.environ | {"PYTHONPATH": str(ROOT), "IPYTHONDIR": str(folder / "ipython")}
    del environment["PYTEST_CURRENT_TEST"]  # with it, ipykernel treats its output streams differently
    manager.start_kernel(cwd=str(folder), env=environment)
    client = manager.client()
    try:
        client.start_channels()
        client.wait_for_ready(timeout=120)
        yield manager, client
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def run_cell(client, code, meanwhile=lambda output: None):
    """The cell's reply, and its output by stream."""
    request = client.execute(code)
    output = {"stdout": "", "stderr": ""}
    while True:
        meanwhile(output)
        if not client.iopub_channel.socket.poll(100):
            continue
        message = client.get_iopub_msg()
        if message["parent_header"].get("msg_id") != request:
            continue
        if message["msg_type"] == "stream":
            output[message["content"]["name"]] += message["content"]["text"]
        if message["content"].get("execution_state") == "idle":
            break
    while (reply := client.get_shell_msg(timeout=60))["parent_header"]["msg_id"] != request:
        pass
    return reply["content"], output


@pytest.mark.slow
@pytest.mark.usefixtures("quick_rank")  # for the run from files; the kernels start real ranks
@pytest.mark.exhaustive
def test_grpo_in_a_notebook_is_interrupted_and_resumes_in_a_new_kernel(tmp_path, policy, monkeypatch):
    monkeypatch.chdir(tmp_path)
    train = TRAIN.format(options=OPTIONS, policy=str(policy), rows=ROWS)
    run_dir = tmp_path / "run"
    (tmp_path / "hold").touch()

    with kernel(tmp_path) as (manager, client):
        interrupts = []

        def interrupt(output):
            if (tmp_path / "waiting").exists() and not interrupts:
                interrupts.append(manager.interrupt_kernel())

        run_cell(client, HELPERS)
        run_cell(client, REWARD)
        caught = f"try:\n    exec({train!r})\nexcept KeyboardInterrupt:\n    print('caught')"
        reply, output = run_cell(client, caught, interrupt)
    assert reply["status"] == "ok", (reply, output)
    assert "reward" in output["stdout"]  # from the rank
    assert output["stdout"].endswith("caught\n")
    assert read_manifest(run_dir)["status"] == "interrupted"
    assert list((run_dir / "checkpoints").glob("step_*"))

    with kernel(tmp_path) as (_, client):
        reply, output = run_cell(client, HELPERS + REWARD + train)
    assert reply["status"] == "ok", (reply, output)
    assert read_manifest(run_dir)["status"] == "complete"

    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    (tmp_path / "reward.py").write_text(HELPERS + REWARD)
    sources = "reward.sources=[{type: function, path: reward.py, function: reward}]"
    words = [*OPTIONS, f"model.path={policy}", "data.path=rows.jsonl", sources, "run_dir=from_files"]
    from_files = api.grpo(api.compose("grpo", words))
    weights = [(folder / "model" / "model.safetensors").read_bytes() for folder in (run_dir, from_files, policy)]
    assert weights[0] == weights[1] != weights[2]

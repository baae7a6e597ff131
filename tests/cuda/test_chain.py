"""A new project's five stages on eight GPUs under ZeRO-3, compared with one process on the CPU."""

import json
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.manifest import read_manifest
from tests.support.null_cuda.node import Node
from tests.support.null_runs import environment_of, events, fallbacks, logged, run, write_model
from tests.support.same_runs import timeless

pytestmark = pytest.mark.timeout(3600)  # the first test waits for the whole chain

# Eight divides neither the model's sizes, nor the batches, nor the held-out rows.
SIZE = """# @package _global_
defaults:
  - /launch: gpus8
  - /deepspeed: zero3

vars: {runs: runs}
logging: {tensorboard: false}
optim: {lr: 1.0e-2}
deepspeed: # by default, ZeRO-3 would keep all tensors of so small a model gathered
  json: {zero_optimization: {stage3_param_persistence_threshold: 40, stage3_max_reuse_distance: 0}}

stages:
  sft:
    model: {path: model}
    data: {limit: 203, template: hh, validation_split_percentage: 10}
    generation: {num_prompts: 3, max_new_tokens: 6}
    train: {max_steps: 4, global_batch_size: 21}
  rm:
    data: {limit: 75}
    train: {max_steps: 3, global_batch_size: 13}
  ppo:
    generation: {max_new_tokens: 6}
    ppo: {num_iterations: 4, rollout_batch_size: 22, num_mini_batches: 2, ppo_epochs: 1, missing_eos: none}
    data: {num_held_out: 11}
    train: {save_every: 2, eval_every: 4}
  raft:
    generation: {max_new_tokens: 6}
    raft: {num_iterations: 1, batch_size: 13, top_fraction: 0.25, missing_eos: none}
    data: {num_held_out: 5}
  evaluate:
    generation: {max_new_tokens: 6}
    data: {limit: 5}
"""
TRAINING_STAGES = ("sft", "rm", "ppo", "raft")


class Project(NamedTuple):
    """killed: PPO's metrics when it was killed; resumed: the output of the second call."""

    node: Node
    folder: Path
    killed: list
    resumed: str

    def run_dir(self, name):
        return self.folder / "runs" / name

    def on_cpu(self, stage, *words):
        """Repeat a stage on the same inputs in one process, by default in fp32."""
        run_dir = self.folder / "cpu" / stage
        command = ["rlhf", stage, "conf=conf/chain.yaml", "size=uneven", "launch.num_processes=1", f"run_dir={run_dir}"]
        run(None, [*command, *words], self.folder)
        return run_dir


def kill_in_ppo(node, folder):
    """Kill the chain with all its processes when PPO is one iteration past its checkpoint."""
    log = folder / "killed.log"
    with log.open("w") as file:
        command = ["./run.sh", "size=uneven"]
        chain = psutil.Popen(command, cwd=folder, env=environment_of(node), stdout=file, stderr=subprocess.STDOUT)
    try:
        while 3 not in logged(folder / "runs/ppo", "step"):
            assert chain.poll() is None, log.read_text()
            time.sleep(0.1)
    finally:
        if chain.poll() is None:
            processes = [chain, *chain.children(recursive=True)]
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            psutil.wait_procs(processes, timeout=30)


@pytest.fixture(scope="module")
def project(usual_node, tmp_path_factory):
    folder = tmp_path_factory.mktemp("chain") / "project"
    node = usual_node._replace(num_gpus=8, events=folder.with_name("events.txt"))
    run(None, ["rlhf", "init", str(folder)])
    write_model(folder / "model")
    (folder / "conf/size/uneven.yaml").write_text(SIZE)
    kill_in_ppo(node, folder)
    killed = read_metrics(folder / "runs/ppo")
    node.events.unlink()  # from here on, they are those of PPO and RAFT
    return Project(node, folder, killed, run(node, ["./run.sh", "size=uneven"], folder))


def test_all_stages_finish_on_their_fast_paths(project):
    for name in (*TRAINING_STAGES, "rm_merged"):
        assert read_manifest(project.run_dir(name))["status"] == "complete", name
        assert fallbacks(project.run_dir(name)) == [], name
    for name in TRAINING_STAGES:
        assert read_manifest(project.run_dir(name))["world_size"] == 8
        assert StoredRun.open(project.run_dir(name)).config["deepspeed"]["json"]["zero_optimization"]["stage"] == 3
    assert {"graph", "compiled", "_varlen_attn", "_varlen_attn_backward", "_fused_adamw_"} <= events(project.node)


def test_a_killed_ppo_repeats_its_lost_iteration_exactly(project):
    assert "resumed from step_00000002" in project.resumed
    assert [line["step"] for line in project.killed] == [0, 1, 2, 3]
    found = read_metrics(project.run_dir("ppo"))
    assert [line["step"] for line in found] == [0, 1, 2, 3, 4]
    if not project.node.is_real:  # whose kernels add in any order
        assert timeless(found[3]) == timeless(project.killed[3])


@pytest.mark.parametrize(("stage", "num_steps"), [("sft", 4), ("rm", 3)])
def test_supervised_losses_are_those_of_the_cpu(project, stage, num_steps):
    found = project.run_dir(stage)
    expected = project.on_cpu(stage, "model.dtype=bf16")  # Adam magnifies the difference from fp32
    assert len(logged(expected, "loss")) == num_steps
    for name in "loss", "eval_loss":
        assert logged(expected, name), name
        assert logged(found, name) == pytest.approx(logged(expected, name), rel=0.002), name
    # At this rate, rounding alone changes the reward model's third gradient by up to 13%.
    assert logged(found, "grad_norm")[:2] == pytest.approx(logged(expected, "grad_norm")[:2], rel=0.05)


def responses(run_dir):
    path = run_dir / "rollouts/iteration_00000001.jsonl"
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    return [((row["prompt"], row["response"]), row["reward/model"]) for row in rows]


@pytest.mark.parametrize("stage", ["ppo", "raft"])
def test_first_responses_and_rewards_are_those_of_the_cpu(project, stage):
    """In bf16, a token can win that was a close second, and the rest of that response then differs."""
    found = responses(project.run_dir(stage))
    expected = responses(project.on_cpu(stage, f"{stage}.num_iterations=1"))
    pairs = [(a, b) for (text, a), (other, b) in zip(found, expected, strict=True) if text == other]
    assert len(pairs) >= 0.75 * len(expected)
    rewards = [reward for _, reward in expected]
    assert max(abs(a - b) for a, b in pairs) < 0.05 * (max(rewards) - min(rewards))


def test_the_policies_are_evaluated_on_a_gpu(project):
    command = ["rlhf", "evaluate", "conf=conf/chain.yaml", "size=uneven", "launch.num_processes=1"]
    run(project.node, command, project.folder)
    assert read_manifest(project.run_dir("evaluation"))["metrics"]["policies"] == 3
    assert fallbacks(project.run_dir("evaluation")) == []

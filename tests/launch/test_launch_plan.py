"""What is decided before any rank starts: devices, nodes, world sizes, environments, command lines."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from rlhf_cli.errors import ConfigError
from rlhf_cli.launch import agent
from rlhf_cli.launch.launcher import AGENT_COMMAND, run_job, slurm_command
from rlhf_cli.launch.layout import Layout, layout, num_processes, threads_per_rank
from rlhf_cli.node.gpus import count_visible, installed_gpus
from rlhf_cli.options.schema import LaunchConfig


@pytest.fixture(autouse=True)
def no_slurm_no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [*os.environ]:
        if name.startswith(("SLURM_", "PET_", "SKYPILOT_")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")


def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, **scripts: str) -> None:
    """Put executables of these names and shell lines first on PATH."""
    folder = tmp_path / "bin"
    folder.mkdir(exist_ok=True)
    for name, line in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{line}\n")
        (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")


def test_gpus_are_counted_without_torch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    counts = {
        "0,1": 2, "3": 1, "0,7,1": 1, "-1": 0, "NoDevFiles": 0, "GPU-8932f937,MIG-c7ba": 2, " 1 , 2 ": 2,
    }  # fmt: skip  # 7 names nothing and hides what follows
    assert {chosen: count_visible(chosen, installed=4) for chosen in counts} == counts
    for name in ("nvidia0", "nvidia1", "nvidia2", "nvidiactl", "nvidia-uvm"):
        (tmp_path / name).touch()
    programs(tmp_path, monkeypatch, **{"nvidia-smi": "exit 9"})  # no driver to talk to
    assert installed_gpus(tmp_path) == 3
    listing = "printf 'GPU 0: A100 (UUID: GPU-1)\\n  MIG 1g.5gb Device 0: (UUID: MIG-2)\\nGPU 1: A100 (UUID: GPU-3)\\n'"
    programs(tmp_path, monkeypatch, **{"nvidia-smi": listing})
    assert installed_gpus(tmp_path) == 2
    assert num_processes(LaunchConfig(num_processes=8)) == 8, "on CPU"
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    assert num_processes(LaunchConfig()) == 1
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    assert num_processes(LaunchConfig()) == 2
    with pytest.raises(ConfigError, match=r"launch\.num_processes: 3 ranks need as many GPUs, 2 are visible"):
        num_processes(LaunchConfig(num_processes=3))


def test_hyper_threads_count_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for cpu, siblings in enumerate(["0,4", "1,5", "2,6", "3,7"] * 2):
        (tmp_path / f"cpu{cpu}" / "topology").mkdir(parents=True)
        (tmp_path / f"cpu{cpu}" / "topology" / "thread_siblings_list").write_text(siblings + "\n")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)))
    assert [threads_per_rank(ranks, tmp_path) for ranks in (1, 2, 3, 9)] == [4, 2, 1, 1]
    assert threads_per_rank(2, tmp_path / "nowhere") == 4, "no topology: each processor is a core"


def test_hostfile(tmp_path: Path) -> None:
    path = tmp_path / "hosts"
    path.write_text("# two machines\nnode1 slots=8\n\nnode2  slots=4 # half of it\n")
    assert layout(LaunchConfig(hostfile=str(path))) == Layout("ssh", [8, 4], ["node1", "node2"])
    assert sum(layout(LaunchConfig(hostfile=str(path), num_processes=4)).ranks) == 8
    with pytest.raises(ConfigError, match=r"5 ranks per node, but .*hosts has node2 slots=4"):
        layout(LaunchConfig(hostfile=str(path), num_processes=5))
    for text, problem in (
        ("node1 slots=8\nnode2\n", ":2: got 'node2'; allowed: NAME slots="),
        ("node1 slots=8\nnode1 slots=8\n", ":2: node1 is listed twice"),
        ("-oProxyCommand=x slots=8\n", ":1: got"),
        ("# nothing\n", "lists no node"),
    ):
        path.write_text(text)
        with pytest.raises(ConfigError, match=r"launch\.hostfile: .*hosts.*" + problem):
            layout(LaunchConfig(hostfile=str(path)))


PET = {"PET_NNODES": "2", "PET_NODE_RANK": "1", "MASTER_ADDR": "job-master-0", "MASTER_PORT": "23456"}
SKYPILOT = {"SKYPILOT_NUM_NODES": "2", "SKYPILOT_NODE_RANK": "0", "SKYPILOT_NODE_IPS": "10.0.0.1\n10.0.0.2"}


@pytest.mark.parametrize(
    ("variables", "launch", "expected"),
    [
        (PET, {}, Layout("local", [4, 4], node=1, master_addr="job-master-0", master_port=23456)),
        (SKYPILOT, {}, Layout("local", [4, 4], master_addr="10.0.0.1")),
        (SKYPILOT | {"SKYPILOT_NUM_NODES": "1"}, {}, Layout("local", [4])),
        ({}, {"nodes": 3, "node_rank": 2}, Layout("local", [4, 4, 4], node=2)),
        ({}, {"nodes": 3}, r"node_rank: is not set; .* 3 nodes .* 0 to 2 .*PET_NODE_RANK"),
        ({}, {"nodes": 3, "node_rank": 3}, r"node_rank: is 3; .* 3 nodes"),
        ({"TORCHELASTIC_RUN_ID": "none", "GROUP_RANK": "1", "GROUP_WORLD_SIZE": "2"}, {}, "launcher: torchrun "),
        ({"PET_NNODES": "1:4"}, {}, r"nodes: PET_NNODES is '1:4'; allowed: "),
    ],
)
def test_the_same_command_on_every_node(
    variables: dict[str, str], launch: dict[str, int], expected: Layout | str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in variables.items():
        monkeypatch.setenv(name, text)
    config = LaunchConfig(num_processes=4, **launch)  # type: ignore[arg-type]
    if isinstance(expected, str):
        with pytest.raises(ConfigError, match=rf"launch\.{expected}"):
            layout(config)
        return
    assert layout(config) == expected
    if variables:  # a stage that is one process
        assert layout(None) == Layout("local", [1, 0][: len(expected.ranks)], node=expected.node)


def test_the_environment_of_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("OMP_NUM_THREADS", "GOMP_SPINCOUNT", "OMP_WAIT_POLICY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("RLHF_STORE", "x")  # of a run that this one is part of
    job = agent.NodeJob("run", "module", [4, 2], 1, 1.0, host="node2")
    assert job.first_rank == 4
    env = agent.rank_environment(job, {"MASTER_ADDR": "node1"})
    assert (env["WORLD_SIZE"], env["LOCAL_WORLD_SIZE"], env["MASTER_ADDR"]) == ("6", "2", "node1")
    assert (env["OMP_NUM_THREADS"], env["GOMP_SPINCOUNT"]) == (str(threads_per_rank(2)), agent.SPIN_COUNT)
    assert "RLHF_STORE" not in env
    monkeypatch.setenv("OMP_NUM_THREADS", "5")
    monkeypatch.setenv("OMP_WAIT_POLICY", "ACTIVE")
    env = agent.rank_environment(job, {})
    assert (env["OMP_NUM_THREADS"], "GOMP_SPINCOUNT" in env) == ("5", False)
    monkeypatch.setattr(agent, "visible_gpus", lambda: 2)
    with pytest.raises(ConfigError, match="4 ranks on node1 need as many GPUs, 2 are visible there"):
        agent.rank_environment(job._replace(node=0, host="node1"), {})


def test_a_slurm_allocation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What sbatch sets for the lines that the documents show, and for one that asks for too little."""
    by_slurm = LaunchConfig(launcher="slurm")
    with pytest.raises(ConfigError, match=r"launch\.launcher: slurm works inside an allocation only"):
        layout(by_slurm)
    for name, value in {"JOB_ID": "7", "NNODES": "1", "CPUS_ON_NODE": "96"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    programs(tmp_path, monkeypatch, srun="exit 0")
    assert layout(LaunchConfig()).how == "local"
    monkeypatch.setenv("SLURM_NNODES", "3")
    assert layout(LaunchConfig()) == Layout("slurm", [1, 1, 1])
    monkeypatch.setenv("SLURM_NTASKS_PER_NODE", "2")
    assert sum(layout(LaunchConfig()).ranks) == 6
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "8")
    assert sum(layout(LaunchConfig()).ranks) == 24
    assert sum(layout(LaunchConfig(num_processes=4)).ranks) == 12
    command = slurm_command(2)
    assert {"--nodes=2", "--ntasks=2", "--cpus-per-task=96", "--gpus-per-node=8", "--overlap"} < set(command)
    assert command[-3:] == AGENT_COMMAND
    monkeypatch.setenv("SLURM_JOB_CPUS_PER_NODE", "96,64")  # every node has to have them
    assert "--cpus-per-task=64" in slurm_command(2)
    monkeypatch.setenv("SLURM_JOB_CPUS_PER_NODE", "2(x2)")  # --ntasks-per-node=1 and nothing else
    with pytest.raises(ConfigError, match=r"num_processes: 8 ranks .* 2 CPUs"):
        layout(by_slurm)
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "3")
    with pytest.raises(ConfigError, match="srun has started this command 3 times"):
        layout(LaunchConfig())
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match="needs the program srun"):
        slurm_command(2)


def allocate(monkeypatch: pytest.MonkeyPatch, **variables: str) -> None:
    monkeypatch.setenv("SLURMD_NODENAME", "node1")
    for name, value in ({"JOB_ID": "7", "NNODES": "2", "GPUS_ON_NODE": "8"} | variables).items():
        monkeypatch.setenv(f"SLURM_{name}", value)


@pytest.mark.parametrize(
    ("name", "value"), [("GPUS", "a100:16"), ("GPUS_PER_SOCKET", "a100:4"), ("GRES", "gpu:a100:8")]
)
def test_srun_gets_no_typed_gpu_request_next_to_ours(name, value, tmp_path, monkeypatch) -> None:
    allocate(monkeypatch, **{name: value})
    programs(tmp_path, monkeypatch, srun=f'{{ echo "$*"; env | grep ^SLURM_; }} > {tmp_path}/srun; exit 1')
    run_job(tmp_path / "run", LaunchConfig())
    received = (tmp_path / "srun").read_text()
    assert "--gpus-per-node=8" in received
    assert "SLURM_JOB_ID=7" in received
    assert "a100" not in received


def test_gpus_spread_unevenly_are_not_left_idle(monkeypatch) -> None:
    allocate(monkeypatch, GPUS="a100:12", GPUS_ON_NODE="4")
    with pytest.raises(ConfigError, match=r"12 GPUs .* --gpus-per-node"):
        layout(LaunchConfig())
    assert layout(LaunchConfig(num_processes=4)).ranks == [4, 4]


@pytest.mark.parametrize(("nodes", "how"), [("1", "local"), ("2", "slurm")])
def test_the_shell_of_srun_pty_counts_as_one_start(nodes, how, monkeypatch) -> None:
    allocate(monkeypatch, NNODES=nodes, STEP_NUM_TASKS="8", PTY_PORT="40000", PROCID="0")
    assert layout(LaunchConfig()).how == how
    assert layout(None).ranks == [1]
    monkeypatch.setenv("SLURM_PROCID", "1")  # srun --pty rlhf ...: the other tasks must not run it too
    with pytest.raises(ConfigError, match="8 times"):
        layout(LaunchConfig())

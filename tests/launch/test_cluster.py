"""Jobs on several machines: a real Slurm, a hostfile with ssh, the same command on each (support/cluster.sh)."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from rlhf_cli.launch.launcher import SAME_SIGNAL_SECONDS
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.manifest import read_manifest
from tests.support.command_line import RLHF
from tests.support.launch_case import PATIENCE, ROOT, Job, until
from tests.support.stage_cases import words, write_dialogues

NEEDED = ("slurmctld", "slurmd", "srun", "munged", "sshd", "ssh", "nsenter", "ip")
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.distributed,
    pytest.mark.skipif(
        os.geteuid() != 0 or any(shutil.which(name) is None for name in NEEDED),
        reason="needs root and Debian's slurmctld slurmd slurm-client munge openssh-server iproute2",
    ),
]
WAYS = ("slurm", "ssh", "nodes")
LAUNCHER = [sys.executable, "-m", "tests.support.launch_case"]


class Cluster:
    """Machines login, node1, node2, which share the disk."""

    def __init__(self, folder: Path):
        script = ["bash", str(ROOT / "tests" / "support" / "cluster.sh")]
        self.on = [*script, "on", str(folder)]
        self.life = subprocess.Popen([*script, "up", str(folder)], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.life.stdout is not None
        assert self.life.stdout.readline() == b"up\n"

    def run(self, machine: str, *command: str) -> str:
        command = (*self.on, machine, *command)
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=PATIENCE)
        assert done.returncode == 0, done.stderr
        return done.stdout


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    probe = ["unshare", "--net", "--uts", "--mount", "--pid", "--fork", "ip", "link", "add", "br0", "type", "bridge"]
    probed = subprocess.run(probe, capture_output=True, text=True)
    if probed.returncode:
        pytest.skip(f"needs the right to make networks and machines: {probed.stderr.strip()}")
    made = Cluster(tmp_path_factory.mktemp("cluster"))
    yield made
    made.life.communicate(timeout=PATIENCE)  # closes its standard input


class ClusterJob(Job):
    """A command on two machines with so many ranks each. launchers: one, or one on each machine for `nodes`; shown: the
    file in which each has its output."""

    def __init__(self, cluster: Cluster, way: str, run_dir: Path, command: list[str], ranks: int = 2):
        self.run_dir = run_dir
        hosts = run_dir.parent / "hosts"
        hosts.write_text(f"node1 slots={ranks}\nnode2 slots={ranks}\n")
        salloc = ["salloc", "--quiet", "--nodes=2", "--cpus-per-task=4"]
        count = f"launch.num_processes={ranks}"
        each = [*command, count, "launch.nodes=2"]
        starts = {
            "slurm": [("login", [*salloc, *command, count])],
            "ssh": [("login", [*command, f"launch.hostfile={hosts}"])],
            "nodes": [(f"node{node + 1}", [*each, f"launch.node_rank={node}"]) for node in (0, 1)],
        }[way]
        # What a batch script may have exported for another program.
        env = os.environ | {"RANK": "7", "LOCAL_RANK": "7", "WORLD_SIZE": "9"}
        self.shown = [run_dir.parent / f"shown_{number}" for number in range(len(starts))]
        self.launchers = [
            subprocess.Popen(
                [*cluster.on, machine, *words], cwd=ROOT, env=env, stdout=shown.open("w"), stderr=subprocess.STDOUT
            )
            for (machine, words), shown in zip(starts, self.shown, strict=True)
        ]
        self.launcher, self._shown = self.launchers[0], self.shown[0]

    def wait(self, seconds: float = PATIENCE) -> int:
        """The exit code, the same on all machines."""
        (code,) = {launcher.wait(seconds) for launcher in self.launchers}
        return code


def make_run(run_dir: Path, action: dict[str, Any]) -> Path:
    """A run directory for ranks without torch."""
    run_dir.mkdir()
    (run_dir / "config.yaml").write_text(yaml.safe_dump(action))
    return run_dir


def fake_ranks(cluster: Cluster, way: str, tmp_path: Path, action: dict[str, Any]) -> ClusterJob:
    run_dir = make_run(tmp_path / "run", action)
    return ClusterJob(cluster, way, run_dir, [*LAUNCHER, str(run_dir)])


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.exhaustive_cases("nodes")
def test_a_killed_rank_is_named_although_others_speak_first_or_hang(cluster: Cluster, tmp_path: Path, way: str) -> None:
    job = fake_ranks(cluster, way, tmp_path, {"do": "kill", "rank": 3})
    assert job.wait() == 1, job.output
    assert "error: rank 3 was killed by SIGKILL: probably out of memory" in job.output
    envs = [yaml.safe_load((job.run_dir / f"env_{rank}").read_text()) for rank in range(4)]
    assert [(env["RANK"], env["LOCAL_RANK"], env["WORLD_SIZE"]) for env in envs] == [
        (str(rank), str(rank % 2), "4") for rank in range(4)
    ]
    assert {env["MASTER_ADDR"] for env in envs} == {"10.77.0.11"}, "not 127.0.1.1, which /etc/hosts has for node1"
    assert {env["GLOO_SOCKET_IFNAME"] for env in envs} == {"eth0"}
    assert len({env["MASTER_PORT"] for env in envs}) == 1


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.exhaustive_cases("slurm", "ssh")
def test_ctrl_c_saves_and_a_second_one_ends_all_machines(cluster: Cluster, tmp_path: Path, way: str) -> None:
    job = fake_ranks(cluster, way, tmp_path, {"do": "train", "deaf": 2})
    job.wait_for_files(*(f"in_loop_{rank}" for rank in range(4)))
    # Where the same command runs on each machine, one of them is told.
    machine = "node2" if way == "nodes" else "login"
    interrupt = ["kill", "-INT", (job.run_dir / f"pid_launcher_{machine}").read_text()]
    cluster.run(machine, *interrupt)
    until(lambda: all((job.run_dir / f"saved_{rank}").exists() for rank in (0, 1, 3)))
    assert "stopping: saving progress" in job.shown[-1].read_text()
    deaf = (job.run_dir / "pid_2").read_text()
    assert cluster.run("node2", "ps", "-o", "pid=", "-p", deaf).split() == [deaf]
    time.sleep(SAME_SIGNAL_SECONDS)
    cluster.run(machine, *interrupt)
    assert job.wait() == 130, job.output
    assert "saved\n" in job.output, "rank 0's own message"
    assert cluster.run("node2", "sh", "-c", f"ps -o pid= -p {deaf} || true") == ""


@pytest.mark.exhaustive
def test_signals_of_slurm_let_every_rank_save_and_the_job_runs_again(cluster: Cluster, tmp_path: Path) -> None:
    run_dir = make_run(tmp_path / "run", {"do": "train"})
    command = f"{' '.join(LAUNCHER)} {run_dir} launch.num_processes=1; code=$?; echo $code >> {run_dir}/code"
    command += "; [ $code != 143 ] || scontrol requeue $SLURM_JOB_ID; exit $code"  # the job script of 0.8.0
    sbatch = ["sbatch", "--parsable", "--nodes=2", "--output=/dev/null", "--exclusive", "--requeue", "--wrap", command]
    number = cluster.run("login", *sbatch).strip()

    def wait_for(name: str) -> None:
        """Until both ranks have left this file; it is removed."""
        files = [run_dir / f"{name}_{rank}" for rank in range(2)]
        until(lambda: all(file.exists() for file in files))
        for file in files:
            file.unlink()

    wait_for("in_loop")
    cluster.run("login", "scancel", "--signal=TERM", number)  # as sbatch --signal=TERM@300 does
    wait_for("saved")
    wait_for("in_loop")
    assert (run_dir / "code").read_text() == "143\n"
    cluster.run("login", "srun", "--partition=urgent", "--exclusive", "--nodes=2", "true")  # preempts it
    wait_for("saved")
    wait_for("in_loop")
    cluster.run("login", "scancel", number)


@pytest.mark.parametrize("launcher", ["local", "slurm"])
@pytest.mark.exhaustive_cases("local")
def test_the_manuals_job_script_saves_and_requeues(cluster, tmp_path, launcher):
    run_dir = make_run(tmp_path / "run", {"do": "train"})
    manual = (ROOT / "docs/topics/clusters.md").read_text()
    (tmp_path / "job.sh").write_text(re.search("(#!/bin/bash.*?)```", manual, re.DOTALL)[1])
    stage = f"{' '.join(LAUNCHER)} {run_dir} launch.num_processes=1 launch.launcher={launcher}"
    (tmp_path / "stages.sh").write_text(f"echo started\n{stage}\necho next stage\n")
    log = tmp_path / "log"
    options = ["--parsable", "--gpus-per-node=1", "--ntasks-per-node=1", "--cpus-per-task=1", f"--output={log}"]
    number = cluster.run("login", "sbatch", *options, f"{tmp_path}/job.sh", "bash", f"{tmp_path}/stages.sh").strip()
    until((run_dir / "in_loop_0").exists)
    (run_dir / "in_loop_0").unlink()
    cluster.run("login", "scancel", "--batch", "--signal=USR1", number)  # as before the time limit
    until((run_dir / "in_loop_0").exists)
    assert re.findall("^(started|saved|next stage)$", log.read_text(), re.MULTILINE) == ["started", "saved", "started"]
    cluster.run("login", "scancel", number)
    until(lambda: "JobState=CANCELLED" in cluster.run("login", "scontrol", "show", "job", number))


@pytest.mark.exhaustive
def test_an_allocation_gives_all_its_gpus_to_the_ranks(cluster: Cluster, tmp_path: Path) -> None:
    """Also when the launcher runs on a machine that has none, and when they were asked for by task."""
    for options in ["--gpus-per-node=2", "--cpus-per-task=2"], ["--gpus-per-task=1", "--ntasks-per-node=2"]:
        run_dir = make_run(tmp_path / options[0], {"do": "talk"})
        cluster.run("login", "salloc", "--quiet", "--nodes=2", *options, *LAUNCHER, str(run_dir))
        envs = [yaml.safe_load(path.read_text()) for path in run_dir.glob("env_*")]
        assert [env["SLURM_GPUS_ON_NODE"] for env in envs] == ["2"] * 4


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_run_goes_on_with_the_same_command_on_each_machine(
    cluster: Cluster, run_on_ranks: Any, tmp_path: Path
) -> None:
    """A real sft, begun by two ranks of one machine."""
    data, run_dir = write_dialogues(tmp_path / "rows.jsonl"), tmp_path / "run"
    options = lambda steps: words(data, train__max_steps=steps, train__save_every=3, model__arch__num_layers=4)
    run_on_ranks(2, "tests.support.stage_cases:run_sft", run_dir=str(run_dir), overrides=options(3))
    for said in "resumed from step_00000003", "finished already":
        job = ClusterJob(cluster, "nodes", run_dir, [*RLHF, "sft", *options(6), f"run_dir={run_dir}"], ranks=1)
        assert job.wait() == 0, job.output
        assert said in job.output
        assert read_manifest(run_dir)["status"] == "complete"
        assert [line["step"] for line in read_metrics(run_dir)] == list(range(1, 7))

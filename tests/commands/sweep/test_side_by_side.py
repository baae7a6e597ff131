"""Sweeps with sweep.parallel. A function stands in for each run, and a number for the installed GPUs."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

import pytest

from rlhf_cli.commands.sweep import side_by_side
from rlhf_cli.commands.sweep.command import preview_sweep, run_sweep
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch import job, layout
from rlhf_cli.node import gpus

pytestmark = pytest.mark.usefixtures("any_hub_name")

WORDS = ["model.path=org/name", "data.path=rows.jsonl", "run_dir=s", "sweep.parallel=2"]


@pytest.fixture(autouse=True)
def node(tmp_path, monkeypatch):
    """Eight GPUs and 16 cores."""
    monkeypatch.chdir(tmp_path)
    Path("rows.jsonl").write_text('{"text": "a"}\n')
    for name in [*os.environ]:
        if name.startswith(("SLURM_", "PET_", "SKYPILOT_", "OMP_NUM_THREADS", "CUDA_VISIBLE_DEVICES")):
            monkeypatch.delenv(name)
    monkeypatch.setattr(gpus, "installed_gpus", lambda: 8)
    monkeypatch.setattr(side_by_side, "threads_per_rank", lambda ranks: 16 // ranks)


def wait_for(pattern, count):
    deadline = time.monotonic() + 60
    while len(list(Path().glob(pattern))) < count:
        assert time.monotonic() < deadline
        time.sleep(0.01)


def exit_codes():
    return [json.loads(line)["exit_code"] for line in Path("s/sweep.jsonl").read_text().splitlines()]


@pytest.mark.parametrize(
    ("visible", "ranks", "expected"),
    [
        (None, "auto", ["0,1,2,3 4 2", "4,5,6,7 4 2"]),
        ("7, GPU-a,2,5,3", "auto", ["7,GPU-a 2 4", "2,5 2 4"]),
        ("4,5,6", "1", ["4 1 8", "5 1 8"]),
        ("", "2", [" 2 4", " 2 4"]),
    ],
)
def test_runs_at_the_same_time_divide_gpus_and_cores(visible, ranks, expected, monkeypatch, capsys):
    def run(composed, run_dir):
        Path(f"started_{run_dir.name}").touch()
        wait_for("started_*", 2)
        num_ranks = layout.num_processes(composed.config.launch)
        print(os.environ["CUDA_VISIBLE_DEVICES"], num_ranks, os.environ["OMP_NUM_THREADS"], end="")
        return job.Outcome(composed.config.train.seed, run_dir)

    monkeypatch.setattr(job, "run_composed", run)
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert run_sweep("sft", [*WORDS, f"launch.num_processes={ranks}", "train.seed=1,0"]) == 1
    assert sorted(capsys.readouterr().out.splitlines()) == [f"[1] {expected[0]}", f"[2] {expected[1]}"]
    assert exit_codes() == [1, 0]
    assert os.environ.get("CUDA_VISIBLE_DEVICES") == visible


def test_a_run_waits_until_its_gpus_are_free(monkeypatch):
    def run(composed, run_dir):
        claims = [Path(f"gpu_{gpu}") for gpu in os.environ["CUDA_VISIBLE_DEVICES"].split(",")]
        assert len(claims) == composed.config.launch.num_processes
        for claim in claims:
            claim.touch(exist_ok=False)
        time.sleep(0.1)
        for claim in claims:
            claim.unlink()
        return job.Outcome(0, run_dir)

    monkeypatch.setattr(job, "run_composed", run)
    assert run_sweep("sft", [*WORDS, "launch.num_processes=2,8,4"]) == 0


def test_a_dry_run_sees_the_gpus_of_one_run(monkeypatch):
    seen = []
    monkeypatch.setattr(job, "dry_run", lambda stage, words: seen.append(gpus.visible_gpus()) or 0)
    assert preview_sweep("sft", [*WORDS, "train.seed=1,2"], job.dry_run) == 0
    assert seen == [4, 4]


@pytest.mark.parametrize(("signum", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGUSR2, 143)])
def test_a_signal_stops_every_run_and_starts_no_other(signum, code, monkeypatch):
    def run(composed, run_dir):
        signal.pthread_sigmask(signal.SIG_BLOCK, [signum])
        Path(f"started_{os.getpid()}").touch()
        wait_for("started_*", 2)
        if composed.config.train.seed == 1:
            os.kill(os.getppid(), signum)
        received = signal.sigtimedwait([signum], 60)
        return job.Outcome(0 if received else 1, run_dir)  # as when the signal comes after the last step

    monkeypatch.setattr(job, "run_composed", run)
    assert run_sweep("sft", [*WORDS, "train.seed=1,2,3"]) == code
    assert exit_codes() == [0, 0]
    assert not any(Path("/proc", path.name.removeprefix("started_")).exists() for path in Path().glob("started_*"))


@pytest.mark.parametrize(
    "variables",
    [
        {"CUDA_VISIBLE_DEVICES": "0"},
        {"SLURM_JOB_ID": "1", "SLURM_NNODES": "2", "SLURM_GPUS_ON_NODE": "8"},
        {"PET_NNODES": "2", "PET_NODE_RANK": "0"},
    ],
)
def test_parallel_runs_need_one_node_with_enough_gpus(variables, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError) as caught:
        run_sweep("sft", [*WORDS, "train.seed=1,2"])
    assert [problem.key for problem in caught.value.problems] == ["sweep.parallel"]
    assert not Path("s").exists()

"""A rank without torch: `python -m tests.support.launch_worker CONFIG` does what its config says."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import yaml

from rlhf_cli.distributed.process import RankProcess, RestartRequested, end_rank, report_failure, start_rank

ENVIRONMENT = (
    *("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "GLOO_SOCKET_IFNAME"),
    "SLURM_GPUS_ON_NODE",
)
PEER_LOST = "Connection closed by peer [127.0.0.1]:1234"


def train(me: RankProcess, run_dir: Path, deaf: bool = False) -> None:
    """A loop that saves when asked to stop, unless it is deaf."""
    me.watch.loop_started()
    (run_dir / f"in_loop_{me.rank}").touch()
    while deaf or not me.watch.requested:
        time.sleep(0.01)
    (run_dir / f"saved_{me.rank}").write_text(str(me.watch.requested))


def act(config: dict[str, Any], me: RankProcess, run_dir: Path) -> None:
    """rank: the one that does what is asked for; all of them where none is named."""
    (run_dir / f"pid_{me.rank}").write_text(str(os.getpid()))
    (run_dir / f"env_{me.rank}").write_text(yaml.safe_dump({name: os.environ.get(name) for name in ENVIRONMENT}))
    reports = lambda: len(list((run_dir / "logs").glob("error_rank_*.json")))
    if config.get("completes") and me.rank == config["rank"]:
        (run_dir / "checkpoints/.tmp-step_00000001").mkdir(parents=True)
        alarms = [{"name": "hardly_moved", "step": 0, "message": "a warning about the result"}]
        (run_dir / "manifest.json").write_text(json.dumps({"status": "complete", "alarms": alarms}))
    match config["do"], me.rank == config.get("rank", me.rank):
        case "talk", _:
            print("chatter on stdout")
            os.system("echo chatter from a child >&2")
            print(f"hello from rank {me.rank} tty={me.terminal.isatty()}", file=me.terminal, flush=True)
            return
        case "progress", _:
            from rlhf_cli.reporting.display import Display  # imports torch, which takes seconds

            display = Display(me.terminal, "auto", "sft")
            print(f"width={display.console.width}")
            display.start(0, 3)
            for step in range(3):
                display.say(f"message {step}")
                display.step(step + 1, {"loss": "1.5"})
                time.sleep(0.15)  # the bar is drawn ten times a second
            display.stop()
            return
        case "restart", is_failing:
            with (run_dir / f"starts_{me.rank}").open("a") as starts:
                num_restarts = starts.tell()
                starts.write("x")
            if num_restarts == config["times"]:
                return
            if is_failing:
                raise RestartRequested("no memory")
        case "crash", True:
            raise ValueError("the sum is odd")
        case "crash", False:
            while not reports():  # a peer notices after the cause, and before the agent ends it
                time.sleep(0.01)
            raise RuntimeError(PEER_LOST)
        case "kill", True:
            while reports() < me.world_size - 2:
                time.sleep(0.01)
            os.kill(os.getpid(), signal.SIGKILL)
        case "kill", False if me.rank == 0:  # it hears nothing, as in a collective on GPUs: no signal interrupts it
            mutex = ctypes.create_string_buffer(64)
            for _ in range(2):
                ctypes.CDLL(None).pthread_mutex_lock(mutex)
        case "kill", False:
            raise RuntimeError(PEER_LOST)
        case "fork", _ if os.fork() == 0:
            (run_dir / f"pid_child_{me.rank}").write_text(str(os.getpid()))
            time.sleep(60)
        case "fall silent", silent:
            fall_silent(run_dir, me.rank, silent)
        case "wait before the loop", True:
            (run_dir / f"waiting_{me.rank}").touch()
            time.sleep(60)
    train(me, run_dir, deaf=me.rank == config.get("deaf"))
    print("saved", file=me.terminal, flush=True)


def wait_for(path: Path) -> None:
    while not path.exists():
        time.sleep(0.01)


def fall_silent(run_dir: Path, rank: int, silent: bool) -> None:
    """Join the others as the stages do, in a group more, which DeepSpeed makes, and wait there for the silent one."""
    import torch
    import torch.distributed as dist

    from rlhf_cli.distributed.ranks import init

    (run_dir / f"imported_{rank}").touch()
    wait_for(run_dir / f"imported_{1 - rank}")  # the imports may differ by more than the timeout
    init(timeout_seconds=3)
    group = dist.new_group(list(range(dist.get_world_size())))
    dist.all_reduce(torch.ones(1), group=group)
    (run_dir / f"joined_{rank}").touch()
    wait_for(run_dir / "inspected")
    if silent:
        os.kill(os.getpid(), signal.SIGSTOP)
    dist.all_reduce(torch.ones(1), group=group)


if __name__ == "__main__":
    run_dir = Path(sys.argv[1]).parent
    me = start_rank(run_dir)
    try:
        act(yaml.safe_load(Path(sys.argv[1]).read_text()), me, run_dir)
    except Exception as error:
        end_rank(report_failure(run_dir, error))

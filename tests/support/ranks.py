"""Several ranks for tests: processes that live as long as the pytest session and run functions by name.

They are forked from a server that has imported everything, which takes seconds, once. A function that fails or takes
too long ends them, because other ranks may hang in a collective; the next one gets new ones.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import multiprocessing
import os
import signal
import sys
import tempfile
import time
import traceback
from concurrent.futures import FIRST_EXCEPTION, ProcessPoolExecutor, wait
from multiprocessing import forkserver
from pathlib import Path
from typing import Any
from unittest import mock

from rlhf_cli.common import notices, stage_prefix
from rlhf_cli.common.files import memory_file
from rlhf_cli.common.messages import tell
from rlhf_cli.distributed.process import STORE_VARIABLE, clear_last_start
from rlhf_cli.launch.launcher import JobResult, JobStart, job_result
from rlhf_cli.launch.layout import Layout
from rlhf_cli.launch.worker import main
from rlhf_cli.reporting import next_commands
from tests.support import ROOT
from tests.support.installed_vllm import REAL_VLLM

CURRENT_TEST = "PYTEST_CURRENT_TEST"
START_SECONDS = 180.0  # imports, on a machine that may be busy
GC_THRESHOLD = 50_000  # new objects between collections; a tiny run makes millions and holds few bytes in cycles


class RankFailed(AssertionError):
    """A function raised, died or took too long on some rank; the message tells of every rank."""


class Pools:
    """run(world_size, "package.module:function", **args) -> the results in rank order.

    The function is called as function(ranks, **args) on every rank. With `checks_collectives`, ranks that enter
    different collectives fail at once, as under TORCH_DISTRIBUTED_DEBUG=DETAIL; each collective is then slower.
    """

    def __init__(self, checks_collectives: bool = False) -> None:
        self._checks_collectives = checks_collectives
        self._pools: dict[int, _Pool] = {}

    def run(self, world_size: int, function: str, timeout: float = 300.0, **kwargs: Any) -> list[Any]:
        if world_size not in self._pools:
            self._pools[world_size] = _Pool(world_size, self._checks_collectives)
        try:
            return self._pools[world_size].run(function, kwargs, timeout)
        except BaseException:
            self._pools.pop(world_size).close()
            raise

    def close(self) -> None:
        while self._pools:
            self._pools.popitem()[1].close()


def fork_context() -> Any:
    """Starts processes that have imported everything."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.support.preloaded"])
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))  # the server ignores sys.path
    variables = {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "PYTHONPATH": path}
    variables["THP_MEM_ALLOC_ENABLE"] = "1"  # huge pages for large tensors, of which simulated offloading has gigabytes
    with mock.patch.dict(os.environ, variables):  # as what is imported finds them
        for name in (stage_prefix.VARIABLE, next_commands.VARIABLE):
            os.environ.pop(name, None)  # the server outlives the command that happens to start it
        forkserver.ensure_running()
    return context


class _Pool:
    def __init__(self, world_size: int, checks_collectives: bool) -> None:
        self.folder = tempfile.TemporaryDirectory(prefix="rlhf-test-ranks-")
        places = [(rank, world_size, self.folder.name, checks_collectives) for rank in range(world_size)]
        self.workers = [ProcessPoolExecutor(1, fork_context(), _join, place) for place in places]
        self.run("builtins:str", {}, START_SECONDS)

    def run(self, function: str, kwargs: dict[str, Any], timeout: float) -> list[Any]:
        """The results, in rank order. Raises RankFailed."""
        calls = [worker.submit(_call, function, kwargs, os.environ.get(CURRENT_TEST, "")) for worker in self.workers]
        wait(calls, timeout, FIRST_EXCEPTION)
        if all(call.done() and call.exception() is None for call in calls):
            return [call.result() for call in calls]
        wait(calls, 2.0)  # others wait for the one that failed: a moment to fail by themselves, for their traceback
        ends = [(call.exception() or "finished") if call.done() else "no answer" for call in calls]
        told = [f"rank {rank}: {function}: {end}" for rank, end in enumerate(ends)]
        for log in sorted(Path(self.folder.name).glob("*.log")):
            told += [f"--- end of {log.name} ---", *log.read_text(errors="replace").splitlines()[-15:]]
        raise RankFailed("\n".join(told))

    def close(self) -> None:
        for worker in self.workers:
            for process in list(worker._processes.values()):
                process.kill()
            worker.shutdown()
        self.folder.cleanup()


def _join(rank: int, world_size: int, folder: str, checks_collectives: bool) -> None:
    """Make this process a rank."""
    global ranks
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG: a killed pytest leaves no rank behind
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.fsync = os.fstat  # no test cuts the power, and a small run would wait for the disk dozens of times
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(world_size), RLHF_STORE=f"{folder}/store")
    os.environ.update(LOCAL_WORLD_SIZE=str(world_size), MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    gc.set_threshold(GC_THRESHOLD)
    os.chdir(ROOT)
    sys.path.insert(0, str(ROOT))
    descriptor = os.open(f"{folder}/rank_{rank}.log", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    from rlhf_cli.distributed import ranks as distributed

    if checks_collectives:
        os.environ["TORCH_DISTRIBUTED_DEBUG"] = "DETAIL"
        distributed.dist.set_debug_level_from_env()  # torch read the variable before the fork
    # The real vLLM can take over a minute to start.
    ranks = distributed.init(timeout_seconds=240.0 if REAL_VLLM else 60.0)


def _call(function: str, kwargs: dict[str, Any], test: str) -> Any:
    os.environ[CURRENT_TEST] = test
    module, _, name = function.partition(":")
    notices.install(notices.Handler())  # not that of the last call's run
    try:
        return getattr(importlib.import_module(module), name)(ranks, **kwargs)
    except BaseException:  # as text: pytest's process may not be able to make it again
        raise RankFailed(traceback.format_exc()) from None
    finally:
        # DeepSpeed leaves thousands of objects behind in each run, which every later collection would search.
        gc.collect()
        gc.freeze()
        if "COVERAGE_PROCESS_CONFIG" in os.environ:  # this process will be killed
            importlib.import_module("coverage").Coverage.current().save()


# --- the one rank of a command


def run_job(run_dir: Path, launch: Any) -> JobResult:
    """In place of the launcher's: one rank, forked from a process that has imported everything."""
    clear_last_start(run_dir)
    start = JobStart(run_dir, Layout("local", [1]), time.time(), START_SECONDS)
    rank = fork_context().Process(target=_be_only_rank, args=(run_dir, os.getcwd(), dict(os.environ)))
    rank.start()
    rank.join()
    result = job_result(start, stop_signal=0)
    if result.failure:
        tell(f"error: {result.failure}")
    return result


def _be_only_rank(run_dir: Path, folder: str, environment: dict[str, str]) -> None:
    os.chdir(folder)
    os.fsync = os.fstat  # as in _join
    os.environ |= environment | {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    os.environ[STORE_VARIABLE] = f"/proc/self/fd/{memory_file('ranks')}"
    main([f"{run_dir}/config.yaml"])

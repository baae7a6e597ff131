"""The process group of a job: how a rank joins it, its device, and the collectives that stages use."""

from __future__ import annotations

import ctypes
import itertools
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from rlhf_cli.distributed.device import open_device
from rlhf_cli.distributed.process import PEER_FAILED, STORE_VARIABLE
from rlhf_cli.errors import RunFailed, message
from rlhf_cli.models.memory.errors import is_memory_error

if TYPE_CHECKING:
    from rlhf_cli.models.layout.sequence_shard import SequenceGroup

# For ranks on several nodes to import their libraries and connect; a closed port should not take launch.timeout.
CONNECT_SECONDS = 300.0
HEARTBEAT_SECONDS = 10.0
POLL_SECONDS = 0.5
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, MOST_BYTES = -1, -3, 2**31 - 1  # malloc.h; an int
# Where a run can run out of memory; see `memory_phase`.
LOADING = "loading"
SAVING = "saving"
GENERATION = "generation"
VLLM = "vLLM"  # in its own process
SCORING = "scoring"
REFERENCE = "the reference"  # or the teacher
TRAINING = "training"
TRIAL = "the trial pass"
PHASE = "rlhf_phase"  # the attribute of an exception

_pending: list[Callable[[], None]] = []  # see `before_collectives`


class Ranks(NamedTuple):
    """This process in its job.

    Attributes:
        local_rank: On its node.
        device: Its own.
        sequence: The ranks that split the same rows with this one; None without train.sequence_parallel.
    """

    rank: int
    world_size: int
    local_rank: int
    device: torch.device
    sequence: SequenceGroup | None = None

    @property
    def data_size(self) -> int:
        """Into how many parts a batch is divided for forward passes: one for each sequence-parallel group."""
        return self.world_size if self.sequence is None else self.world_size // self.sequence.size

    @property
    def data_rank(self) -> int:
        """Which of those parts is this rank's."""
        return self.rank if self.sequence is None else self.rank // self.sequence.size

    @property
    def repeats_batches(self) -> bool:
        """Whether a lower rank has the same micro-batches, and counts their results."""
        return self.sequence is not None and self.sequence.rank > 0

    @property
    def is_main(self) -> bool:
        """Whether this is rank 0, which reports and writes what is written once."""
        return self.rank == 0


def init(timeout_seconds: float) -> Ranks:
    """Join the process group that RANK, WORLD_SIZE, LOCAL_RANK and RLHF_STORE or MASTER_* describe: gloo on CPU, nccl
    on CUDA.

    A collective that is not answered within timeout_seconds raises on the ranks that wait, in every group.
    Raises RunFailed where there are GPUs that torch cannot use, or when rank 0 cannot be reached.
    """
    assert not dist.is_initialized(), "init is called once per process"
    rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    local_rank = int(os.environ["LOCAL_RANK"])
    device = own_device(local_rank)
    timeout = timedelta(seconds=timeout_seconds)
    # For groups that others make without a timeout, as DeepSpeed does for its own communication.
    distributed_c10d.default_pg_timeout = timeout
    distributed_c10d.default_pg_nccl_timeout = timeout  # type: ignore[attr-defined]
    store: Any
    if STORE_VARIABLE in os.environ:
        store = dist.FileStore(os.environ[STORE_VARIABLE], world_size)  # type: ignore[attr-defined]
    else:
        store = _connect_to_rank_0(rank, world_size, timeout_seconds)
    store.set_timeout(timeout)
    dist.init_process_group(
        backend="nccl" if device.type == "cuda" else "gloo",
        timeout=timeout,
        rank=rank,
        world_size=world_size,
        store=store,
    )
    return Ranks(rank, world_size, local_rank, device)


def _connect_to_rank_0(rank: int, world_size: int, timeout_seconds: float) -> Any:
    """The store that rank 0 serves at MASTER_ADDR and MASTER_PORT, through which ranks on several nodes connect."""
    address, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    seconds = min(timeout_seconds, CONNECT_SECONDS)
    try:
        return dist.TCPStore(  # type: ignore[attr-defined]
            address, port, world_size, rank == 0, timedelta(seconds=seconds)
        )
    except dist.DistError as error:
        if "EADDRINUSE" in str(error):
            wrong = f"port {port} is in use on {socket.gethostname()}, where rank 0 runs"
            raise RunFailed(f"{wrong}; choose another with launch.master_port") from None
        what = "was not contacted by the other ranks at" if rank == 0 else "cannot reach rank 0 at"
        wrong = f"rank {rank} {what} {address}:{port} within {seconds:g} s ({str(error).splitlines()[0]})"
        advice = "be open between the nodes; launch.master_port and launch.master_addr select another"
        raise RunFailed(f"{wrong}. That port must {advice}") from None


def own_device(local_rank: int) -> torch.device:
    """Choose this process's device and set it up: a GPU, or the CPU where none is visible.

    Raises RunFailed where there are GPUs that torch cannot use.
    """
    device = open_device(local_rank)
    if device.type == "cpu":
        keep_freed_memory()
        return device
    os.environ["LOCAL_RANK"] = str(device.index)  # DeepSpeed takes it for the device's index
    return device


def keep_freed_memory() -> None:
    """Have malloc keep large blocks for the next ones. By default it hands them back to the kernel, which clears every
    page anew: a third of the time of ppo's updates of a small model. Settings of the user's stay."""
    if any(name == "GLIBC_TUNABLES" or name.startswith("MALLOC_") for name in os.environ):
        return
    with suppress(AttributeError):  # another C library than glibc
        mallopt = ctypes.CDLL(None).mallopt
        # Before glibc 2.35 the first is refused; the second alone would do harm.
        if mallopt(M_MMAP_THRESHOLD, MOST_BYTES):
            mallopt(M_TRIM_THRESHOLD, MOST_BYTES)


def out_of_memory(error: BaseException | None) -> BaseException | None:
    """The out-of-memory error that `error` is or was raised from.

    Such an error must end its rank without any further collective, because the other ranks may be inside one.
    """
    while error is not None:
        if is_memory_error(error):
            return error
        error = error.__cause__ or error.__context__
    return None


@contextmanager
def memory_phase(name: str) -> Iterator[None]:
    """Name a phase for the profiler and for running out of memory. The innermost counts, or else TRAINING."""
    try:
        with torch.profiler.record_function(name):
            yield
    except Exception as error:
        if (cause := out_of_memory(error)) is not None:
            vars(cause).setdefault(PHASE, name)
        raise


@contextmanager
def before_collectives(finish: Callable[[], None]) -> Iterator[None]:
    """Inside, every collective of this module first calls `finish`, which completes those that other ranks wait in.

    Only the innermost one is called. All ranks enter and leave together.
    """
    _pending.append(finish)
    try:
        yield
    finally:
        _pending.pop()


def _finish_pending() -> None:
    if _pending:
        _pending[-1]()


def barrier() -> None:
    _finish_pending()
    if dist.get_backend() == "nccl":
        dist.barrier(device_ids=[torch.cuda.current_device()])
    else:
        dist.barrier()


def sum_over_ranks(tensor: torch.Tensor) -> torch.Tensor:
    """The elementwise sum over all ranks, as a new tensor of the same shape; the same on every rank."""
    _finish_pending()
    total = tensor.detach().clone()
    dist.all_reduce(total, op=dist.ReduceOp.SUM)
    return total


def sum_over_batches(tensor: torch.Tensor, ranks: Ranks) -> torch.Tensor:
    """As `sum_over_ranks`, for results of micro-batches: those of a sequence-parallel group count once."""
    return sum_over_ranks(torch.zeros_like(tensor) if ranks.repeats_batches else tensor)


def any_rank(flag: bool) -> bool:
    """Whether flag is set on at least one rank; the same answer everywhere."""
    device = "cuda" if dist.get_backend() == "nccl" else "cpu"
    return bool(sum_over_ranks(torch.tensor(int(flag), device=device)))


def max_over_ranks(number: int) -> int:
    _finish_pending()
    largest = torch.tensor(number, device="cuda" if dist.get_backend() == "nccl" else "cpu")
    dist.all_reduce(largest, op=dist.ReduceOp.MAX)
    return int(largest)


def broadcast_object[T](value: T) -> T:
    """The value that rank 0 passed, on every rank."""
    _finish_pending()
    box: list[Any] = [value]
    dist.broadcast_object_list(box)
    return box[0]


def gather_objects[T](value: T) -> list[T]:
    """What each rank passed, in rank order, on every rank."""
    _finish_pending()
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def first_problem(problem: str | None) -> str | None:
    """The problem of the lowest rank that has one, on every rank."""
    return next(filter(None, gather_objects(problem)), None)


def map_over_ranks[T, Result](function: Callable[[T], Result], items: Sequence[T]) -> list[Result]:
    """Return `function` of each item, on every rank. The ranks take the items in turn, so all must pass the same ones.

    `function` must not contain a collective. A process without a process group computes all items itself.
    """
    world_size = dist.get_world_size() if dist.is_initialized() else 1
    if world_size == 1:
        return [function(item) for item in items]
    by_rank = gather_objects([function(item) for item in items[dist.get_rank() :: world_size]])
    return [by_rank[index % world_size][index // world_size] for index in range(len(items))]


# --- work that may take longer than launch.timeout


def launch_timeout() -> float:
    """The seconds that `init` was given."""
    return distributed_c10d.default_pg_timeout.total_seconds()


@contextmanager
def long_work() -> Iterator[None]:
    """Wait for all ranks after a body that may take any time on some of them, such as tokenizing a dataset.

    A collective would give up after `launch.timeout`. Here ranks wait on the store instead, for as long as a working
    rank shows that it is alive. All ranks must enter the block, and its body must not contain a collective.
    """
    with _Rendezvous().working():
        yield


def from_main[T](make: Callable[[], T]) -> T:
    """Call `make` on rank 0, however long it takes, and return its result on every rank."""
    with long_work():
        value = make() if dist.get_rank() == 0 else None
    return cast(T, broadcast_object(value))


@contextmanager
def local_first(ranks: Ranks) -> Iterator[None]:
    """Run the body on local rank 0 of each node first, then on the other ranks, which find its files in the cache.

    If the body raises on local rank 0, the others raise too instead of repeating the work. See `long_work`.
    """
    first = _Rendezvous()
    others = _Rendezvous()
    if ranks.local_rank == 0:
        with first.working():
            yield
        others.wait()
    else:
        first.wait()
        with others.working():
            yield


def prefixed_store(prefix: str) -> Any:
    """The part of the process group's store whose keys have this prefix."""
    return dist.PrefixStore(prefix, distributed_c10d._get_default_store())  # type: ignore[attr-defined]


class _Rendezvous:
    """A barrier on the process group's store. All ranks must create theirs in the same order."""

    _numbers = itertools.count()

    def __init__(self) -> None:
        _finish_pending()
        self._store = prefixed_store(f"rendezvous/{next(self._numbers)}")
        self._timeout = launch_timeout()

    @contextmanager
    def working(self) -> Iterator[None]:
        """Send heartbeats while the body runs, then wait for the other ranks."""
        done = threading.Event()

        def beat() -> None:
            while not done.wait(min(HEARTBEAT_SECONDS, self._timeout / 8)):
                self._store.add("heartbeats", 1)

        thread = threading.Thread(target=beat, name="heartbeat", daemon=True)
        thread.start()
        try:
            yield
        except BaseException as error:
            if not out_of_memory(error):  # the launcher then ends the others, whose errors would hide this one
                self._store.set("failure", message(f"{PEER_FAILED}: {type(error).__name__}: {error}"))
            raise
        finally:
            done.set()
            thread.join()
        self.wait()

    def wait(self) -> None:
        """Return when all ranks have arrived. Raises RuntimeError if one has failed or none shows any sign of life."""
        self._store.add("arrived", 1)
        heartbeats = 0
        last_change = time.monotonic()
        pause = 0.002
        while self._store.add("arrived", 0) < dist.get_world_size():
            if self._store.check(["failure"]):
                raise RuntimeError(self._store.get("failure").decode())
            if (count := self._store.add("heartbeats", 0)) > heartbeats:
                heartbeats = count
                last_change = time.monotonic()
            elif time.monotonic() - last_change > self._timeout:
                raise RuntimeError(f"timed out after {self._timeout:g} s without a sign of life from the other ranks")
            time.sleep(pause)
            pause = min(2 * pause, POLL_SECONDS)

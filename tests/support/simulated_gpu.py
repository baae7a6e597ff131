"""A CUDA device that is not there: its tensors lie in the machine's memory, and their storage carries a mark.

`install` makes a process believe in it. What a real device refuses is refused: operations over tensors of both devices,
CPU tensors in a collective (NCCL has none), `.numpy()` of a GPU tensor; `waits` lists what the host waited for. A CUDA
graph (`graphs` lists them) repeats the operations of its capture over the same tensors.
`install_shapes` is the same with shapes alone: this process is rank 0 of several, collectives do nothing, and `held`
follows the bytes that the device would hold.

Not covered: NCCL, streams, nf4, the kernels of flash attention and cuDNN, fragmentation, speed.
"""

from __future__ import annotations

import contextlib
import math
import os
import types
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from deepspeed.accelerator import cuda_accelerator, set_accelerator
from torch import Tensor
from torch.nn.attention.bias import CausalBias
from torch.overrides import TorchFunctionMode
from torch.testing._internal.distributed import fake_pg  # noqa: F401 - registers the backend
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

from rlhf_cli.distributed import ranks as distributed
from rlhf_cli.ops import compiler
from rlhf_cli.rollout.builtin import attention
from rlhf_cli.training.plan import disk
from tests.support import flash_stand_in, flex_stand_in

GPU, CPU = torch.device("cuda", 0), torch.device("cpu")
GIB = 2**30
UNTOUCHED = 2**21  # with shapes alone, CPU tensors of so many numbers are neither read nor written
BASE: Any = torch._C.TensorBase
DEVICE = BASE.device
SET_DATA = BASE.data.__set__
OUTSIDE_MODES = torch._C.DisableTorchFunction
INTEGERS = (torch.int64, torch.int32, torch.int16, torch.bool)
INDEXING = ("index", "index_put", "index_put_", "_index_put_impl_", "_unsafe_index")
COPIES = ("copy_", "_to_copy", "set_", "_foreach_copy_", "_foreach_copy")
WAITS = ("_local_scalar_dense", "nonzero", "masked_select", "equal")

waits: list[str] = []
graphs: list[Graph] = []
overwritten: list[tuple[Tensor, Tensor]] = []  # by the running capture
libraries: list[torch.library.Library] = []


class DeviceMismatch(RuntimeError):
    """CUDA's "Expected all tensors to be on the same device"."""


class _State:
    """shapes: GPU tensors have no values; depth: > 0 below the dispatcher, where Python sees places as they are; meta:
    a tensor is being made that is meant to have no values; may_wait: the host, for the device; captures: operations."""

    shapes = False
    depth = 0
    meta = False
    may_wait = True
    captures: list[Any] | None = None


def wait(what: str) -> None:
    """The host waits for the device."""
    if not _State.may_wait:
        raise RuntimeError(f"called a synchronizing CUDA operation: {what}")
    waits.append(what)


held = types.SimpleNamespace(now=0, peak=0)  # bytes on the device, now and at most


def hold(size: int) -> None:
    held.now += size
    held.peak = max(held.peak, held.now)


def on_gpu(tensor: Tensor) -> bool:
    with OUTSIDE_MODES():
        try:
            return getattr(tensor.untyped_storage(), "on_gpu", False)
        except NotImplementedError, RuntimeError:  # it has none
            return False


def real_device(tensor: Tensor) -> torch.device:
    """Where the bytes are."""
    with OUTSIDE_MODES():
        return DEVICE.__get__(tensor)


def has_no_values(tensor: Tensor) -> bool:
    return real_device(tensor).type == "meta"


def is_offloaded(tensor: Tensor) -> bool:
    return tensor.is_floating_point() and tensor.numel() >= UNTOUCHED and not has_no_values(tensor)


def unknown_values(shape: torch.Size, dtype: torch.dtype, fill: Any = torch.ones) -> Tensor:
    return (torch.empty if shape.numel() >= UNTOUCHED else fill)(shape, dtype=dtype)


def mark(tensor: Tensor, gpu: bool) -> Tensor:
    with OUTSIDE_MODES():
        storage: Any = tensor.untyped_storage()
        if _State.shapes and gpu and not on_gpu(tensor):
            size = -(-storage.nbytes() // 512) * 512  # as CUDA's allocator rounds
            hold(size)
            weakref.finalize(storage, hold, -size)
        storage.on_gpu = gpu
        return tensor


def place(dtype: torch.dtype | None) -> torch.device:
    """Where a GPU tensor really is: integers keep their values, since shapes depend on them."""
    return torch.device("meta") if _State.shapes and dtype not in INTEGERS else CPU


# --- every operation, that of the backward pass too


def tensors_in(values: Any) -> list[Tensor]:
    """Of an operation's arguments or results. Several times as fast as tree_leaves."""
    found = []
    for value in values:
        if isinstance(value, Tensor):
            found.append(value)
        elif isinstance(value, list | tuple):
            found += tensors_in(value)
    return found


class Operations(TorchDispatchMode):
    """Refuses what mixes devices, and carries the marks on to results."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with OUTSIDE_MODES():
            return self.run(func, args, kwargs or {})

    def run(self, func: Any, args: Any, kwargs: Any) -> Any:
        tensors = tensors_in((*args, *kwargs.values()))
        gpu = [on_gpu(t) for t in tensors]
        name = func._schema.name.split("::")[1]
        if func.namespace == "c10d":
            if not all(gpu) and "barrier" not in name:
                raise DeviceMismatch(f"{func}: NCCL takes no CPU tensors")
            return func(*args, **kwargs)
        if any(gpu):
            check_devices(name, args, tensors, gpu)
            if name in WAITS or (name == "copy_" and not all(gpu[:2])):
                wait(name)
        if _State.captures is not None and name.endswith("_") and func._schema.is_mutable and not _State.shapes:
            overwritten.append((args[0], mark(args[0].clone(), gpu[0])))
        _State.depth += 1
        try:
            made = self.compute(func, args, kwargs)
        finally:
            _State.depth -= 1
        if name not in ("copy_", "set_"):
            known = {t.untyped_storage()._cdata for t in tensors}
            for tensor in tensors_in([made]):
                if tensor.untyped_storage()._cdata not in known:
                    mark(tensor, any(gpu) and not _State.meta)
        if _State.captures is not None:
            _State.captures.append((func, args, kwargs, made))
        return made

    def compute(self, func: Any, args: Any, kwargs: Any) -> Any:
        if func is torch.ops.aten.mm.dtype:  # only CUDA has products with a wider result
            return torch.mm(args[0].to(args[2]), args[1].to(args[2]))
        if func is torch.ops.aten.addmm.dtype_out:
            return torch.addmm(*(tensor.to(args[3]) for tensor in args[:3]), **kwargs)
        return func(*args, **kwargs)


def check_devices(name: str, args: Any, tensors: list[Tensor], gpu: list[bool]) -> None:
    """Some of the tensors are on the GPU: raise DeviceMismatch if others may not be elsewhere."""
    if name in COPIES:
        return
    # The backward pass of an assignment, whose zeros C++ makes where the bytes really are.
    if name == "index_put" and torch._C._current_graph_task_id() != -1:
        return
    elsewhere = [t for t, g in zip(tensors, gpu, strict=True) if not g and t.dim() > 0]  # numbers are passed by value
    if name in INDEXING:  # indices may be on the CPU
        indices = {id(i) for i in args[1] if i is not None}
        elsewhere = [t for t in elsewhere if id(t) not in indices]
    elif name in ("cat", "stack"):
        elsewhere = [t for t in elsewhere if t.numel()]
    if elsewhere:
        places = [(tuple(t.shape), "cuda" if g else "cpu") for t, g in zip(tensors, gpu, strict=True)]
        raise DeviceMismatch(f"{name}: tensors on cuda and cpu: {places}")


class Layout(NamedTuple):
    shape: torch.Size
    strides: tuple[int, ...]
    dtype: torch.dtype


def signature(value: Any) -> Any:
    """All of an argument that can affect the layout of a result."""
    if isinstance(value, Tensor):
        return Layout(value.shape, value.stride(), value.dtype)
    if isinstance(value, list | tuple):
        return tuple(map(signature, value))
    return type(value), value  # 1 == 1.0 == True


class Shapes(Operations):
    """Operations over GPU tensors without values."""

    def __init__(self) -> None:
        super().__init__()
        self.layouts: dict[Any, Layout] = {}  # of results, by the operation and its arguments

    def compute(self, func: Any, args: Any, kwargs: Any) -> Any:
        """torch's kernels for shapes are slow Python, and every block and micro-batch repeats the same calls."""
        tensors = tensors_in((*args, *kwargs.values()))
        if func is torch.ops.aten.zeros.default and math.prod(args[0]) >= UNTOUCHED:
            return torch.empty(*args, **kwargs)
        if any(map(is_offloaded, tensors)) and not func.is_view:
            return self.without_touching(func, args, kwargs)
        if func.namespace != "aten" or func._schema.is_mutable or not tensors or not all(map(has_no_values, tensors)):
            return super().compute(func, args, kwargs)
        key = (func, signature(args), signature(tuple(kwargs.items())), torch.get_default_dtype())
        if layout := self.layouts.get(key):
            return torch.empty_strided(layout.shape, layout.strides, dtype=layout.dtype, device="meta")
        made = super().compute(func, args, kwargs)
        if isinstance(made, Tensor) and has_no_values(made) and made.storage_offset() == 0:
            storage = made.untyped_storage()
            is_new = all(storage._cdata != t.untyped_storage()._cdata for t in tensors)
            if is_new and storage.nbytes() == made.nbytes:
                self.layouts[key] = signature(made)
        return made

    def without_touching(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Offloaded state has addresses but no pages, since a rank of an 8B model has up to 36 GiB of it."""
        if func._schema.is_mutable:
            return args[0] if func._schema.returns else None
        target = kwargs.get("device") or CPU
        bare = tree_map(lambda a: torch.empty_like(a, device="meta") if isinstance(a, Tensor) else a, args)
        made = func(*bare, **{name: value for name, value in kwargs.items() if name != "device"})
        return made if target.type == "meta" else unknown_values(made.shape, made.dtype, torch.zeros)

    def run(self, func: Any, args: Any, kwargs: Any) -> Any:
        name = func._schema.name.split("::")[1]
        tensors = tensors_in((*args, *kwargs.values()))
        with_values = [t for t in tensors if not has_no_values(t)]
        if len(with_values) < len(tensors):
            if name == "_local_scalar_dense":  # no condition holds, every number is 0
                return torch.zeros((), dtype=args[0].dtype).item()
            if name == "equal":
                return True
            if name in ("copy_", "index_put_") and not has_no_values(args[0]):
                return args[0]
            if name == "index" and args[1][0] is not None and args[1][0].dtype == torch.bool:
                mask = args[1][0]  # if it has no values either, it selects everything
                shape = (mask.numel() if has_no_values(mask) else int(mask.sum()), *args[0].shape[mask.dim() :])
                return mark(torch.empty(shape, dtype=args[0].dtype, device="meta"), True)
            if with_values and func.namespace != "c10d":  # kernels for shapes want nothing else
                bare = {id(t): mark(t.to("meta"), on_gpu(t)) for t in with_values}
                args, kwargs = tree_map(lambda a: bare.get(id(a), a), (args, kwargs))
        return super().run(func, args, kwargs)


# --- Python's calls, where devices are named


class Calls(TorchFunctionMode):
    """Makes and moves tensors to where their mark says that they are."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if func is BASE.to:
            return move(args[0], *wanted(args[0], args[1:], kwargs))
        if func == SET_DATA and has_no_values(args[0]) and not has_no_values(args[1]):  # it is being offloaded
            return func(args[0], mark(torch.empty_like(args[1], device="meta"), on_gpu(args[1])))
        if func is Tensor.cpu:
            return move(args[0], CPU)
        if func is Tensor.cuda:
            return move(args[0], GPU)
        if func in (Tensor.numpy, Tensor.__array__) and on_gpu(args[0]):
            raise TypeError("can't convert cuda:0 device type tensor to numpy")
        if func is Tensor.tolist and on_gpu(args[0]):
            return move(args[0], CPU).tolist()
        if func is torch.nn.functional.one_hot and on_gpu(args[0]):  # C++ makes its zeros where the bytes really are
            return mark(func(mark(args[0].clone(), False), *args[1:], **kwargs), True)
        if func is torch.histc and on_gpu(args[0]) and not has_no_values(args[0]):  # only CUDA counts integers
            return func(args[0].float(), *args[1:], **kwargs).to(args[0].dtype)
        pinned = kwargs.pop("pin_memory", False)
        if kwargs.get("device") is None:
            return func(*args, **kwargs)
        device = as_device(kwargs["device"])
        if pinned and device.type == "cuda":
            raise RuntimeError("Only dense CPU tensors can be pinned")
        if device.type == "meta":
            before, _State.meta = _State.meta, True
            try:
                return func(*args, **kwargs)
            finally:
                _State.meta = before
        gpu, has_values = device.type == "cuda", func in (torch.tensor, torch.as_tensor, torch.arange)
        where = place(kwargs.get("dtype")) if gpu and not has_values else CPU
        return mark(func(*args, **kwargs | {"device": where}), gpu)


def as_device(device: Any) -> torch.device:
    return torch.device("cuda", device) if isinstance(device, int) else torch.device(device)


def wanted(tensor: Tensor, args: Any, kwargs: Any) -> tuple[torch.device | None, torch.dtype, bool]:
    """What Tensor.to is asked for: (device or None, dtype, copy)."""
    args, device = list(args), kwargs.get("device")
    if args and isinstance(args[0], Tensor):
        device, args[0] = GPU if on_gpu(args[0]) else CPU, args[0].dtype
    elif args and (args[0] is None or isinstance(args[0], str | int | torch.device)):
        device = args.pop(0)
    dtype = next((a for a in args if isinstance(a, torch.dtype)), kwargs.get("dtype")) or tensor.dtype
    flags = [a for a in args if isinstance(a, bool)]  # non_blocking, copy
    copy = flags[1] if len(flags) == 2 else kwargs.get("copy", False)
    return None if device is None else as_device(device), dtype, copy


def move(tensor: Tensor, device: torch.device | None, dtype: torch.dtype | None = None, copy: bool = False) -> Tensor:
    """Tensor.to; device None: it stays."""
    dtype, gpu = dtype or tensor.dtype, on_gpu(tensor)
    if device is None or (device.type == "cuda") == gpu:
        return tensor.to(dtype, copy=copy)
    if has_no_values(tensor) and not gpu:
        return mark(tensor.to(dtype, copy=True), True)
    if has_no_values(tensor):
        return unknown_values(tensor.shape, dtype)
    wait("copy between devices")
    return mark(tensor.to(CPU if gpu else place(dtype), dtype, copy=True), not gpu)


# --- torch.cuda


class Done:
    """A stream, the only one, or an event: nothing is ever left to do."""

    cuda_stream, device, stream_id, device_index, device_type = 0, GPU, 0, 0, 1
    __init__ = wait_stream = wait_event = record = wait = lambda self, *args, **kwargs: None
    synchronize = lambda self: wait("synchronize")
    record_event = lambda self, event=None: event or Done()
    query, is_capturing = lambda self: True, lambda self: False


class Graph:
    """What was captured: operations over tensors, without anything that Python computed beside them."""

    def __init__(self) -> None:
        self.operations: list[Any] = []
        graphs.append(self)

    def pool(self) -> Any:
        return 0, 1

    def replay(self) -> None:
        for func, args, kwargs, made in self.operations:
            for old, new in zip(tree_leaves(made), tree_leaves(func(*args, **kwargs)), strict=True):
                if isinstance(old, Tensor) and old.untyped_storage()._cdata != new.untyped_storage()._cdata:
                    old.copy_(mark(new, on_gpu(old)))


@contextlib.contextmanager
def capture(graph: Graph, pool: Any = None, capture_error_mode: str = "global") -> Iterator[None]:
    """torch.cuda.graph. Captured operations run, and what they have overwritten is then put back."""
    _State.captures, _State.may_wait = graph.operations, False
    try:
        yield
    finally:
        _State.captures, _State.may_wait = None, True
        while overwritten:
            tensor, before = overwritten.pop()
            tensor.copy_(before)


def fake_cuda() -> None:
    """torch.cuda as it answers where there is one device of 80 GiB."""
    properties = types.SimpleNamespace(
        name="simulated",
        major=9,
        minor=0,
        total_memory=80 * GIB,
        multi_processor_count=132,
        warp_size=32,
        memory_clock_rate=2_619_000,
        memory_bus_width=5120,
    )
    answers: dict[str, Any] = {
        "is_available": True, "device_count": 1, "current_device": 0, "get_device_properties": properties,
        "get_device_capability": (9, 0), "is_bf16_supported": True, "mem_get_info": (79 * GIB, 80 * GIB),
        "memory_allocated": GIB, "max_memory_allocated": GIB, "memory_reserved": GIB, "reset_peak_memory_stats": None,
        "empty_cache": None, "set_device": None, "manual_seed_all": None, "set_rng_state": None,
        "current_stream": Done(), "stream": contextlib.nullcontext(), "is_current_stream_capturing": False,
    }  # fmt: skip
    for name, answer in answers.items():  # a function each: torch.compile looks them up in a table of all of torch's
        setattr(torch.cuda, name, lambda *args, answer=answer, **kwargs: answer)
    cuda: Any = torch.cuda
    cuda.CUDAGraph, cuda.graph = Graph, capture
    cuda.synchronize = lambda *args: wait("synchronize")
    cuda.set_sync_debug_mode = lambda mode: setattr(_State, "may_wait", mode != "error")
    cuda.Stream = cuda.Event = Done
    torch.backends.cudnn.version = lambda: None  # so that varlen_attn takes the flash kernel, which has a stand-in
    cuda.get_rng_state = cuda.random.get_rng_state = lambda *args: torch.get_rng_state()
    cuda.random.set_rng_state = cuda.set_rng_state
    cuda.nvtx = types.SimpleNamespace(range_push=lambda *args: None, range_pop=lambda: None)
    accelerator: Any = torch.accelerator
    accelerator.is_available, accelerator.device_count = lambda: True, lambda: 1
    accelerator.current_accelerator = lambda *args, **kwargs: torch.device("cuda")
    accelerator.current_device_index, accelerator.current_stream = lambda: 0, lambda *args: Done()


def as_one_kernel(function: Any, varying: Any = ()) -> Any:
    """In place of torch.compile, which cannot trace under these modes. Intermediate results take no memory."""

    def kernel(*args: Any) -> Any:
        peak = held.peak
        captures = _State.captures
        if _State.shapes:  # a capture would keep them, and there are no values to replay
            _State.captures = None
        results = function(*args)
        _State.captures = captures
        held.peak = max(peak, held.now)
        return results

    return kernel


def install(operations: Operations | None = None) -> None:
    """Make this process believe in the device, for good. Before its process group is made."""
    # As some schedulers name a GPU, and where DeepSpeed finds pynvml, which knows GPUs by their numbers.
    os.environ["CUDA_VISIBLE_DEVICES"] = "GPU-8f6d2c1e-0000-0000-0000-000000000000"
    cuda_accelerator.pynvml = types.SimpleNamespace()
    os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"  # what follows holds for this thread
    fake_cuda()
    set_accelerator(cuda_accelerator.CUDA_Accelerator())
    tensor: Any = Tensor
    tensor.device = property(lambda t: GPU if not _State.depth and on_gpu(t) else real_device(t))
    tensor.is_cuda = property(on_gpu)
    tensor.is_meta = property(lambda t: has_no_values(t) and (_State.depth > 0 or not on_gpu(t)))
    tensor.is_cpu = property(lambda t: not on_gpu(t) and real_device(t).type == "cpu")
    tensor.get_device = lambda t: 0 if on_gpu(t) else -1
    tensor.is_pinned = lambda t, *a: False
    tensor.record_stream = lambda t, stream: None
    tensor.pin_memory = lambda t, *a: t.clone()
    tensor.__repr__ = torch.nn.Parameter.__repr__ = lambda t, **_: f"tensor{tuple(t.shape)}"  # DeepSpeed logs them
    copied = tensor.__deepcopy__
    tensor.__deepcopy__ = lambda t, memo: mark(copied(t, memo), on_gpu(t))
    # A real GPU has kernels for this bias. torch's fallback would build it where no mode moves it.
    materialize = CausalBias._materialize
    CausalBias._materialize = lambda bias, device=None: mark(materialize(bias), True)
    fake_nccl()
    compiler.compile_function = as_one_kernel
    attention.flex_attention = flex_stand_in.flex_attention
    libraries.append(flash_stand_in.register())
    # A function mode is off inside the call that it sees; a backward pass is such a call, and has hooks in it.
    run_backward = torch.autograd.graph._engine_run_backward

    def backward(*args: Any, **kwargs: Any) -> Any:
        with Calls():
            return run_backward(*args, **kwargs)

    torch.autograd.graph._engine_run_backward = torch.autograd._engine_run_backward = backward  # type: ignore
    Calls().__enter__()
    (operations or Operations()).__enter__()


def fake_nccl() -> None:
    """Process groups of gloo that go by the name of nccl."""
    start, barrier = dist.init_process_group, dist.barrier

    def init_process_group(backend: str, **kwargs: Any) -> None:
        assert backend == "nccl", backend
        start(backend="gloo", **kwargs)

    dist.init_process_group = init_process_group
    dist.get_backend = dist.distributed_c10d.get_backend = lambda group=None: "nccl"
    dist.barrier = lambda group=None, async_op=False, device_ids=None: barrier(group, async_op)
    dist.distributed_c10d._get_object_coll_device = lambda group=None: "cuda"  # type: ignore[assignment]


def install_shapes(world_size: int, free: int | None = None, total: int = 80 * GIB) -> None:
    """As install, with shapes alone, as rank 0 of several that all send the same objects.

    free: bytes of the device's `total` that tensors can take; None = it never fills up.
    """
    os.environ.update(RANK="0", WORLD_SIZE=str(world_size), LOCAL_RANK="0", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    start = dist.init_process_group
    _State.shapes = True
    disk.free_bytes = lambda run_dir: 2**50  # weights without values are never written
    install(Shapes())
    start("fake", store=dist.HashStore(), rank=0, world_size=world_size)
    torch.nn.functional.scaled_dot_product_attention = flash_attention
    dist.all_gather_object = lambda values, value: values.__setitem__(slice(None), [value] * world_size)
    distributed._Rendezvous.wait = lambda self: None
    dist.broadcast_object_list = lambda *args, **kwargs: None
    if free is not None:
        torch.cuda.mem_get_info = lambda device=None: (free - held.now, total)
    tensor: Any = Tensor
    tensor.pin_memory = lambda t, *a: t  # a copy would touch gigabytes that nobody reads


def flash_attention(*tensors: Tensor, is_causal: bool, scale: float, attn_mask: None = None, **_: Any) -> Tensor:
    """What torch chooses on CUDA where there is no mask."""
    assert attn_mask is None
    return torch.ops.aten._scaled_dot_product_flash_attention(*tensors, 0.0, is_causal, scale=scale)[0]

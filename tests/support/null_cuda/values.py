"""Give the null device its numbers: each operation runs its real CUDA host code, and the CPU then fills in the results.

A graph replays on raw addresses, as a real one does. New floating-point memory holds NaN.
"""

import ctypes
import fcntl
import os
import threading
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from itertools import count
from types import FunctionType

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from tests.support.null_cuda import formulas
from tests.support.null_cuda.node import EVENTS_VARIABLE

LIBRARY = ctypes.CDLL("libcuda.so.1")
# They launch no kernel.
WITHOUT_KERNEL = {"set_", "resize_", "record_stream", "is_pinned", "_pin_memory", "_local_scalar_dense"}
WITHOUT_KERNEL |= {"_unsafe_view", "is_same_size"}
EMPTY = {"empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided"}
# Their host code waits for the result of a kernel.
WAITING = {"nonzero", "masked_select", "equal", "allclose", "bincount", "_unique2", "unique_consecutive"}
WAITING |= {"repeat_interleave", "cholesky_solve"}
INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}
MAX_POISONED = 2**24  # elements; larger buffers are often never touched, and then take no CPU memory
SPEED_PROBE = (8192, 8192)  # the matrices that only measure the peak speed, and would take the CPU minutes


class Capture(threading.local):
    """steps: of the graph that this thread is capturing, each of which fills in one operation's results."""

    steps = None


capture = Capture()


@cache
def record(event):
    with open(os.environ[EVENTS_VARIABLE], "a") as file:
        file.write(f"{event}\n")


def each(function, value):
    """Apply a function within lists and tuples. It is several times as fast as torch's tree_map."""
    if type(value) in (list, tuple):
        return type(value)([each(function, item) for item in value])
    return function(value)


def leaves(value):
    if isinstance(value, list | tuple):
        return [leaf for item in value for leaf in leaves(item)]
    return [value]


def is_gpu(value):
    if isinstance(value, Tensor):
        return value.is_cuda
    return isinstance(value, torch.device) and value.type == "cuda"


def on_cpu(value):
    """Return an argument for the CPU. A tensor becomes a view of the same bytes, which does not keep them allocated."""
    if isinstance(value, torch.Generator):
        return None  # see `seeded_like_cuda`
    if not is_gpu(value):
        return value
    if isinstance(value, torch.device):
        return torch.device("cpu")
    storage = value.untyped_storage()
    view = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), torch.device("cpu"), storage.nbytes())
    empty = torch.ops.aten.empty.memory_format([0], dtype=value.dtype, device="cpu")
    return empty.set_(view, value.storage_offset(), value.shape, value.stride())


def fill(results, compute):
    """Copy what `compute` returns into CPU views of the results. CUDA may have more results, such as workspaces."""
    for result, value in zip(results, leaves(compute()), strict=False):
        if isinstance(result, Tensor) and value is not None and result.data_ptr() != value.data_ptr():
            result.copy_(value)


def fill_or_capture(made, compute):
    step = partial(fill, each(on_cpu, leaves(made)), compute)
    if capture.steps is None:
        step()
    else:
        capture.steps.append(step)


def run_host_code(function, *args, **kwargs):
    LIBRARY.null_cuda_skip_writes(True)
    try:
        return function(*args, **kwargs)
    finally:
        LIBRARY.null_cuda_skip_writes(False)


@contextmanager
def seeded_like_cuda(arguments):
    """Inside, the CPU's random numbers depend only on the state of an operation's CUDA generator."""
    generators = (argument for argument in arguments if isinstance(argument, torch.Generator))
    index = torch.cuda.current_device()  # which creates the default generators
    generator = next(generators, torch.cuda.default_generators[index])
    state = torch.get_rng_state()
    torch.default_generator.manual_seed(hash((generator.initial_seed(), generator.get_offset())))
    try:
        yield
    finally:
        torch.set_rng_state(state)


def needs_no_values(operation):
    is_view = operation.is_view or torch.Tag.inplace_view in operation.tags
    return is_view or operation._opname in WITHOUT_KERNEL or "c10d" in operation.namespace


def is_memcpy(operation, args):
    """Whether the library itself does this copy, which may then be asynchronous."""
    if operation._opname != "copy_" or capture.steps is not None:
        return False
    target, source = args[:2]
    is_alike = target.dtype == source.dtype and target.shape == source.shape
    return is_alike and target.is_contiguous() and source.is_contiguous()


def waits(operation, args):
    name = operation._opname
    if name in INDEXING:
        return any(index is not None and index.dtype == torch.bool for index in args[1])
    return name in WAITING or ("linalg_" in name and "norm" not in name)


def poisoned(tensor):
    if tensor.is_cuda and tensor.is_floating_point() and capture.steps is None and tensor.numel() < MAX_POISONED:
        on_cpu(tensor).fill_(torch.nan)
    return tensor


def run_on_cpu_alone(operation, args, kwargs, device):
    """Run an operation whose host code would read garbage. It waits, as that code does."""
    if operation._opname not in INDEXING and len({t.device for t in leaves(args) if isinstance(t, Tensor)}) > 1:
        raise RuntimeError(f"{operation}: expected all tensors to be on the same device")
    torch.cuda.current_stream().synchronize()
    made = formulas.compute(operation, each(on_cpu, args), {name: on_cpu(value) for name, value in kwargs.items()})
    if operation._opname.endswith("_"):
        return args[0]
    return each(lambda result: result.contiguous().to(device) if isinstance(result, Tensor) else result, made)


def run_and_fill(operation, args, kwargs):
    cpu_args = each(on_cpu, args)
    cpu_kwargs = {name: each(on_cpu, value) for name, value in kwargs.items()}
    made = run_host_code(operation, *args, **kwargs)
    if isinstance(made, Tensor) and made.shape == SPEED_PROBE:
        return made
    if "out" in kwargs:  # the host code may have resized it
        cpu_kwargs["out"] = on_cpu(kwargs["out"])
    fill_or_capture(made, partial(formulas.compute, operation, cpu_args, cpu_kwargs))
    return made


class Values(TorchDispatchMode):
    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if needs_no_values(operation):
            return operation(*args, **kwargs)
        arguments = leaves([args, *kwargs.values()])
        first = next(filter(is_gpu, arguments), None)
        if first is None or kwargs.get("device") == torch.device("meta") or is_memcpy(operation, args):
            return operation(*args, **kwargs)
        record(operation._opname)
        if operation._opname in EMPTY:
            return poisoned(operation(*args, **kwargs))
        if waits(operation, args):
            return run_on_cpu_alone(operation, args, kwargs, first.device)
        if capture.steps is not None:
            if any(isinstance(argument, Tensor) and argument.is_cpu and argument.dim() for argument in arguments):
                raise AssertionError(f"{operation}: a CPU tensor in a graph")  # which no fallback catches
        elif torch.Tag.nondeterministic_seeded in operation.tags:
            with seeded_like_cuda(arguments):
                return run_and_fill(operation, args, kwargs)
        return run_and_fill(operation, args, kwargs)


def patch_graphs():
    begin = torch.cuda.CUDAGraph.capture_begin
    end = torch.cuda.CUDAGraph.capture_end
    launch = torch.cuda.CUDAGraph.replay

    def capture_begin(graph, *args, **kwargs):
        begin(graph, *args, **kwargs)
        graph.steps = []
        capture.steps = graph.steps

    def capture_end(graph):
        capture.steps = None
        end(graph)

    def replay(graph):
        record("graph")
        with _disable_current_modes():
            launch(graph)
            for step in graph.steps:
                step()

    torch.cuda.CUDAGraph.capture_begin = capture_begin
    torch.cuda.CUDAGraph.capture_end = capture_end
    torch.cuda.CUDAGraph.replay = replay


@contextmanager
def one_rank_at_a_time():
    """The first rank to build a kernel leaves it in the cache for the others, which may share its core."""
    with open(f"{os.environ['TRITON_CACHE_DIR']}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def patch_compile():
    """Inductor, Triton and ptxas build and launch each kernel. The numbers come from the uncompiled function."""
    real_compile = torch.compile

    def compile_and_fill(function=None, **options):
        if function is None:
            return partial(compile_and_fill, **options)
        from tests.support import flex_stand_in

        compiled = real_compile(function, **options)
        names = function.__globals__ | {"flex_attention": flex_stand_in.flex_attention}
        uncompiled = FunctionType(function.__code__, names, closure=function.__closure__)
        calls = count()

        def call(*args):
            with _disable_current_modes(), nullcontext() if next(calls) else one_rank_at_a_time():
                made = run_host_code(compiled, *args)
                if any(map(is_gpu, args)):
                    record("compiled")
                    fill_or_capture(made, partial(uncompiled, *each(on_cpu, args)))
            return made

        return call

    torch.compile = compile_and_fill


def patch_threads():
    """A mode holds only in the thread that enters it, and in that thread's backward passes."""
    start = threading.Thread.start

    def start_with_values(thread):
        run = thread.run

        def run_with_values():
            with Values():
                run()

        thread.run = run_with_values
        start(thread)

    threading.Thread.start = start_with_values


def describe(tensor, **_):
    return f"tensor{tuple(tensor.shape)}"


def install():
    """Supply the numbers for the rest of this process."""
    patch_graphs()
    patch_compile()
    patch_threads()
    Tensor.__repr__ = describe  # printing leaves the mode, and would read garbage
    torch.backends.cudnn.is_available = lambda: False
    Values().__enter__()

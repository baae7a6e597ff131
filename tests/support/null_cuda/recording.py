"""On a real GPU, record the events that values.py records on the null device, and change nothing else."""

from functools import partial

import torch
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from tests.support.null_cuda.values import is_gpu, leaves, record


class Recording(TorchDispatchMode):
    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if any(map(is_gpu, leaves([args, *kwargs.values()]))):
            record(operation._opname)
        return operation(*args, **kwargs)


def install():
    replay = torch.cuda.CUDAGraph.replay
    real_compile = torch.compile

    def replay_and_record(graph):
        record("graph")
        replay(graph)

    def compile_and_record(function=None, **options):
        if function is None:
            return partial(compile_and_record, **options)
        compiled = real_compile(function, **options)

        def call(*args):
            with _disable_current_modes():  # torch compiles nothing under a mode
                made = compiled(*args)
            if any(map(is_gpu, args)):
                record("compiled")
            return made

        return call

    torch.cuda.CUDAGraph.replay = replay_and_record
    torch.compile = compile_and_record
    Recording().__enter__()

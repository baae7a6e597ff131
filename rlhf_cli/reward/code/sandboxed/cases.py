"""Run a program on inputs, each in a fresh process. The expected outputs never enter the sandbox."""

from __future__ import annotations

import ctypes
import os
import sys
import types
from typing import Any

from rlhf_cli.reward.code.sandboxed.host import FINISHED, Host, wait_for
from rlhf_cli.reward.code.sandboxed.limits import limit_process
from rlhf_cli.reward.code.sandboxed.loading import load

MFD_CLOEXEC = 1  # linux/memfd.h
# LeetCode and the graders of APPS and LiveCodeBench import these for a function, so starter code does not.
PRELUDE = """
from bisect import *
from collections import *
from copy import deepcopy
from functools import *
from heapq import *
from itertools import *
from math import *
from operator import add, and_, itemgetter, mul, or_, sub, xor
from string import *
from typing import *
from builtins import pow
from collections import ChainMap, Counter, OrderedDict
import bisect as _bisect, collections, copy, functools, heapq, itertools, json, math, operator, random, re, string, sys

def bisect(*arguments, **named):
    return _bisect.bisect(*arguments, **named)

vars(bisect).update({name: value for name, value in vars(_bisect).items() if not name.startswith("_")})
sys.setrecursionlimit(50_000)
"""


def supervise(host: Host, seconds: int, megabytes: int) -> None:
    """Report the output for each input that arrives. Returns only in a child, which then exits as any script does."""
    _try_limits(seconds, megabytes)
    host.ready()
    context, program, function = host.receive()
    module = types.ModuleType("solution" if function else "__main__")
    if function:
        exec(PRELUDE, vars(module))
        vars(module).pop(function, None)  # a task may be to write `gcd`
    while True:
        given = host.receive()
        # Files rather than pipes: fast readers ask for the size of standard input.
        with open(_memory_file("input"), "w+b") as stdin, open(_memory_file("output"), "w+b") as output:
            stdin.write(b"" if function else given)
            stdin.seek(0)
            pid = os.fork()
            if pid == 0:
                os.dup2(stdin.fileno(), 0)
                result = os.dup(output.fileno()) if function else os.dup2(output.fileno(), 1)
                break
            status = wait_for(pid, seconds)
            output.seek(0)
            host.report(status, output.read() if status == FINISHED else b"")
    host.detach()
    limit_process(seconds, seconds + 1, megabytes)
    load(module, context, program)
    if function:
        _call(module, function, given, result)


def _try_limits(seconds: int, megabytes: int) -> None:
    """Exit if this kernel rejects the limits, which would otherwise look like a failure of each program."""
    pid = os.fork()
    if pid == 0:
        limit_process(seconds, seconds + 1, megabytes)
        os._exit(0)
    if wait_for(pid, seconds) != FINISHED:
        sys.exit(1)


def _call(module: types.ModuleType, name: str, arguments: list[Any], descriptor: int) -> None:
    """Write the result of the function, or of the method of `Solution`, as JSON."""
    import json

    owner = module.Solution() if hasattr(getattr(module, "Solution", None), name) else module
    function = getattr(owner, name)
    with open(descriptor, "w") as file:
        file.write(json.dumps(function(*arguments), default=lambda value: value.tolist()))  # tolist: NumPy
    os._exit(0)


def _memory_file(name: str) -> int:
    """As `rlhf_cli.common.files.memory_file`, which is not mounted in the sandbox."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor

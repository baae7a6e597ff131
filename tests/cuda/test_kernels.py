"""Inductor builds each compiled function at Qwen3-8B's widths, and Triton's interpreter runs the code that it wrote."""

from types import FunctionType, SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

from rlhf_cli.common import notices
from rlhf_cli.models.layout.blockwise import Blockwise
from rlhf_cli.models.layout.kernel_checks import Heads
from rlhf_cli.ops import fused, fused_softmax, sampling
from rlhf_cli.ops.compiler import run_compiled
from rlhf_cli.rollout.builtin import attention
from tests.support.null_runs import call

HIDDEN = 4096
INTERMEDIATE = 12288
VOCABULARY = 151936
ASSEMBLIES = "triton/*/triton_*.ptx"


def rows(*shape, dtype=torch.bfloat16):
    return torch.randn(3, *shape).to(dtype)


def cases():
    """Return each function with its arguments, on the CPU."""
    torch.manual_seed(0)
    logits = rows(VOCABULARY, dtype=torch.float32)
    logits[:, 0] = -torch.inf
    targets = torch.tensor([[1], [70000], [VOCABULARY - 1]])
    weight = rows(HIDDEN)[0]
    keys = torch.from_numpy(sampling.row_keys(0, np.arange(3), np.arange(3)))
    return {
        fused.norm_formula: (rows(HIDDEN), weight, 1e-6, False, True),
        fused._norm_gradients: (rows(HIDDEN), rows(HIDDEN), weight, 1e-6, False, True),
        fused.gate_formula: (rows(INTERMEDIATE), rows(INTERMEDIATE), "silu"),
        fused._gate_gradients: (rows(INTERMEDIATE), rows(INTERMEDIATE), rows(INTERMEDIATE), "silu"),
        fused.halves_formula: (rows(2 * INTERMEDIATE), "silu"),
        fused._halves_gradient: (rows(INTERMEDIATE), rows(2 * INTERMEDIATE), "silu"),
        fused.rotation_formula: (rows(32, 128), rows(1, 128), rows(1, 128)),
        fused._rotation_gradient: (rows(32, 128), rows(1, 128), rows(1, 128)),
        fused_softmax._statistics: (logits, targets),
        fused_softmax._gradient: (logits, targets.int(), rows(5, dtype=torch.float32), torch.bfloat16),
        sampling._noisy_argmax: (logits, keys, sampling.token_hashes(VOCABULARY, logits.device)),
        sampling._logsumexp: (logits,),
        sampling._share_before: (logits, logits.softmax(1), targets),
    }


def on_gpu(argument, num_rows=None):
    """With `num_rows`, a tensor of rows is replaced by so many without values."""
    if not torch.is_tensor(argument):
        return argument
    if num_rows is None or argument.dim() == 1:
        return argument.cuda()
    return torch.empty(num_rows, *argument.shape[1:], dtype=argument.dtype, device="cuda")


def interpret(kernel, *args, **kwargs):
    """In place of the launch of one of Inductor's kernels. The interpreter has no libdevice, and truncates to bf16."""
    import triton.language as tl
    from triton.runtime.interpreter import InterpretedFunction, TensorHandle
    from triton.runtime.jit import JITFunction

    from tests.support.null_cuda.values import on_cpu

    rewritten = {}

    def call_interpreted(function, *args, **kwargs):
        """Only a function's first call patches Triton's language, which is slow."""
        if function.fn in rewritten:
            return rewritten[function.fn](*args, **kwargs)
        interpreted = InterpretedFunction(function.fn)
        rewritten[function.fn] = interpreted.rewrite()
        return interpreted(*args, **kwargs)

    def from_language(name):
        return lambda values: getattr(tl, name)(values)  # looked up late, since the interpreter replaces it

    def log1p(values):
        return tl.tensor(TensorHandle(np.log1p(values.handle.data), values.handle.dtype), values.type)

    def tanh(values):
        return tl.tensor(TensorHandle(np.tanh(values.handle.data), values.handle.dtype), values.type)

    config = kernel.launchers[0].config
    blocks = {name: size for name, size in config.kwargs.items() if name in kernel.fn.arg_names}
    functions = {name: from_language(name) for name in ("exp", "log", "rsqrt")}
    source = kernel.fn.fn
    libdevice = SimpleNamespace(log1p=log1p, tanh=tanh, isinf=lambda values: tl.abs(values) == np.inf, **functions)
    source.__globals__["libdevice"] = libdevice
    function = FunctionType(source.__code__, source.__globals__)
    function.__annotations__ = source.__annotations__
    args, grid = kernel._interpret_args_grid(args, config)
    with mock.patch.object(JITFunction, "__call__", call_interpreted):
        InterpretedFunction(function)[grid](*map(on_cpu, args), **blocks)


@torch.no_grad()
def interpret_paged_attention():
    """Return whether the start-up check passes, with four heads to a key, and with seven, sinks and a cap."""
    from torch._inductor.runtime.triton_heuristics import CachingAutotuner

    from tests.support.null_cuda import values

    def compiled_only(made, compute, fill=values.fill_or_capture):
        """Only the kernel may write its results."""
        if is_building or compute.func is values.formulas.compute:
            fill(made, compute)

    values.fill_or_capture = compiled_only
    torch._inductor.config.fx_graph_cache = False
    torch._functorch.config.enable_autograd_cache = False
    gpu = torch.device("cuda", 0)
    variants = [
        (Heads(gpu, torch.float16, 8, 2, 32, 32), 64, Blockwise(scale=0.1), False),
        (Heads(gpu, torch.float16, 7, 1, 16, 16), 64, Blockwise(scale=0.2, softcap=1.0), True),
    ]
    is_building = True
    assert all(attention._is_correct.__wrapped__(*variant) for variant in variants)
    is_building = False
    with mock.patch.object(CachingAutotuner, "run", interpret):
        return [attention._is_correct.__wrapped__(*variant) for variant in variants], notices.handler.notices


def test_the_code_of_paged_attention_equals_the_formula(node):
    assert call(node, interpret_paged_attention) == [[True, True], []]


@torch.no_grad()
def build_and_interpret():
    """Return, for each function, how often it was built for several numbers of rows, and its largest relative error."""
    from torch._inductor.runtime.triton_heuristics import CachingAutotuner

    from tests.support.null_cuda import values

    values.fill_or_capture = lambda made, compute: None  # only the kernels may write results
    torch._inductor.config.fx_graph_cache = False  # a cached kernel loses its source
    torch._functorch.config.enable_autograd_cache = False
    counters = torch._dynamo.utils.counters["stats"]
    builds = {}
    errors = {}
    with torch.utils._python_dispatch._disable_current_modes():
        for function, args in cases().items():
            before = counters["unique_graphs"]
            for num_rows in 1021, 2, 16, 129, 1024, 1700 if args[0].shape[1] == VOCABULARY else 16384:
                run_compiled(function, *(on_gpu(argument, num_rows) for argument in args))
                torch.cuda.empty_cache()
            builds[function.__name__] = counters["unique_graphs"] - before
        for function, args in cases().items():  # Triton cannot compile once it has interpreted
            with mock.patch.object(CachingAutotuner, "run", interpret):
                found = values.leaves(run_compiled(function, *map(on_gpu, args)))
            pairs = zip(found, values.leaves(function(*args)), strict=True)
            relative = [(a.cpu().float() - b.float()).norm() / b.float().norm() for a, b in pairs]
            errors[function.__name__] = torch.stack(relative).max().item()
    return builds, errors


@pytest.mark.parametrize("architecture", [80, 90])
def test_kernels_are_built_once_and_equal_their_formulas(null_node, architecture):
    earlier = set(null_node.folder.glob(ASSEMBLIES))
    builds, errors = call(null_node._replace(architecture=architecture), build_and_interpret)
    assert builds == {function.__name__: 1 for function in cases()}
    assert errors == pytest.approx(dict.fromkeys(builds, 0), abs=0.02), "bf16 rounds by up to 0.8%"
    assert errors["_noisy_argmax"] == 0
    assemblies = [path.read_text() for path in set(null_node.folder.glob(ASSEMBLIES)) - earlier]
    assert sum(f".target sm_{architecture}" in text for text in assemblies) >= len(builds)
    hashing = [text for text in assemblies if str(sampling.MIX_32[0]) in text]
    assert hashing
    assert not any("__assertfail" in text for text in hashing), "Triton can reject the overflow that the hash needs"

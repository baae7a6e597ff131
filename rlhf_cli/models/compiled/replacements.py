"""Find the modules whose code a compiled kernel can replace.

A module qualifies by what it computes: on random inputs and weights, its class's code must give exactly the result
of a formula in ops/fused.py. The model's own weights are not read, since they may be sharded.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from types import MethodType
from typing import Any, NamedTuple, get_args

import torch
from torch import Tensor, nn

from rlhf_cli.models import architecture
from rlhf_cli.models.compiled import forwards
from rlhf_cli.models.compiled.forwards import ROPE, Method, Projections
from rlhf_cli.models.dense_mlps import UNTILED
from rlhf_cli.models.internals.of_torch import copy_without_hooks
from rlhf_cli.models.internals.of_transformers import GATE_METHOD
from rlhf_cli.ops import fused

PROJECTIONS = (
    Projections("gate_proj", "up_proj", "down_proj"),
    Projections("w1", "w3", "w2"),
    Projections("gate_up_proj", None, "down_proj"),
)
ACTIVATIONS = get_args(fused.Activation)
# Of the rows that a module is recognized on. Small ones show a norm's epsilon, and large ones any clamping.
ROW_SCALES = (1e-4, 1e-2, 1.0, 3.0, 100.0)
SAMPLE_WIDTH = 32


class Input(NamedTuple):
    """A tensor that a check fills with random numbers. None in its shape stands for the number of rows."""

    shape: tuple[int | None, ...]
    dtype: torch.dtype
    has_gradient: bool = True


class Check(NamedTuple):
    """Two functions of the same inputs that must agree. Checks with equal keys run the same kernels."""

    key: Hashable
    inputs: tuple[Input, ...]
    plain: Method
    compiled: Method


class Replacement(NamedTuple):
    """A method of a module and its replacement. part: what the user is told is compiled."""

    part: str
    module: nn.Module
    name: str
    method: Method
    checks: Sequence[Check]


class Seen(NamedTuple):
    """A module's call: the dtype of its input, and the shapes of its own weights, which may be empty at other times."""

    dtype: torch.dtype
    shapes: dict[str, tuple[int, ...]]


class RopeCall(NamedTuple):
    inputs: tuple[Input, ...]
    options: tuple[tuple[str, Any], ...]


def find_replacements(model: nn.Module, run_model: Callable[[], Any]) -> list[Replacement]:
    """The replaceable methods of a language model. `run_model` makes one forward pass, which shows their inputs."""
    modules = [module for module in architecture.text_modules(model).values() if _is_unchanged(module)]
    seen: dict[nn.Module, Seen] = {}
    rope_calls: dict[nn.Module, list[RopeCall | None]] = {module: [] for module in modules if _calls_rope(module)}

    def record(module: nn.Module, args: Any, kwargs: Any) -> None:
        first = next(iter((*args, *kwargs.values())), None)
        if isinstance(first, Tensor) and first.is_floating_point():
            weights = module.named_parameters(recurse=False)
            seen[module] = Seen(first.dtype, {name: tuple(getattr(p, "ds_shape", p.shape)) for name, p in weights})

    with ExitStack() as stack:
        for module in modules:
            stack.enter_context(module.register_forward_pre_hook(record, with_kwargs=True))
        for module, calls in rope_calls.items():
            module.forward = MethodType(_recording_rope(type(module).forward, calls), module)
            stack.callback(delattr, module, "forward")
        run_model()
    with torch.no_grad():
        replacements = [
            find(*found)
            for find in (_norm_replacement, _mlp_replacement, _experts_replacement)
            for found in seen.items()
        ]
        replacements += [_rope_replacement(module, calls) for module, calls in rope_calls.items()]
    return [replacement for replacement in replacements if replacement is not None]


def as_list(output: Tensor | Sequence[Tensor]) -> list[Tensor]:
    return [output] if isinstance(output, Tensor) else list(output)


def _is_unchanged(module: nn.Module) -> bool:
    """Whether a module runs the code of a class in transformers. Remote code may depend on more than its inputs."""
    is_known = type(module).__module__.startswith("transformers.models.")
    return is_known and ("forward" not in vars(module) or UNTILED in vars(module))


def _has_one_input(module: nn.Module) -> bool:
    return len(inspect.signature(type(module).forward).parameters) == 2


def _sample(*shape: int, dtype: torch.dtype, seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed)).to(dtype)


def _sample_rows(width: int, dtype: torch.dtype) -> Tensor:
    rows = _sample(1, len(ROW_SCALES), width, dtype=torch.float32)
    return (rows * torch.tensor(ROW_SCALES)[:, None]).to(dtype)


def _is_same(found: Tensor, expected: Tensor) -> bool:
    if (found.shape, found.dtype) != (expected.shape, expected.dtype):
        return False
    return torch.allclose(found, expected, rtol=0, atol=0, equal_nan=True)  # fp16 may overflow


def _stand_in(module: nn.Module, **attributes: Any) -> nn.Module:
    """A shallow copy in training mode, with other weights or layers, and without hooks such as ZeRO-3's."""
    found = copy_without_hooks(module, {name: _stand_in(child) for name, child in module.named_children()})
    vars(found).update(attributes, training=True)
    return found


# --- norms


def _norm_replacement(norm: nn.Module, seen: Seen) -> Replacement | None:
    weight = dict(norm.named_parameters(recurse=False)).get("weight")
    eps = getattr(norm, "variance_epsilon", getattr(norm, "eps", None))
    if not type(norm).__name__.endswith("RMSNorm") or not _has_one_input(norm) or weight is None or eps is None:
        return None
    dtype = seen.dtype
    shape = seen.shapes["weight"]
    if len(shape) != 1 or len(list(norm.parameters())) != 1 or list(norm.buffers()):
        return None

    def plain(hidden: Tensor, scale: Tensor) -> Any:
        return type(norm).forward(_stand_in(norm, weight=scale), hidden)

    sample = (_sample_rows(shape[0], dtype), _sample(*shape, dtype=weight.dtype, seed=1))
    expected = plain(*sample)
    for adds_one, rounds_first in ((False, True), (False, False), (True, False)):
        form = fused.NormForm(eps, adds_one, rounds_first)
        if _is_same(fused.norm_formula(*sample, eps, adds_one, rounds_first), expected):
            inputs = (Input((1, None, *shape), dtype), Input(shape, weight.dtype, weight.requires_grad))
            check = Check((form, inputs), inputs, plain, partial(fused.rms_norm, form=form))
            return Replacement("norms", norm, "forward", forwards.norm_forward(form), [check])
    return None


# --- gated activations


def _mlp_replacement(mlp: nn.Module, seen: Seen) -> Replacement | None:
    if not type(mlp).__name__.endswith("MLP") or not _has_one_input(mlp):
        return None
    weighted = {name for name, child in mlp.named_children() if list(child.parameters())}
    names = next((names for names in PROJECTIONS if weighted == set(names) - {None}), None)
    if names is None or seen.shapes or list(mlp.buffers()):
        return None
    stand_in = _stand_in(mlp)
    for seed, name in enumerate(filter(None, names), 1):
        width = 2 * SAMPLE_WIDTH if names.up is None and name == names.gate else SAMPLE_WIDTH
        vars(stand_in)[name] = partial(_project, _sample(SAMPLE_WIDTH, width, dtype=torch.float32, seed=seed))

    def formula(hidden: Tensor, activation: fused.Activation) -> Any:
        gate = getattr(stand_in, names.gate)(hidden)
        gate, up = gate.chunk(2, -1) if names.up is None else (gate, getattr(stand_in, names.up)(hidden))
        return getattr(stand_in, names.down)(fused.gate_formula(gate, up, activation))

    activation = _find_activation(partial(type(mlp).forward, stand_in), formula, SAMPLE_WIDTH, seen.dtype)
    if activation is None:
        return None
    check = _gate_check(activation, getattr(mlp, names.down).in_features, seen.dtype, names.up is None)
    name = UNTILED if UNTILED in vars(mlp) else "forward"
    return Replacement("MLP activations", mlp, name, forwards.mlp_forward(names, activation), [check])


def _experts_replacement(experts: Any, seen: Seen) -> Replacement | None:
    shape = seen.shapes.get("down_proj")
    if shape is None or not hasattr(type(experts), GATE_METHOD) or not getattr(experts, "has_gate", False):
        return None
    width = shape[1] if getattr(experts, "is_transposed", False) else shape[2]
    plain = partial(getattr(type(experts), GATE_METHOD), _stand_in(experts))
    activation = _find_activation(plain, fused.halves_formula, 2 * width, seen.dtype)
    if activation is None:
        return None
    check = _gate_check(activation, width, seen.dtype, in_halves=True)
    return Replacement("MLP activations", experts, GATE_METHOD, forwards.experts_gate(activation), [check])


def _find_activation(plain: Method, formula: Method, width: int, dtype: torch.dtype) -> fused.Activation | None:
    """The activation with which `formula` equals `plain`. Only fp32 tells GELU from its approximation."""
    samples = [_sample_rows(width, precision) for precision in {torch.float32, dtype}]
    with torch.random.fork_rng(devices=[]):
        state = torch.get_rng_state()
        expected = [plain(sample) for sample in samples]
        if not torch.equal(state, torch.get_rng_state()):  # it has dropout
            return None
    for activation in ACTIVATIONS:
        if all(map(_is_same, (formula(sample, activation) for sample in samples), expected, strict=True)):
            return activation
    return None


def _project(matrix: Tensor, hidden: Tensor) -> Tensor:
    return (hidden.float() @ matrix).to(hidden.dtype)


def _gate_check(activation: fused.Activation, width: int, dtype: torch.dtype, in_halves: bool) -> Check:
    plain = partial(fused.halves_formula if in_halves else fused.gate_formula, activation=activation)
    inputs = (Input((None, 2 * width), dtype),) if in_halves else (Input((None, width), dtype),) * 2
    compiled = partial(fused.gated_halves if in_halves else fused.gated, activation=activation)
    return Check((activation, inputs), inputs, plain, compiled)


# --- RoPE


def _calls_rope(module: nn.Module) -> bool:
    forward = type(module).forward
    inner = inspect.unwrap(forward, stop=lambda wrapper: not inspect.isfunction(wrapper))
    return inspect.isfunction(inner) and ROPE in inner.__code__.co_names and ROPE in inner.__globals__


def _own_rope(forward: Method) -> Method:
    return inspect.unwrap(forward).__globals__[ROPE]


def _recording_rope(forward: Any, calls: list[RopeCall | None]) -> Method:
    def record(*args: Any, **kwargs: Any) -> Any:
        calls.append(_describe_rope(args, kwargs))
        return _own_rope(forward)(*args, **kwargs)

    return forwards.with_rope(forward, record)


def _describe_rope(args: Sequence[Any], kwargs: dict[str, Any]) -> RopeCall | None:
    """None unless `forwards.apply_rope` takes these arguments."""
    heads_dim = kwargs.get("unsqueeze_dim", 1)
    dims = [argument.dim() if isinstance(argument, Tensor) else None for argument in args]
    if dims not in ([4, 3, 3], [4, 4, 3, 3]) or kwargs.keys() - {"unsqueeze_dim"} or heads_dim not in (1, 2):
        return None
    *tensors, cos, sin = args
    inputs = []
    for tensor in tensors:
        _, length, num_heads, width = tensor.transpose(heads_dim, 2).shape
        if cos.shape != sin.shape or cos.shape[1] != length or cos.shape[2] > width or cos.shape[2] % 2:
            return None
        shape = (2, num_heads, None, width) if heads_dim == 1 else (2, None, num_heads, width)
        inputs.append(Input(shape, tensor.dtype))
    inputs += [Input((2, None, part.shape[2]), part.dtype, has_gradient=False) for part in (cos, sin)]
    return RopeCall(tuple(inputs), tuple(kwargs.items()))


def _rope_replacement(attention: nn.Module, calls: Sequence[RopeCall | None]) -> Replacement | None:
    forward: Any = type(attention).forward
    checks = []
    for call in calls:
        if call is None:
            return None
        options = dict(call.options)
        plain = partial(_own_rope(forward), **options)
        sample = list(_samples(call.inputs))
        found = forwards.apply_rope(*sample, **options, rotate=fused.rotation_formula)
        if not all(map(_is_same, as_list(found), as_list(plain(*sample)), strict=True)):
            return None
        checks.append(Check(call, call.inputs, plain, partial(forwards.apply_rope, **options)))
    method = forwards.with_rope(forward, forwards.apply_rope)
    return Replacement("RoPE", attention, "forward", method, checks) if checks else None


def _samples(inputs: Sequence[Input]) -> Iterator[Tensor]:
    for seed, (shape, dtype, _) in enumerate(inputs):
        yield _sample(*(size or len(ROW_SCALES) for size in shape), dtype=dtype, seed=seed)

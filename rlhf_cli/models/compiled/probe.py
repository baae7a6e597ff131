"""Build the compiled kernels of a model, compare them with the plain code on its device, and install them.

Compilation applies to every policy, critic, reference and teacher, and to decoding only in CUDA graphs. Reward
sources and vision towers run uncompiled. A layer is replaced only if it computes exactly our formula, so LayerNorm,
remote code and the RoPE of gpt-oss, DeepSeek-V3 and Llama 4 keep their own code. The softmax is not fused in
`rlhf distill`, or with an adapter on the head. The dry run plans memory for the uncompiled model, which needs more.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from rlhf_cli.common.notices import notify
from rlhf_cli.data.batches import IGNORED
from rlhf_cli.models import architecture
from rlhf_cli.models.compiled.adapters import adapter_replacements
from rlhf_cli.models.compiled.forwards import Method, suspendable
from rlhf_cli.models.compiled.head import has_wide_products, head_checks, sampling_check
from rlhf_cli.models.compiled.replacements import Check, Replacement, as_list, find_replacements
from rlhf_cli.models.heads.lm_head import fused_heads, use_head_kernels
from rlhf_cli.models.memory.errors import is_memory_error
from rlhf_cli.node.compilers import missing_build_tools
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.ops.logprobs import HeadKernels
from rlhf_cli.ops.sampling import COMPILED

# The compiler tunes a kernel for the size of its first call. A fixed size also gives a resumed run the same kernels.
PROBE_ROWS = 1021
PROBE_TOKENS = 7
# The largest accepted error of a result or gradient, relative to its norm. bf16 rounds to 0.4%, several times.
TOLERANCE = 1e-5
LOW_PRECISION_TOLERANCE = 0.02
ADVICE = "fast_paths=false skips the attempt, and so does model.compile=false in training"

Agree = Callable[[str | None], str | None]  # turns the problem of this rank, if any, into that of all ranks

log = logging.getLogger(__name__)


def wants_compiling(setting: bool | None, device: torch.device) -> bool:
    """Resolve model.compile."""
    return fast_paths.are_on and (device.type == "cuda" if setting is None else setting)


def compile_model(
    model: nn.Module,
    call: Callable[..., Any],
    device: torch.device,
    say: Callable[[str], None],
    name: str = "model",
    twin: nn.Module | None = None,
    agree: Agree = lambda problem: problem,
) -> bool:
    """Make a model use compiled kernels, unless they fail. Returns whether it does.

    Args:
        call: The model after enable_loss or enable_scores, or its engine's forward.
        say: Gets a line about what is compiled.
        twin: The model's modules without ZeRO-3's hooks, whose layers get the same kernels.
    """
    replacements = find_replacements(model, partial(_run_once, model, call, device))
    replacements += adapter_replacements(model)
    checks = [(replacement.part, check) for replacement in replacements for check in replacement.checks]
    kernels = HeadKernels(compiled=True)
    checks += _head_checks(model, kernels, device)
    if not checks:
        say(f"{name}: has no layers that model.compile supports")
        return False
    if (problem := agree(_first_problem(checks, device))) is not None:
        notify("slow_path", f"the {name} runs uncompiled, because {problem}; {ADVICE}")
        return False
    _install(replacements, model, model if twin is None else twin)
    if any(has_wide_products(head.weight.dtype, device) for head in fused_heads(model)):
        wide = kernels._replace(wide_products=True)
        if (problem := agree(_first_problem(_head_checks(model, wide, device), device))) is None:
            kernels = wide
        else:
            notify("slow_path", f"the {name}'s logits are rounded to its dtype, because with fp32 products {problem}")
    use_head_kernels(model, kernels)
    say(f"{name}: compiled {', '.join(dict.fromkeys(part for part, _ in checks))}")
    return True


def _install(replacements: Sequence[Replacement], model: nn.Module, twin: nn.Module) -> None:
    names = {module: name for name, module in model.named_modules()}
    for replacement in replacements:
        method = suspendable(replacement.method, getattr(replacement.module, replacement.name).__func__)
        for module in {replacement.module, twin.get_submodule(names[replacement.module])}:
            setattr(module, replacement.name, MethodType(method, module))


def compile_sampling(model: nn.Module, device: torch.device, agree: Agree = lambda problem: problem) -> None:
    """Make the built-in engine sample from a model with compiled kernels, unless they fail."""
    check = sampling_check(architecture.vocab_size(model), device)
    if (problem := agree(_first_problem([("sampling", check)], device))) is None:
        setattr(architecture.plain_model(model), COMPILED, True)
    else:
        notify("slow_path", f"the policy samples uncompiled, because {problem}; {ADVICE}")


def compile_for_inference(model: nn.Module, device: torch.device) -> None:
    """On a GPU, give a policy that is not trained the kernels that one in training generates with."""

    def call(input_ids: Tensor, **_: Any) -> Any:
        return model(input_ids=input_ids, use_cache=False)

    is_compiled = hasattr(architecture.plain_model(model), COMPILED)
    if not is_compiled and wants_compiling(None, device) and compile_model(model, call, device, log.info, "policy"):
        compile_sampling(model, device)


def _head_checks(model: nn.Module, kernels: HeadKernels, device: torch.device) -> list[tuple[str, Check]]:
    sizes = [(head.out_features, head.weight.dtype) for head in fused_heads(model)[:1]]
    return [("softmax", check) for size in sizes for check in head_checks(kernels, *size, device)]


@torch.no_grad()
def _run_once(model: nn.Module, call: Callable[..., Any], device: torch.device) -> None:
    tokens = torch.full((1, PROBE_TOKENS), architecture.vocab_size(model) // 2, device=device)
    if architecture.head(model) is None:
        outputs = {"last": torch.zeros_like(tokens[:, 0])}
    else:
        outputs = {"targets": torch.full_like(tokens, IGNORED)}
    was_training = model.training
    model.eval()
    call(input_ids=tokens, position_ids=torch.arange(PROBE_TOKENS, device=device)[None], sequence_group=None, **outputs)
    model.train(was_training)


def _first_problem(checks: Sequence[tuple[str, Check]], device: torch.device) -> str | None:
    """The first failure. Each check comes with the name of its part."""
    for part, check in {check.key: (part, check) for part, check in checks}.values():
        inputs = _random_inputs(check, device)
        try:
            expected = _results(check.plain, inputs)
            found = _results(check.compiled, inputs)
        except Exception as error:  # a missing compiler or Triton, an unwritable cache and so on have no common class
            if is_memory_error(error):
                raise
            if missing := missing_build_tools("c" if device.type == "cuda" else "c++"):
                log.info("the kernels of the %s failed", part, exc_info=True)
                return f"the node lacks {missing}"
            reason = next(iter(str(error).strip().splitlines()), "")
            return f"the kernels of its {part} failed ({type(error).__name__}: {reason})"
        is_low = any(tensor.dtype.itemsize < 4 for tensor in inputs)
        errors = torch.stack([_relative_error(*pair) for pair in zip(found, expected, strict=True)])
        worst = errors.nan_to_num(nan=torch.inf).max().item()
        if worst > (LOW_PRECISION_TOLERANCE if is_low else TOLERANCE):
            return f"the kernels of its {part} differ from the plain code by {worst:.2g} on {device}"
    return None


def _random_inputs(check: Check, device: torch.device) -> list[Tensor]:
    inputs = []
    for seed, (shape, dtype, has_gradient) in enumerate(check.inputs):
        inputs.append(_random([size or PROBE_ROWS for size in shape], dtype, device, seed).requires_grad_(has_gradient))
    return inputs


def _random(shape: Sequence[int], dtype: torch.dtype, device: torch.device, seed: int) -> Tensor:
    """Leaves the run's random generators alone."""
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed)).to(device, dtype)


@torch.enable_grad()
def _results(function: Method, inputs: Sequence[Tensor]) -> list[Tensor]:
    """A function's outputs, and the gradients of its inputs for random gradients of the outputs."""
    outputs = as_list(function(*inputs))
    if not any(tensor.requires_grad for tensor in inputs):
        return outputs
    upstream = [_random(part.shape, part.dtype, part.device, len(inputs) + i) for i, part in enumerate(outputs)]
    gradients = torch.autograd.grad(outputs, [tensor for tensor in inputs if tensor.requires_grad], upstream)
    return [tensor.detach() for tensor in (*outputs, *gradients)]


def _relative_error(found: Tensor, expected: Tensor) -> Tensor:
    return (found.float() - expected.float()).norm() / expected.float().norm()

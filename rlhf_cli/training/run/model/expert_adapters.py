"""lora.factored_experts: use models/lora/experts.py if a probe shows that it computes what PEFT's formula does.

The probe runs on a copy of one module of experts with random weights, so it needs no collective under ZeRO-3, and it
does not depend on the adapter's values, which start at zero.
"""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor, nn

from rlhf_cli.common.notices import notify
from rlhf_cli.distributed.engine import full_shape
from rlhf_cli.distributed.ranks import first_problem
from rlhf_cli.errors import message
from rlhf_cli.models.architecture import hidden_size
from rlhf_cli.models.load import resolve_dtype
from rlhf_cli.models.lora.adapter import ADAPTER_NAME
from rlhf_cli.models.lora.experts import adapted_experts, use_factors
from rlhf_cli.models.memory.errors import is_memory_error
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.training.run.session import Run

NUM_TOKENS = 37  # a prime, so that the experts get unequal and unaligned numbers of tokens
TOP_K = 2
MAX_ERROR_CHARS = 200
# The largest accepted error of each result, relative to its norm.
TOLERANCE = 1e-3
LOW_PRECISION_TOLERANCE = 0.05


def prepare_expert_adapters(model: nn.Module, run: Run[Any]) -> None:
    """Probe and switch the adapters of a model's experts, before it gets an engine. All ranks call it."""
    factor_if_all_agree(model, why_not_factored(model, run), run)


def factor_if_all_agree(model: nn.Module, reason: str | None, run: Run[Any]) -> None:
    """Switch the adapters, unless any rank has a `reason` from `why_not_factored`. All ranks call it."""
    wrappers = _wanted(model, run)
    if not wrappers:
        return
    if reason := first_problem(reason):
        text = f"lora.factored_experts: the grouped products {reason}, so the experts' weights are rebuilt in each pass"
        notify("slow_path", text)
        return
    for wrapper in wrappers:
        use_factors(wrapper)
    run.say("the experts' adapters are applied as grouped products")


def why_not_factored(model: nn.Module, run: Run[Any]) -> str | None:
    """Compare outputs and gradients on this rank's device, for each kind of experts. None if they agree."""
    device = run.ranks.device
    kinds = {tuple(map(full_shape, wrapper.parameters())): wrapper for wrapper in _wanted(model, run)}
    for wrapper in kinds.values():
        with torch.random.fork_rng(devices=[device] if device.type == "cuda" else []), torch.enable_grad():
            reason = _probe(wrapper, hidden_size(model), resolve_dtype(run.config.model.dtype, device), device)
        if reason is not None:
            return reason
    return None


def _wanted(model: nn.Module, run: Run[Any]) -> list[Any]:
    return list(adapted_experts(model)) if fast_paths.are_on and run.config.lora.factored_experts else []


def _probe(wrapper: Any, width: int, dtype: torch.dtype, device: torch.device) -> str | None:
    experts = _random_copy(wrapper, width, dtype, device)
    hidden, direction = torch.randn(2, NUM_TOKENS, width, dtype=dtype, device=device).unbind()
    # The last expert gets no token: its gradients must be zero, and not whatever their memory held.
    num_used = max(TOP_K, wrapper.num_experts - 1)
    weights, chosen = torch.rand(NUM_TOKENS, num_used, dtype=dtype, device=device).topk(TOP_K)
    inputs = [hidden.clone().requires_grad_(), weights.requires_grad_()]
    trained = [parameter for parameter in experts.parameters() if parameter.requires_grad]

    def results() -> list[Tensor]:
        output = experts(inputs[0], chosen % wrapper.num_experts, inputs[1])
        return [output.detach(), *torch.autograd.grad((output * direction).sum(), [*inputs, *trained])]

    try:
        expected = results()
        use_factors(experts)
        found = results()
    except (RuntimeError, ValueError, TypeError, AttributeError) as error:
        if is_memory_error(error):
            raise
        return f"cannot be checked ({type(error).__name__}: {message(str(error), MAX_ERROR_CHARS)})"
    finally:
        for parameter in experts.parameters():  # the modules refer to themselves, and would be freed much later
            parameter.data = parameter.new_empty(0)
    tolerance = TOLERANCE if dtype.itemsize >= 4 else LOW_PRECISION_TOLERANCE
    for ours, theirs in zip(found, expected, strict=True):
        if not (ours.float() - theirs.float()).norm().item() <= tolerance * theirs.float().norm().item():
            return "give other outputs or gradients"
    return None


def _random_copy(wrapper: Any, width: int, dtype: torch.dtype, device: torch.device) -> Any:
    """A copy with unsharded random parameters, in which the adapter contributes about as much as the weights."""
    rank = wrapper.r[ADAPTER_NAME]
    replacements = {}
    for name, parameter in wrapper.named_parameters():
        scale = rank**-0.5 / wrapper.scaling[ADAPTER_NAME] if "lora_B" in name else width**-0.5
        values = torch.randn(full_shape(parameter), dtype=dtype, device=device).mul_(scale)
        replacements[id(parameter)] = nn.Parameter(values, requires_grad="lora_" in name)
    return copy.deepcopy(wrapper, memo=replacements)

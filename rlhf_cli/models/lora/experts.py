"""Apply adapters to stacked experts as x·W + (x·A)·B, with grouped matrix products.

PEFT computes x·(W + A·B). That writes a copy of all experts in each forward pass, and a gradient of the same size in
the backward pass, however few tokens there are. The adapter's parameters are PEFT's, so merging and saving are too.

Llama 4 always uses PEFT's formula, and the memory plan assumes it.

Shapes: N tokens, K experts per token, S = N·K, E experts, H hidden size, R rank.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import MethodType
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from peft.tuners.lora import ParamWrapper
from torch import Tensor, nn

from rlhf_cli.models.internals.of_transformers import GATE_METHOD, apply_gate
from rlhf_cli.models.lora.adapter import ADAPTER_NAME

ALIGNMENT = 8  # a grouped product needs rows of a multiple of 16 bytes
FACTORS = "lora_factors"  # attribute of a module of experts during a call: its `Factors` by the name of their weight


class Factors(NamedTuple):
    """An adapter as (E, inputs, R) and (E, R, outputs), with its scale."""

    first: Tensor
    second: Tensor


def adapted_experts(model: nn.Module) -> Iterator[ParamWrapper]:
    """The outermost adapter of each module of experts that follows transformers' experts interface."""
    wrappers = [module for module in model.modules() if isinstance(module, ParamWrapper)]
    nested = {wrapper.base_layer for wrapper in wrappers}
    return (wrapper for wrapper in wrappers if wrapper not in nested and _is_supported(wrapper))


def use_factors(outermost: ParamWrapper) -> None:
    """Switch one of the `adapted_experts` to grouped products. A trained model must not have its engine yet."""
    for wrapper in _wrappers(outermost):
        wrapper.forward = MethodType(_forward_with_factors, wrapper)
    experts = outermost.get_base_layer()
    setattr(experts, FACTORS, {})
    experts.forward = MethodType(_forward_of_experts, experts)


def _wrappers(outermost: ParamWrapper) -> list[Any]:
    return [module for module in outermost.modules() if isinstance(module, ParamWrapper)]


def _is_supported(outermost: ParamWrapper) -> bool:
    experts = outermost.get_base_layer()
    if not all(hasattr(experts, name) for name in ("has_gate", "has_bias", "is_transposed", GATE_METHOD)):
        return False
    weights = {"gate_up_proj" if experts.has_gate else "up_proj", "down_proj"}
    adapted = {wrapper.parameter_name for wrapper in _wrappers(outermost)}
    return adapted <= weights and not getattr(experts, "has_post_expert_norm", False)


def _forward_with_factors(self: Any, *args: Any, **kwargs: Any) -> Any:
    if self.disable_adapters or self.merged:
        return ParamWrapper.forward(self, *args, **kwargs)
    factors = getattr(self.get_base_layer(), FACTORS)
    factors[self.parameter_name] = _factors(self)
    try:
        return self.base_layer(*args, **kwargs)
    finally:
        del factors[self.parameter_name]


def _factors(wrapper: Any) -> Factors:
    """PEFT stores A as (E·R, inputs) and B as (outputs, R·E)."""
    first = wrapper.lora_A[ADAPTER_NAME].weight.unflatten(0, (wrapper.num_experts, -1)).mT
    second = wrapper.lora_B[ADAPTER_NAME].weight.unflatten(1, (-1, wrapper.num_experts)).permute(2, 1, 0)
    first = first * wrapper.scaling[ADAPTER_NAME]
    if padding := -second.shape[1] % ALIGNMENT:
        first = F.pad(first, (0, padding))
        second = F.pad(second, (0, 0, 0, padding))
    return Factors(first, second.contiguous())


def _forward_of_experts(self: Any, *args: Any, **kwargs: Any) -> Tensor:
    forward = _adapted_experts if getattr(self, FACTORS) else type(self).forward
    return forward(self, *args, **kwargs)


def _adapted_experts(experts: Any, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
    """Hidden states (N, H), and the numbers and weights of each token's experts (N, K) -> (N, H)."""
    top_k = top_k_index.shape[-1]
    chosen, order = top_k_index.flatten().sort(stable=True)
    numbers = torch.arange(experts.num_experts, device=chosen.device, dtype=chosen.dtype)
    ends = torch.searchsorted(chosen, numbers, right=True, out_int32=True)

    def project(inputs: Tensor, name: str) -> Tensor:
        """(S, inputs), sorted by expert -> (S, outputs)."""
        weight = getattr(experts, name)
        inputs = inputs.to(weight.dtype)
        outputs = F.grouped_mm(inputs, weight if experts.is_transposed else weight.mT, offs=ends)
        if (factors := getattr(experts, FACTORS).get(name)) is not None:
            low_rank = F.grouped_mm(inputs, factors.first.to(weight.dtype), offs=ends)
            outputs = outputs + F.grouped_mm(low_rank, factors.second.to(weight.dtype), offs=ends)
        return outputs + getattr(experts, f"{name}_bias")[chosen] if experts.has_bias else outputs

    routed = hidden_states[order // top_k]
    if experts.has_gate:
        routed = apply_gate(experts, project(routed, "gate_up_proj"))
    else:
        routed = experts.act_fn(project(routed, "up_proj"))
    routed = project(routed, "down_proj") * top_k_weights.flatten()[order, None]
    return routed[order.argsort()].unflatten(0, (-1, top_k)).sum(1).to(hidden_states.dtype)

"""Find the LoRA layers that ops/low_rank.py can compute.

It reads the weights without calling their modules, so it does not apply under ZeRO-3, whose hooks gather them there.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from peft.tuners.lora import Linear as LoraLinear
from torch import Tensor, nn

from rlhf_cli.models import architecture
from rlhf_cli.models.compiled.replacements import SAMPLE_WIDTH, Check, Input, Replacement
from rlhf_cli.models.lora.adapter import ADAPTER_NAME
from rlhf_cli.ops import low_rank

SAMPLE_RANK = 8
SAMPLE_SCALE = 1.5


def adapter_replacements(model: nn.Module) -> list[Replacement]:
    """The layers with a plain adapter on a frozen, unquantized weight."""
    head = architecture.head(model)
    layers = [layer for layer in architecture.text_modules(model).values() if layer is not head and _is_plain(layer)]
    return [Replacement("adapters", layer, "forward", _forward, [_check(layer)]) for layer in layers]


def _is_plain(layer: Any) -> bool:
    if type(layer) is not LoraLinear or type(layer.base_layer) is not nn.Linear or "forward" in vars(layer):
        return False
    if layer.lora_variant or list(layer.lora_A) != [ADAPTER_NAME] or layer.lora_B[ADAPTER_NAME].bias is not None:
        return False
    weight = layer.base_layer.weight
    return (
        isinstance(layer.lora_dropout[ADAPTER_NAME], nn.Identity)
        and not any(parameter.requires_grad for parameter in layer.base_layer.parameters())
        and all(parameter.dtype == weight.dtype and not hasattr(parameter, "ds_id") for parameter in layer.parameters())
    )


def _forward(self: Any, hidden: Tensor) -> Any:
    if self.disable_adapters or self.merged:
        return LoraLinear.forward(self, hidden)
    down = self.lora_A[ADAPTER_NAME].weight
    up = self.lora_B[ADAPTER_NAME].weight
    base = self.base_layer
    return low_rank.adapted_linear(hidden, down, up, base.weight, base.bias, scale=self.scaling[ADAPTER_NAME])


def _check(layer: Any) -> Check:
    dtype = layer.base_layer.weight.dtype
    inputs = (
        Input((1, None, SAMPLE_WIDTH), dtype),
        Input((SAMPLE_RANK, SAMPLE_WIDTH), dtype),
        Input((2 * SAMPLE_WIDTH, SAMPLE_RANK), dtype),
        Input((2 * SAMPLE_WIDTH, SAMPLE_WIDTH), dtype, has_gradient=False),
    )
    plain = partial(low_rank.adapted_formula, scale=SAMPLE_SCALE)
    return Check((low_rank.adapted_linear, dtype), inputs, plain, partial(low_rank.adapted_linear, scale=SAMPLE_SCALE))

"""Decode with oneDNN's matrix products on the CPUs where they are faster (ops/onednn.py)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from transformers.pytorch_utils import Conv1D

from rlhf_cli.models import architecture
from rlhf_cli.models.heads.lm_head import forward_replaced
from rlhf_cli.ops import onednn

MAX_ROWS = 32  # with more rows, a single row or a single thread, torch's own product can be faster


@contextmanager
def fast_decoding_products(model: Any) -> Iterator[None]:
    """Inside, the plain linear layers of the text decoder use oneDNN for a decoding step, and have no gradient."""
    head = architecture.head(model)
    with ExitStack() as stack:
        for layer in architecture.text_modules(model).values():
            if type(layer) in (nn.Linear, Conv1D) and layer is not head and _gains(layer):
                stack.enter_context(forward_replaced(layer, partial(_forward, layer, layer.forward)))
        yield


def _gains(layer: Any) -> bool:
    weight = layer.weight
    return torch.get_num_threads() > 1 and onednn.is_faster(weight.device, weight.dtype, *weight.shape)


def _forward(layer: Any, plain: Callable[[Tensor], Tensor], hidden: Tensor) -> Tensor:
    if not 1 < hidden.shape[:-1].numel() <= MAX_ROWS:
        return plain(hidden)
    return onednn.product(hidden, layer.weight.T if isinstance(layer, Conv1D) else layer.weight, layer.bias)

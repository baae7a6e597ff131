"""The states of recurrent and convolutional layers, in a cache that is allocated once and changed in place.

Unlike a column of keys, a state cannot be written twice or cut back. So a step must run exactly once, and prompts are
padded on the left, where a state is still zero.

Shapes: n running rows of at most R, W channels, P tokens, k tokens that a convolution spans.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from transformers import PretrainedConfig
from transformers.cache_utils import DynamicCache, LinearAttentionCacheLayerMixin

from rlhf_cli.rollout.builtin.cache import CurrentPass, PagedLayer


class StateLayer(LinearAttentionCacheLayerMixin):
    """One layer's states (R, ...), by transformers' `state_idx`. The model changes some through the views it gets."""

    is_compileable = False
    record_past = False

    def __init__(self, current: CurrentPass, num_states: int):
        self.current = current
        self.number_of_states = num_states
        self._conv: dict[int, Tensor] = {}
        self._recurrent: dict[int, Tensor] = {}

    @property
    def states(self) -> list[Tensor]:
        return [*self._conv.values(), *self._recurrent.values()]

    @property
    def has_previous_state(self) -> dict[int, bool]:
        is_step = self.current.new_rows is None
        return {index: is_step and index in self._conv for index in range(self.number_of_states)}

    @property
    def conv_states(self) -> dict[int, Tensor | None]:
        return self._of_step(self._conv)

    @property
    def recurrent_states(self) -> dict[int, Tensor | None]:
        return self._of_step(self._recurrent)

    def lazy_initialization(self, *args: Any, **kwargs: Any) -> None:
        """Required by the base class. A state is allocated when it is first stored."""

    def get_seq_length(self) -> int:
        return self.current.width

    def increase_count(self, state_idx: int) -> None:
        """The base class counts tokens here. The decoder does that for all layers."""

    def update_conv_state(
        self, conv_states: Tensor, state_idx: int = 0, conv_kernel_size: int | None = None, **_: Any
    ) -> Tensor:
        """Keep the last k of a convolution's inputs (n, W, P). Returns them behind the earlier ones, if any."""
        width = conv_kernel_size or conv_states.shape[-1]
        if self.has_previous_state[state_idx]:
            width = self._conv[state_idx].shape[-1]
            conv_states = torch.cat([self._conv[state_idx][: len(conv_states)], conv_states], -1)
        elif conv_states.shape[-1] < width:
            conv_states = F.pad(conv_states, (width - conv_states.shape[-1], 0))
        self._store(self._conv, state_idx, conv_states[..., -width:])
        return conv_states

    def update_recurrent_state(self, recurrent_states: Tensor, state_idx: int = 0, **_: Any) -> Tensor:
        self._store(self._recurrent, state_idx, recurrent_states)
        return recurrent_states

    def _of_step(self, buffers: dict[int, Tensor]) -> dict[int, Tensor | None]:
        found: dict[int, Tensor | None] = dict.fromkeys(range(self.number_of_states))
        return found | {index: buffer[: self.current.num_rows] for index, buffer in buffers.items()}

    def _store(self, buffers: dict[int, Tensor], index: int, states: Tensor) -> None:
        if index not in buffers:
            buffers[index] = states.new_zeros(self.current.max_rows, *states.shape[1:])
        rows = self.current.new_rows
        buffers[index][slice(len(states)) if rows is None else rows] = states.to(buffers[index].dtype)


class StateAndKeysLayer(PagedLayer, StateLayer):
    """Of a block that has attention beside its recurrence, as in Falcon-H1."""

    def __init__(self, current: CurrentPass, num_states: int):
        PagedLayer.__init__(self, current, None)
        StateLayer.__init__(self, current, num_states)


def paged_layers(config: PretrainedConfig, current: CurrentPass) -> list[Any]:
    """The layers of a model's cache. Those of transformers that hold nothing stay."""

    def paged(layer: Any) -> Any:
        match type(layer).__name__:
            case "DummyLayer":
                return layer
            case "LinearAttentionLayer":
                return StateLayer(current, layer.number_of_states)
            case "LinearAttentionAndFullAttentionLayer":
                return StateAndKeysLayer(current, layer.number_of_states)
        return PagedLayer(current, getattr(layer, "sliding_window", None))

    return [paged(layer) for layer in DynamicCache(config=config).layers]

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

from rlhf_cli.models import architecture
from rlhf_cli.models.layout.recurrent import has_states
from rlhf_cli.rollout.builtin.cache import InPlaceLayer, Window


class StateLayer(LinearAttentionCacheLayerMixin):
    """One layer's states (R, ...), by transformers' `state_idx`. The model changes some through the views it gets."""

    is_compileable = False
    record_past = False

    def __init__(self, window: Window, num_states: int):
        self.window = window
        self.number_of_states = num_states
        self._conv: dict[int, Tensor] = {}
        self._recurrent: dict[int, Tensor] = {}

    @property
    def states(self) -> list[Tensor]:
        return [*self._conv.values(), *self._recurrent.values()]

    @property
    def has_previous_state(self) -> dict[int, bool]:
        return {index: self.window.new_rows is None and index in self._conv for index in range(self.number_of_states)}

    @property
    def conv_states(self) -> dict[int, Tensor | None]:
        return self._of_step(self._conv)

    @property
    def recurrent_states(self) -> dict[int, Tensor | None]:
        return self._of_step(self._recurrent)

    def lazy_initialization(self, *args: Any, **kwargs: Any) -> None:
        """Required by the base class. A state is allocated when it is first stored."""

    def get_seq_length(self) -> int:
        return self.window.past_columns

    def increase_count(self, state_idx: int) -> None:
        """The base class counts tokens here. The window does that for all layers."""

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
        window = self.window
        num_rows = window.num_rows if window.fixed is None else window.fixed[0]
        found: dict[int, Tensor | None] = dict.fromkeys(range(self.number_of_states))
        for index, buffer in buffers.items():
            found[index] = buffer[:num_rows].clone() if window.is_trial else buffer[:num_rows]
        return found

    def _store(self, buffers: dict[int, Tensor], index: int, states: Tensor) -> None:
        window = self.window
        if index not in buffers:
            buffers[index] = states.new_zeros(window.state_rows, *states.shape[1:])
        if window.new_rows is not None:
            for new in window.new_rows:
                buffers[index][new.row] = states[new.line]
        elif not window.is_trial:
            buffers[index][: len(states)] = states


class StateAndKeysLayer(InPlaceLayer, StateLayer):
    """Of a block that has attention beside its recurrence, as in Falcon-H1."""

    def __init__(self, window: Window, num_states: int):
        InPlaceLayer.__init__(self, window)
        StateLayer.__init__(self, window, num_states)


def in_place_layers(config: PretrainedConfig, window: Window) -> list[Any]:
    """The layers of a model's cache. Those of transformers that hold nothing stay."""
    if not has_states(config):
        return [InPlaceLayer(window) for _ in range(architecture.num_layers(config))]

    def in_place(layer: Any) -> Any:
        match type(layer).__name__:
            case "DummyLayer":
                return layer
            case "LinearAttentionLayer":
                return StateLayer(window, layer.number_of_states)
            case "LinearAttentionAndFullAttentionLayer":
                return StateAndKeysLayer(window, layer.number_of_states)
        return InPlaceLayer(window)

    return [in_place(layer) for layer in DynamicCache(config=config).layers]

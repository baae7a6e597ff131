"""model.tiled_mlp: compute dense MLPs over a fraction of the tokens at a time (DeepSpeed's TiledMLP, arXiv 2506.13996).

An MLP then keeps only its input. The backward pass recomputes one tile and its gradient at a time.
Passes without gradients are not tiled.
"""

from __future__ import annotations

from types import MethodType

import torch
import torch.nn.functional as F
from deepspeed import zero
from torch import Tensor, nn

from rlhf_cli.models.dense_mlps import NUM_TILES, UNTILED, dense_mlps


def enable_tiled_mlp(model: nn.Module) -> None:
    """Tile the dense MLPs of a model, plain or PEFT-wrapped, before it gets an engine.

    Raises:
        ModelError: The model has none that can be tiled.
    """
    for mlp in dense_mlps(model):
        setattr(mlp, UNTILED, MethodType(type(mlp).forward, mlp))
        mlp.forward = MethodType(_forward_in_tiles, mlp)


def gather_once_for_all_tiles(model: nn.Module) -> None:
    """Make ZeRO-3 hold a tiled MLP's weights during its whole call, instead of gathering them for each tile."""
    for module in model.modules():
        if getattr(module.forward, "__func__", None) is _forward_in_tiles:
            for parameter in module.parameters():
                zero.register_external_parameter(module, parameter)


def _forward_in_tiles(self: nn.Module, *args: Tensor, **kwargs: Tensor) -> Tensor:
    """Hidden states (..., H) -> (..., H)."""
    if not torch.is_grad_enabled():
        return getattr(self, UNTILED)(*args, **kwargs)
    from deepspeed.runtime.sequence_parallel.ulysses_sp import TiledMLP  # slow to import

    (hidden,) = (*args, *kwargs.values())
    # TiledMLP cuts its two passes alike only if the tokens are flat. If they do not divide evenly it may get fewer
    # tiles than it expects, and ZeRO would then never reduce the gradients.
    tokens = hidden.flatten(0, -2)
    num_tokens = len(tokens)
    if num_tokens % NUM_TILES:
        tokens = F.pad(tokens, (0, 0, 0, -num_tokens % NUM_TILES))
    trained = [parameter for parameter in self.parameters() if parameter.requires_grad]
    if trained and not tokens.requires_grad:  # autograd sees only this input, and would skip the backward pass
        tokens = tokens.detach().requires_grad_()
    output: Tensor = TiledMLP.apply(_Tiles(), self, tokens, NUM_TILES, trained)
    return output[:num_tokens].unflatten(0, hidden.shape[:-1])


class _Tiles:
    """Computes the tiles of one call in order, and then again in the backward pass with the same dropout."""

    def __init__(self) -> None:
        self._random_states: list[tuple[Tensor, Tensor | None]] = []
        self._num_calls = 0

    def __call__(self, mlp: nn.Module, tile: Tensor) -> Tensor:
        number = self._num_calls
        self._num_calls += 1
        if number < NUM_TILES:
            self._random_states.append(_random_state(tile.device))
            return getattr(mlp, UNTILED)(tile)
        current = _random_state(tile.device)
        _set_random_state(self._random_states[number % NUM_TILES], tile.device)
        output: Tensor = getattr(mlp, UNTILED)(tile)
        _set_random_state(current, tile.device)
        return output


def _random_state(device: torch.device) -> tuple[Tensor, Tensor | None]:
    return torch.get_rng_state(), torch.cuda.get_rng_state(device) if device.type == "cuda" else None


def _set_random_state(state: tuple[Tensor, Tensor | None], device: torch.device) -> None:
    of_cpu, of_gpu = state
    torch.set_rng_state(of_cpu)
    if of_gpu is not None:
        torch.cuda.set_rng_state(of_gpu, device)

"""Find the MLPs that model.tiled_mlp computes in tiles. The dry run and the run use the same list."""

from __future__ import annotations

import inspect
from collections import Counter

from torch import nn

from rlhf_cli.errors import ModelError
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.lora.plan import expert_parameters
from rlhf_cli.models.trainable import find_blocks

# It does not depend on the length, so ranks whose micro-batches differ make the same calls, as ZeRO-3 requires.
# Eight tiles leave an MLP less memory than the rest of its block.
NUM_TILES = 8
UNTILED = "untiled_forward"  # the method of a tiled MLP that computes one tile


def dense_mlps(model: nn.Module) -> list[nn.Module]:
    """The dense MLPs and shared experts of the language model's blocks.

    Raises:
        ModelError: The model has none that can be tiled.
    """
    plain = plain_model(model)
    found = [mlp for block in find_blocks(plain) for mlp in _mlps_in(block)]
    # ZeRO reduces a gradient after each tiled call, and fails on a second one of the same weight.
    uses = Counter(id(parameter) for _, parameter in plain.named_parameters(remove_duplicate=False))
    found = [mlp for mlp in found if all(uses[id(parameter)] == 1 for parameter in mlp.parameters())]
    if not found:
        raise ModelError(
            f"model.tiled_mlp: {type(plain).__name__} has no dense MLP modules that can be tiled (routed experts,"
            " weights that blocks share and remote code cannot); set model.tiled_mlp=false"
        )
    return found


def _mlps_in(module: nn.Module) -> list[nn.Module]:
    if isinstance(module, nn.ModuleList | nn.ModuleDict):  # routed experts, which not every rank calls
        return []
    if _is_dense_mlp(module):
        return [module]
    return [mlp for child in module.children() for mlp in _mlps_in(child)]


def _is_dense_mlp(module: nn.Module) -> bool:
    """In transformers' own models, an MLP with one input and no experts treats each token by itself."""
    kind = type(module)
    if not kind.__name__.endswith("MLP") or not kind.__module__.startswith("transformers.models."):
        return False
    has_one_input = len(inspect.signature(kind.forward).parameters) == 2
    return has_one_input and not expert_parameters(dict(module.named_modules()))

"""The interfaces through which a stage hands its weights to the `Checkpointer`, and those of a DeepSpeed engine."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from rlhf_cli.distributed import zero_state
from rlhf_cli.distributed.checkpoint import CheckpointPart
from rlhf_cli.distributed.engine import Engine, full_shape, gathered_state_dict

Weights = dict[str, Tensor]
Gather = Callable[[], Weights]  # called on all ranks; only rank 0 gets the tensors


class WeightSource(NamedTuple):
    """The weights of a model in training.

    Attributes:
        gather: Returns the current weights.
        hold: Copies them to the ranks' CPU memory, and returns a function that gathers the copy. None if they must be
            kept on disk.
    """

    gather: Gather
    num_bytes: int
    hold: Callable[[], Gather] | None = None


class Output(NamedTuple):
    """A model that a run delivers. `write` is called on rank 0 with a directory and the result of `gather`."""

    gather: Gather
    write: Callable[[Path, Weights], None]


def engine_part(engine: Engine, with_moments: bool = True) -> CheckpointPart:
    """Return the checkpoint part for an engine's master weights and optimizer state."""
    write = partial(zero_state.export_state, engine, with_moments=with_moments)
    read = partial(zero_state.import_state, engine)
    return CheckpointPart(write, read, zero_state.state_bytes(engine, with_moments))


def engine_weights(engine: Engine, only_trainable: bool) -> WeightSource:
    """Return an engine's weights, to be kept on disk."""
    parameters = [p for p in engine.module.parameters() if p.requires_grad or not only_trainable]
    num_bytes = sum(full_shape(p).numel() * p.itemsize for p in parameters)
    return WeightSource(partial(gathered_state_dict, engine, only_trainable=only_trainable), num_bytes)


def held_engine_weights(engine: Engine) -> WeightSource:
    """Return an engine's trainable weights, to be kept in CPU memory if the nodes can spare it. All ranks call it."""
    source = engine_weights(engine, only_trainable=True)
    if not zero_state.can_hold_weights(engine):
        return source
    return source._replace(hold=partial(zero_state.hold_weights, engine))


def with_replaced(weights: Weights, replacements: Mapping[str, Tensor]) -> Weights:
    """Return `weights` with some tensors replaced. Tied embeddings change together, whichever name is given."""
    by_tensor = {id(weights[name]): value.to(weights[name].dtype) for name, value in replacements.items()}
    return {name: by_tensor.get(id(value), value) for name, value in weights.items()}

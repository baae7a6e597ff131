"""Choose LongRoPE's frequencies for each sequence, instead of for a whole forward pass.

LongRoPE has one set of frequencies for sequences up to the original context length, and another for all tokens of a
longer one. transformers chooses by the largest position of a pass, so a long row would change the others.

Dynamic NTK RoPE needs no such care: it changes only beyond the context length, which no sequence may exceed.

Shapes: B rows, T tokens.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import PretrainedConfig

from rlhf_cli.models import architecture
from rlhf_cli.models.internals.of_torch import map_tensors

ALWAYS_LONG = "always_long_rope"  # the attribute of a model


def switch_length(source: nn.Module | PretrainedConfig) -> int | None:
    """The longest sequence that gets the short frequencies; None without LongRoPE."""
    parameters = getattr(architecture.text_config(source), "rope_parameters", None) or {}
    by_layer_type = [value for value in parameters.values() if isinstance(value, dict)] or [parameters]
    for rope in by_layer_type:
        if rope.get("rope_type") == "longrope":
            return int(rope.get("original_max_position_embeddings") or architecture.context_length(source))
    return None


def follow_vllm(model: nn.Module, max_model_len: int) -> None:
    """Like vLLM, give all sequences of a model the long frequencies if any may need them."""
    limit = switch_length(model)
    if limit is not None and min(max_model_len, architecture.context_length(model)) > limit:
        setattr(architecture.plain_model(model), ALWAYS_LONG, True)


def depends_on_length(model: nn.Module) -> bool:
    """Whether the states of a prompt depend on the length of its response."""
    return switch_length(model) is not None and not hasattr(architecture.plain_model(model), ALWAYS_LONG)


def depends_on_batch(model: nn.Module) -> bool:
    """Whether a model has LongRoPE in a place that this file does not reach, as older remote code does."""
    return switch_length(model) is not None and not _rotary_embeddings(model)


def by_document(
    model: nn.Module, position_ids: Tensor | None, is_read: Tensor, predicts: bool
) -> AbstractContextManager[None]:
    """`by_length` for padded or packed rows. A document ends with its last scored or predicted token.

    Args:
        is_read: The positions whose output is used, (B, T).
        predicts: That output is about the next token.
    """
    if switch_length(model) is None:
        return nullcontext()
    if position_ids is None:
        position_ids = torch.arange(is_read.shape[1], device=is_read.device)
    positions = position_ids.to(is_read.device, non_blocking=True).expand_as(is_read)
    documents = F.pad(positions.diff(dim=1) != 1, (1, 0)).cumsum(1)
    ends = (positions + 1 + int(predicts)) * is_read
    lengths = torch.zeros_like(ends).scatter_reduce_(1, documents, ends, "amax")
    return by_length(model, lengths.gather(1, documents))


@contextmanager
def by_length(model: nn.Module, lengths: Tensor | None) -> Iterator[None]:
    """Inside, each token of a model with LongRoPE gets the frequencies of its own sequence.

    Args:
        lengths: Of each token's sequence, (B, T) or (B, 1). None if each token is the last of its sequence.
    """
    limit = switch_length(model)
    assert limit is not None
    longest_short = limit if depends_on_length(model) else -1

    def choose(rotary: nn.Module, states: Tensor, position_ids: Tensor, *args: Any, **kwargs: Any) -> Any:
        # The model's own code computes both sets: one more position, beyond the limit, selects the long one.
        short = rotary.forward(states, position_ids.clamp(max=limit - 1), *args, **kwargs)
        long = rotary.forward(states, F.pad(position_ids, (0, 1), value=limit), *args, **kwargs)
        is_long = (position_ids + 1 if lengths is None else lengths)[..., None] > longest_short
        return map_tensors(lambda of_long, of_short: of_long[:, :-1].where(is_long, of_short), long, short)

    def replace_output(rotary: nn.Module, args: Any, kwargs: dict[str, Any], output: Any) -> Any:
        return choose(rotary, *args, **kwargs)

    with ExitStack() as stack:
        for rotary in _rotary_embeddings(model):
            stack.enter_context(rotary.register_forward_hook(replace_output, with_kwargs=True))
        yield


def _rotary_embeddings(model: nn.Module) -> list[nn.Module]:
    """Only those outside the blocks, since a block may be computed again after the hooks are gone."""
    return [child for child in architecture.decoder(model).children() if hasattr(child, "rope_type")]

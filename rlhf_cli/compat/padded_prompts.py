"""rm.layout=legacy: shared prompts as releases up to 0.3.0 laid them out, one padded row per prompt with a dense mask.

Dropout masks follow the shape of a batch, so a run of those releases repeats its results only in this layout.
Shapes: R rows, T tokens, N sequences.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor
from transformers import PretrainedConfig, PreTrainedModel

from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.models.internals.of_transformers import attention_implementation

MODEL_TYPES = ("llama", "mistral", "qwen2", "qwen3", "gpt2", "gpt_neox", "opt")
MAX_TOKENS = 4096
PADDING = -1  # its segment; the prompt's is 0, and responses count from 1


def can_share(config: PretrainedConfig, sides: Sequence[ComparisonRows]) -> bool:
    """Whether those releases shared the prompts of these rows for this model."""
    window = getattr(config, "use_sliding_window", True) and getattr(config, "sliding_window", None)
    return (
        config.model_type in MODEL_TYPES
        and attention_implementation(config) in ("sdpa", "eager")
        and not getattr(config, "auto_map", None)
        and not window
        and all(kind == "full_attention" for kind in getattr(config, "layer_types", None) or [])
        and all(rows.lengths_sharing(rows.common_starts).max(initial=0) <= MAX_TOKENS for rows in sides)
    )


def padded_inputs(
    source: ComparisonRows, groups: Sequence[int], pad_id: int, model: PreTrainedModel, device: torch.device
) -> dict[str, Tensor]:
    """The arguments of a reward model's forward pass over these groups, of which there is at least one."""
    shape = len(groups), int(source.lengths_sharing(source.common_starts)[groups].max())
    input_ids = np.full(shape, pad_id, np.int64)
    position_ids = np.zeros(shape, np.int64)
    segments = np.full(shape, PADDING, np.int64)
    places = []
    for row, group in enumerate(groups):
        first = int(source.common_starts[group])
        sequences = [source.ids(sequence) for sequence in source.sequences(group)]
        pieces = [(sequences[0][:first], 0), *((ids[first:], first) for ids in sequences)]
        end = 0
        for segment, (ids, position) in enumerate(pieces):
            start = end
            end += len(ids)
            input_ids[row, start:end] = ids
            position_ids[row, start:end] = position + np.arange(len(ids))
            segments[row, start:end] = segment
            if segment:
                places.append((row, end - 1 if len(ids) else first - 1))
    rows, last = np.array(places, np.int64).T
    arrays = {"input_ids": input_ids, "position_ids": position_ids, "rows": rows, "last": last}
    inputs = {name: torch.from_numpy(array).to(device) for name, array in arrays.items()}
    return inputs | {"attention_mask": _mask(torch.from_numpy(segments).to(device), model)}


def _mask(segments: Tensor, model: PreTrainedModel) -> Tensor:
    """(R, T) -> (R, 1, T, T): earlier tokens of the prompt and of the same response. Padding sees padding."""
    earlier = torch.ones(segments.shape[1], segments.shape[1], dtype=torch.bool, device=segments.device).tril()
    keys = segments[:, None, :]
    seen = (earlier & ((keys == 0) | (keys == segments[:, :, None])))[:, None]
    if attention_implementation(model.config) != "eager":
        return seen
    return torch.zeros_like(seen, dtype=model.dtype).masked_fill(~seen, torch.finfo(model.dtype).min)

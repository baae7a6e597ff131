"""Let a model read every id that a policy with the same tokenizer can sample.

The sizes of one family pad their embeddings differently, and a policy sometimes samples a row of its padding. Adding
rows to the reader would change its distribution and the shapes in its checkpoints, so such an id is replaced instead.
"""

from __future__ import annotations

from typing import Any

from torch import nn

from rlhf_cli.models.architecture import vocab_size
from rlhf_cli.models.vision.processor import Processor


def accept_sampled_ids(model: nn.Module, processor: Processor | None) -> None:
    """Make a model read its last row, which is usually padding too, for any `input_ids` and `targets` beyond it.

    Args:
        processor: None without images. Its reserved tokens are never the replacement.
    """
    num_rows = vocab_size(model)
    reserved = () if processor is None else processor.reserved_ids()
    last_row = next(row for row in reversed(range(num_rows)) if row not in reserved)

    def replace_ids(_: nn.Module, args: Any, inputs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        names = [name for name in ("input_ids", "targets") if inputs.get(name) is not None]
        return args, inputs | {name: inputs[name].masked_fill(inputs[name] >= num_rows, last_row) for name in names}

    model.register_forward_pre_hook(replace_ids, with_kwargs=True)

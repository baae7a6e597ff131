"""How many rows and pages the built-in engine gets."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from transformers import PretrainedConfig

from rlhf_cli.distributed.ranks import gather_objects
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.models.memory.block_sizes import cached_layers
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.rollout.builtin.attention import SPLITS
from rlhf_cli.rollout.builtin.decoder import PREFILL_TOKENS, open_decoder
from rlhf_cli.rollout.request import Request

# Rows of generation.batch_size=auto on a CPU: more are no faster there.
CPU_ROWS = 64
# Beyond about so many rows a GPU's step is bound by arithmetic, so more would not repay their preemption.
MAX_SHORT_ROWS = 512
# At most this fraction of the KV cache's memory goes to the logits and recurrent states of additional short rows.
LOGITS_FRACTION = 0.1
# Free GPU memory counts in this fraction of the total, so that a few bytes rarely change the batches of a resumed run.
MEMORY_UNIT = 1 / 128


class Capacity(NamedTuple):
    rows: int
    pages: int


def num_columns(requests: Sequence[Request]) -> int:
    """The cached tokens of the longest of these. The last token of a response is never read."""
    return max((len(request.prompt) - 1 + request.max_new_tokens for request in requests), default=0)


def full_capacity(num_rows: int, requests: Sequence[Request], has_turns: bool) -> Capacity:
    """Pages for all rows at full length, so that none is preempted."""
    return Capacity(num_rows, num_rows * memory.paged_columns(num_columns(requests), has_turns) // memory.PAGE_TOKENS)


def within_kernel_limits(capacity: Capacity, config: PretrainedConfig) -> Capacity:
    """CUDA's grids have at most 65,535 splits of rows, and FlexAttention's offsets have 32 bits in torch 2.13."""
    page_numbers = memory.PAGE_TOKENS * max([2, *(one.kv_heads * one.head_width for one in cached_layers(config))]) // 2
    return Capacity(min(capacity.rows, 65535 // max(SPLITS)), min(capacity.pages, 2**31 // page_numbers - 2))


def automatic_capacity(
    model: Any, max_rows: int, requests: Sequence[Request], has_turns: bool, refill: bool, top_p: float
) -> Capacity:
    """What fits on the fullest rank: on a GPU, more rows than could all reach their limits. All ranks call it."""
    device = next(model.parameters()).device
    if device.type != "cuda":
        return full_capacity(max_rows, requests, has_turns)
    free = _least_free_bytes(device)
    if not requests:
        return Capacity(0, 0)
    config, dtype, columns = model.config, model.dtype, num_columns(requests)
    longest = columns if has_turns else max(len(request.context) for request in requests)
    decoder = open_decoder(model, 1, 1, 1)
    reading: tuple[int, int | None]
    if decoder.can_refill:
        reading = prefill_bytes(model, dtype, longest)
        row_columns = memory.paged_columns(columns, has_turns)
    else:
        reading = memory.block_bytes(model, dtype, 1, longest), None
        # Every row is padded to the longest context, and then grows.
        row_columns = longest - 1 + max(request.max_new_tokens for request in requests)
    full_rows = min(max_rows, memory.rows_at_once(config, dtype, free, row_columns, top_p, *reading))
    full = full_capacity(full_rows, requests, has_turns)
    if full_rows >= min(max_rows, MAX_SHORT_ROWS) or not (refill and decoder.reads_pages and fast_paths.are_on):
        return full
    per_context, _ = prefill_bytes(model, dtype, columns)  # of a preempted row
    free -= per_context * max(columns, PREFILL_TOKENS["cuda"]) // columns
    state_bytes = memory.cache_bytes(config, dtype, 1, 0)
    page_bytes = memory.cache_bytes(config, dtype, 1, memory.PAGE_TOKENS) - state_bytes
    row_bytes = state_bytes + 2 * memory.logit_bytes(config, 1, top_p)  # graphs hold logits of their own
    num_rows = min(max_rows, MAX_SHORT_ROWS, full_rows + int(LOGITS_FRACTION * free) // row_bytes)
    num_pages = (free - num_rows * row_bytes) // page_bytes
    holds_a_row = num_pages >= full_capacity(1, requests, has_turns).pages
    return Capacity(num_rows, num_pages) if holds_a_row and num_rows > full_rows else full


def _least_free_bytes(device: torch.device) -> int:
    """Return the memory that the fullest rank has for generation. All ranks call it."""
    torch.cuda.empty_cache()  # what torch holds unused counts as free, but for pieces that fit nothing else
    free, total = torch.cuda.mem_get_info(device)
    free -= int(memory.SPARE * total)
    free -= free % int(MEMORY_UNIT * total)
    return min(gather_objects(free)) if dist.is_initialized() else free


def prefill_bytes(model: Any, dtype: torch.dtype, longest: int) -> tuple[int, int]:
    """What a GPU needs to read a prompt of up to `longest` tokens, and to read many, part by part.

    Two thirds of a block's activations: five architectures held 0.53 to 0.66 of them on a simulated GPU.
    """
    needed = lambda prompts: memory.block_bytes(model, dtype, prompts, longest) * 2 // 3
    return needed(1), needed(max(1, PREFILL_TOKENS["cuda"] // longest))

"""Decide how a model computes attention, alike on all ranks. models/layout/ has the layouts, kernels and probes.

A model is loaded with transformers' attention function. The layouts that it gets here replace that function's mask.
"""

from __future__ import annotations

import logging
from typing import Any

import torch
from torch import nn

from rlhf_cli.common.notices import notify
from rlhf_cli.distributed.ranks import Ranks, first_problem
from rlhf_cli.models import architecture, long_rope
from rlhf_cli.models.layout.cpu_precision import prefers_fp32
from rlhf_cli.models.layout.documents import use_documents, why_no_documents
from rlhf_cli.models.layout.kernel_checks import FLASH_CAPABILITY, fast_kernels
from rlhf_cli.models.layout.packing import check_packing, disable_packing
from rlhf_cli.models.layout.probes import (
    SPLIT_LENGTH,
    Call,
    why_documents_mix,
    why_not_by_document,
    why_not_shared,
    why_shards_differ,
)
from rlhf_cli.models.layout.row_layout import enable_layouts, sliding_windows, why_no_layout
from rlhf_cli.models.layout.sequence_shard import split_error, why_not_split
from rlhf_cli.models.vision.inputs import vision_of
from rlhf_cli.training.run.session import Run

log = logging.getLogger(__name__)


def prepare_attention(
    model: nn.Module,
    call: Call,
    run: Run[Any],
    name: str = "model",
    is_packed: bool = False,
    packing_key: str = "data.packing",
) -> None:
    """Probe a model, and let its packed, windowed and long rows do without a dense mask. All ranks call it.

    Args:
        packing_key: The option that `is_packed` comes from.

    Raises:
        ModelError: If the architecture rules out packing, or train.sequence_parallel would change the results.
    """
    if is_packed:
        check_packing(model, packing_key)
    fast_kernels.are_allowed = run.config.model.varlen_attention
    if long_rope.depends_on_batch(model):
        problem = f"a row of over {long_rope.switch_length(model):,} tokens changes the {name}'s RoPE for its batch"
        notify("batched_rope", f"{problem}; set model.trust_remote_code=false if transformers has this architecture")
    require_splitting(model, call, run.ranks, name)
    if fast_kernels.are_allowed:
        if prefers_fp32(next(model.parameters())) and why_no_layout(model) is None:
            enable_layouts(model)  # its attention function does the widening
        _use_documents_if_equal(model, call, run, name, is_packed)
    if is_packed and (reason := first_problem(why_documents_mix(model, call, run.ranks.device))) is not None:
        if not fast_kernels.are_allowed and why_no_documents(model) is None:
            reason += " (with model.varlen_attention=false)"
        # No error: in bf16, rounding alone can come close to the probe's tolerance in a mixture of experts.
        disable_packing(model)
        notify("slow_path", f"{packing_key}: the {name} {reason}, so its rows are not packed", subject=packing_key)


def sharing_obstacle(model: nn.Module, call: Call, ranks: Ranks) -> str | None:
    """Why a model cannot compute a prompt once for several responses; None if it now can. All ranks call it."""
    return first_problem(why_not_shared(model, call, ranks.device))


def require_splitting(model: nn.Module, call: Call, ranks: Ranks, name: str = "model") -> None:
    """With sequence parallelism, make a model ready for it, or raise ModelError. All ranks call it."""
    if ranks.sequence is None:
        return
    if reason := why_not_split(model) or first_problem(why_shards_differ(model, call, ranks.device, ranks.sequence)):
        raise split_error(name, reason)


def _use_documents_if_equal(model: nn.Module, call: Call, run: Run, name: str, is_packed: bool) -> None:
    if vision_of(model) is not None or architecture.context_length(model) < SPLIT_LENGTH:
        return  # images can have masks and positions of their own
    if (reason := why_no_documents(model)) is not None:
        log.info("the %s keeps transformers' attention, because it %s", name, reason)
        return
    masked_from = 0 if is_packed else _shortest_masked_row(model, run.ranks.device)
    # Without a layout, transformers looks for packed documents in every pass, and waits for the GPU to do so.
    min_length = 0 if run.ranks.device.type == "cuda" else masked_from
    if min_length is None:
        return
    if (reason := first_problem(why_not_by_document(model, call, run.ranks.device))) is None:
        use_documents(model, min_length)
    elif masked_from is None:
        log.info("the %s keeps transformers' attention, because it %s", name, reason)
    else:
        notify("slow_path", f"the {name} {reason}, so it keeps transformers' attention, which needs more memory")


def _shortest_masked_row(model: nn.Module, device: torch.device) -> int | None:
    """The length from which transformers holds a mask or all scores of an unpacked row."""
    if device.type == "cuda":
        is_old = torch.cuda.get_device_capability(device) < FLASH_CAPABILITY
        if is_old or architecture.plain_model(model).get_input_embeddings().weight.dtype == torch.float32:
            return 0  # without flash attention, transformers' call with grouped heads keeps all scores
    return min((size for size in sliding_windows(model) if size <= architecture.context_length(model)), default=None)

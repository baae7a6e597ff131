"""ZeRO stages 1 and 2 without second copies of weights or gradients. The results are DeepSpeed's own.

DeepSpeed treats fp32 like a low precision: AdamW updates a copy of the weights, and a step copies the gradients into a
bucket, then into this rank's partition, and then into one flat vector. In fp32 the weights can be their own master
weights, and a single rank can use the gradients where autograd left them.

`zero` is DeepSpeed's optimizer of these stages throughout; `zero.optimizer` is the AdamW inside it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import MethodType
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor
from torch.optim.adamw import adamw

MOMENTS = ("exp_avg", "exp_avg_sq")
# Elements of the widest SIMD vector. On a CPU, fused AdamW rounds differently in what is left over after full vectors.
VECTOR = 16
NORM_CHUNK = 1 << 22  # elements


def adam_state(adam: Any, master: Tensor) -> dict[str, Tensor]:
    """AdamW's step count and moments of a flat vector; before the first step, the zeros that it would start from."""
    state: dict[str, Tensor] = adam.state[master]
    if not state:
        state["step"] = torch.zeros((), dtype=torch.float32, device=master.device if adam.defaults["fused"] else "cpu")
        state |= {name: torch.zeros_like(master) for name in MOMENTS}
    return state


# --- weights


def share_master_weights(zero: Any) -> None:
    """Make this rank's master weights a view of the model's weights."""
    assert not zero.cpu_offload
    masters = zero.single_partition_of_fp32_groups
    for master, partitions in zip(masters, zero.parallel_partitioned_bit16_groups, strict=True):
        weights = partitions[dist.get_rank()]
        assert (weights.dtype, weights.shape) == (master.dtype, master.shape)
        master.data = weights
    zero._link_all_hp_params()  # its views of each parameter's part would keep the copies alive


def unshare_master_weights(zero: Any) -> None:
    """Let go of the weights, so that they can be moved. The master weights are invalid until they are shared again."""
    for master in zero.single_partition_of_fp32_groups:
        master.data = master.new_empty(1).expand_as(master)


# --- gradients


def step_in_place(engine: Any) -> None:
    """Make the DeepSpeed engine of a single rank, at stage 1 and with shared master weights, step without copies."""
    engine.enable_backward_allreduce = False
    engine.optimizer.step = MethodType(_step, engine.optimizer)


@torch.no_grad()
def _step(zero: Any) -> None:
    """Clip and apply each parameter's `grad`. The engine reads the outcome from `zero`, and clears the gradients."""
    gradients = [[torch.zeros_like(p) if p.grad is None else p.grad for p in own] for own in zero.params_in_partition]
    zero.averaged_gradients.update(enumerate([_of_same_norm(g) for g in group] for group in gradients))
    norm = zero.scaled_global_norm()
    zero.averaged_gradients.clear()
    zero._global_grad_norm = norm
    zero.overflow = not 0 <= float(norm) < float("inf")  # DeepSpeed marks a broken norm with -1 in some places
    if zero.overflow:
        return
    zero.unscale_and_clip_grads(gradients, norm)
    for group, parameters, of_group in zip(
        zero.optimizer.param_groups, zero.params_in_partition, gradients, strict=True
    ):
        (master,) = group["params"]
        pieces = list(_flat_pieces(parameters, of_group, len(master)))
        _update(group, adam_state(zero.optimizer, master), pieces)


def _of_same_norm(gradient: Tensor) -> Tensor:
    """A large gradient -> the norms of its chunks. DeepSpeed would copy all of it to fp64 for a norm in fp32."""
    if gradient.numel() <= NORM_CHUNK:
        return gradient
    return torch.stack([torch.linalg.vector_norm(chunk.double()) for chunk in gradient.flatten().split(NORM_CHUNK)])


def _flat_pieces(parameters: Sequence[Tensor], gradients: Sequence[Tensor], size: int) -> Iterator[Tensor]:
    """The gradient of the flat vector (size,) that the parameters are views of, in consecutive pieces.

    Pieces begin at multiples of VECTOR, so only the gradients of parameters that do not are copied.
    """
    # The vector of a group with a single parameter is that parameter, which may be a view of an earlier vector.
    starts = [int(parameter.storage_offset()) - int(parameters[0].storage_offset()) for parameter in parameters]
    joined = []
    for gradient, start, end in zip(gradients, starts, [*starts[1:], size], strict=True):
        padding = end - start - gradient.numel()
        assert padding >= 0, "the parameters are not in the order of the flat vector"
        joined.append(F.pad(gradient.flatten(), (0, padding)) if padding else gradient.flatten())
        if end % VECTOR == 0 or end == size:
            yield torch.cat(joined) if len(joined) > 1 else joined[0]
            joined = []


def _update(group: dict[str, Any], state: dict[str, Tensor], gradients: list[Tensor]) -> None:
    """One AdamW step of a group's flat vector, whose gradient is in consecutive pieces."""
    sizes = [len(gradient) for gradient in gradients]
    adamw(
        params=list(group["params"][0].split(sizes)),
        grads=gradients,
        exp_avgs=list(state["exp_avg"].split(sizes)),
        exp_avg_sqs=list(state["exp_avg_sq"].split(sizes)),
        max_exp_avg_sqs=[],
        state_steps=list(state["step"].repeat(len(sizes))),  # each piece counts its own copy up
        fused=True,
        amsgrad=False,
        beta1=group["betas"][0],
        beta2=group["betas"][1],
        lr=group["lr"],
        weight_decay=group["weight_decay"],
        eps=group["eps"],
        maximize=False,
    )
    state["step"] += 1

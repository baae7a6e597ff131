"""The load-balancing loss of a mixture of experts (Fedus et al., arXiv 2101.03961), computed for each sequence.

    loss = E · Σ_e f_e · p_e

E is the number of experts, f_e how often expert e is among a token's top k, and p_e its mean router probability; both
are means over the sequence's tokens and all layers. This is transformers' `aux_loss` for a batch of one sequence.
transformers pools the tokens of a micro-batch instead, which would make training depend on how a step is split.

After `enable_router_loss(model, ...)`, every training forward pass leaves its sum over sequences for
`take_router_loss`. Shapes: B rows, T positions, N = B · T.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from transformers import PretrainedConfig

from rlhf_cli.errors import ModelError
from rlhf_cli.models.architecture import plain_model, text_config
from rlhf_cli.models.layout.sequence_shard import Columns

METRIC = "router_aux_loss"
REQUESTED = "requests_router_loss"  # holds a config's output_router_logits while the model is in memory


class RouterLoss(NamedTuple):
    """total: the sum over the sequences of a forward pass, without its weight `coef`."""

    coef: float
    total: Tensor


def suspend_router_outputs(config: PretrainedConfig) -> None:
    """Turn off `output_router_logits`, with which transformers computes its own loss even while it generates."""
    settings = text_config(config)
    if getattr(settings, "output_router_logits", False):
        settings.output_router_logits = False
        setattr(settings, REQUESTED, True)


def restore_router_outputs(config: PretrainedConfig) -> None:
    """Undo `suspend_router_outputs` in a config that is about to be saved."""
    settings = text_config(config)
    if vars(settings).pop(REQUESTED, False):
        settings.output_router_logits = True


def router_loss_coef(config: PretrainedConfig, option: float | None) -> float:
    """The weight of the loss; 0 for none.

    Args:
        config: The model's config, which decides if `option` is None.
        option: The value of model.router_aux_loss_coef.

    Raises:
        ModelError: The option asks for the loss, and the model has none.
    """
    settings = text_config(config)
    own = getattr(settings, "router_aux_loss_coef", None)
    if option is None:
        is_requested = getattr(settings, "output_router_logits", False) or getattr(settings, REQUESTED, False)
        return float(own or 0.0) if is_requested else 0.0
    if option and (own is None or not hasattr(settings, "num_experts_per_tok")):
        raise ModelError(
            f"model.router_aux_loss_coef: got {option}, but {config.model_type} models have no load-balancing loss"
            " (they are dense, or balance their experts in another way); remove the option"
        )
    return option


def enable_router_loss(model: nn.Module, option: float | None, say: Callable[[str], None]) -> None:
    """Record the loss in training forward passes if the option or the model's config asks for it, and report that."""
    plain = plain_model(model)
    coef = router_loss_coef(plain.config, option)
    if coef:
        plain.router_loss_coef = coef
        say(f"{METRIC}: the load-balancing loss is added with weight {coef:g}")


def has_router_loss(model: nn.Module) -> bool:
    """Whether training forward passes record the loss. They must then contain whole sequences."""
    return hasattr(plain_model(model), "router_loss_coef")


def take_router_loss(model: nn.Module) -> RouterLoss | None:
    """The loss of the last training forward pass, with its graph, or None if it recorded none."""
    return vars(plain_model(model)).pop("router_loss", None)


def take_router_term(model: nn.Module, has_rows: bool, num_sequences: int) -> RouterLoss | None:
    """As `take_router_loss`, but as a micro-batch's part of the mean over the `num_sequences` of a step.

    Args:
        has_rows: False for an empty micro-batch, which only keeps its rank in step with the others.
    """
    loss = take_router_loss(model)
    return None if loss is None else loss._replace(total=loss.total * has_rows / max(1, num_sequences))


def router_arguments(model: nn.Module) -> dict[str, bool]:
    """The arguments that make this forward pass return router logits; empty if it needs none."""
    is_needed = has_router_loss(model) and model.training and torch.is_grad_enabled()
    return {"output_router_logits": True} if is_needed else {}


def record_router_loss(
    model: nn.Module, output: Any, position_ids: Tensor | None, reached: Tensor, columns: Columns
) -> None:
    """Keep the loss of a forward pass that was called with `router_arguments`.

    Args:
        model: The model after `enable_router_loss`.
        output: What its forward or its backbone returned.
        position_ids: (B, T); a sequence starts at each 0. None for one sequence per row.
        reached: (B, T) bool. A sequence ends at its last True; later tokens are padding.
        columns: Those of the T that the forward pass computed.
    """
    plain = plain_model(model)
    logits = getattr(output, "router_logits", None)
    shape = columns.cut(reached).shape
    if not logits or any(layer.numel() != shape.numel() * layer.shape[-1] for layer in logits):
        raise ModelError(
            f"{type(plain).__name__} does not return router logits for each token; set model.router_aux_loss_coef=0"
        )
    starts = torch.zeros_like(reached)
    if position_ids is not None:
        starts.copy_(position_ids == 0, non_blocking=True)
    starts[:, 0] = True
    top_k = text_config(plain).num_experts_per_tok
    probabilities, chosen = (
        columns.join(part.unflatten(0, shape)).flatten(0, 1) for part in routing_sums(logits, top_k)
    )
    total = balancing_loss(probabilities, chosen, len(logits), starts.flatten(), reached.flatten())
    plain.router_loss = RouterLoss(plain.router_loss_coef, total)


def routing_sums(logits: Sequence[Tensor], top_k: int) -> tuple[Tensor, Tensor]:
    """For each token and expert, its router probability and whether it is chosen: (N, E) each, summed over layers."""
    num_experts = logits[0].shape[-1]
    probabilities = torch.zeros(logits[0].numel() // num_experts, num_experts, device=logits[0].device)
    chosen = torch.zeros_like(probabilities)
    for layer in logits:
        of_layer = layer.reshape(-1, num_experts).float().softmax(-1)
        probabilities = probabilities + of_layer
        chosen += torch.zeros_like(chosen).scatter_(1, of_layer.topk(top_k).indices, 1.0)
    return probabilities, chosen


def balancing_loss(probabilities: Tensor, chosen: Tensor, num_layers: int, starts: Tensor, reached: Tensor) -> Tensor:
    """The sum of all sequences' losses, an fp32 scalar.

    Args:
        probabilities, chosen: The `routing_sums` of `num_layers` layers.
        starts: (N,) bool, the first token of each sequence.
        reached: (N,) bool. A sequence ends at its last True, and does not count if it has none.
    """
    index = torch.arange(len(starts), device=starts.device)
    sequence = starts.cumsum(0) - 1
    ends = torch.full_like(index, -1).scatter_reduce(0, sequence, torch.where(reached, index, -1), "amax")
    is_token = (index <= ends[sequence]).float()[:, None]

    def by_sequence(values: Tensor) -> Tensor:
        return torch.zeros_like(values).index_add(0, sequence, values * is_token)

    counts = num_layers * by_sequence(is_token).clamp(min=1)
    return probabilities.shape[1] * (by_sequence(chosen) / counts * by_sequence(probabilities) / counts).sum()

"""A tiny Llama trained for a few steps on ragged rows: by the engine on any number of ranks, and by plain torch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from rlhf_cli.distributed.engine import Engine, full_shape, gathered_state_dict, make_engine, param_groups
from rlhf_cli.distributed.ranks import Ranks, sum_over_ranks
from rlhf_cli.distributed.zero_state import fragments, gather_fragments
from rlhf_cli.models.load import DTYPES, new_model
from rlhf_cli.options.schema import DeepspeedConfig, OptimConfig
from tests.support.tiny_models import small_config

VOCABULARY = 33
LEARNING_RATES = [1e-2, 3e-3, 2e-2, 1e-2, 5e-3]
# What a model of billions meets with DeepSpeed's defaults, a tiny one (4755 elements) meets with these: norms (15) stay
# whole and matrices are sharded, weights are let go of between forward and backward, and gathered ahead of their use.
SMALL_STAGE_3 = {
    "stage3_param_persistence_threshold": 20,
    "stage3_max_reuse_distance": 1000,
    "stage3_prefetch_bucket_size": 400,
}
# So that no parameter divides evenly among ranks: 33 * 15 and 15 elements.
ODD = {"hidden_size": 15, "head_dim": 6, "intermediate_size": 25, "num_attention_heads": 3, "num_key_value_heads": 1}


def tiny_llama(tied: bool = False) -> Any:
    sizes = ODD | {"vocab_size": VOCABULARY, "pad_token_id": None, "eos_token_id": None}
    config = small_config("llama", **sizes, initializer_range=0.3, tie_word_embeddings=tied, use_cache=False)
    return new_model(config, torch.float32, 0)


def freeze(model: torch.nn.Module, part: str) -> None:
    """Only parameters with this in their name are frozen; with "none", none is."""
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(part not in name)


def rows(step: int) -> list[torch.Tensor]:
    """The ragged rows of a global batch: 8 of them, or 16 in every third step."""
    generator = torch.Generator().manual_seed(1000 + step)
    count = 16 if step % 3 == 2 else 8
    lengths = torch.randint(3, 13, (count,), generator=generator)
    return [torch.randint(0, VOCABULARY, (int(n),), generator=generator) for n in lengths]


def token_loss_sum(forward: Any, batch: list[torch.Tensor]) -> torch.Tensor:
    """Sum of the next-token losses of some rows, padded on the right: ()."""
    width = max(len(row) for row in batch)
    tokens = torch.stack([torch.nn.functional.pad(row, (0, width - len(row))) for row in batch])
    mask = torch.stack([torch.arange(width) < len(row) for row in batch])
    logits = forward(input_ids=tokens, attention_mask=mask.long()).logits.float()
    losses = torch.nn.functional.cross_entropy(logits[:, :-1].transpose(1, 2), tokens[:, 1:], reduction="none")
    return (losses * mask[:, 1:]).sum()


def optim_config(**changes: Any) -> OptimConfig:
    return OptimConfig(**{"weight_decay": 0.1, "max_grad_norm": 1.0, "betas": [0.9, 0.95], **changes})


def zero_config(stage: int, offload: bool = False) -> DeepspeedConfig:
    zero: dict[str, Any] = {"stage": stage, **(SMALL_STAGE_3 if stage == 3 else {})}
    if offload:
        zero |= {place: {"device": "cpu"} for place in ("offload_optimizer", "offload_param")[: 1 + (stage == 3)]}
    return DeepspeedConfig(name=f"zero{stage}", json={"zero_optimization": zero})


def make(
    ranks: Ranks, stage: int, dtype: str = "fp32", model: Any = None, steps: Any = None, offload: bool = False,
    **optim: Any,
) -> Engine:  # fmt: skip
    config, model = optim_config(**optim), model or tiny_llama()
    groups = param_groups(model, config.weight_decay, steps)
    return make_engine(model, groups, config, zero_config(stage, offload), DTYPES[dtype], ranks)


def one_step(engine: Engine, step: int, micro: int = 2, factor: float = 1.0) -> tuple[float, float]:
    """(loss, gradient norm) of one step on this rank's rows of the global batch. factor: of this rank's loss."""
    batch = rows(step)
    total = sum(len(row) - 1 for row in batch)
    share = len(batch) // engine.ranks.world_size
    own = batch[engine.ranks.rank * share : (engine.ranks.rank + 1) * share]
    loss = torch.zeros(())
    for start in range(0, len(own), micro):
        part = token_loss_sum(engine.forward, own[start : start + micro]) / total * factor
        engine.backward(part)
        loss += part.detach()
    norm = engine.step(LEARNING_RATES[step])
    return float(sum_over_ranks(loss)), norm.item()


def weights(engine: Engine) -> dict[str, np.ndarray]:
    """Gathered weights in fp32, on rank 0."""
    return {name: tensor.float().numpy() for name, tensor in gathered_state_dict(engine).items()}


def first_moments(engine: Engine) -> dict[str, torch.Tensor]:
    """Adam's running mean of the gradient, gathered on every rank, by parameter name."""
    return {
        name: gather_fragments(engine, full_shape(fragment.parameter), fragment.start, fragment.state["exp_avg"])
        for name, fragment in fragments(engine).items()
    }


def difference(a: dict[str, np.ndarray], b: dict[str, np.ndarray]) -> float:
    assert a.keys() == b.keys()
    return max(float(np.abs(a[name] - b[name]).max()) for name in a)


def train_plain(steps: int = 5, frozen: Sequence[str] = ("none",) * 5, **optim: Any) -> Any:
    """([(loss, norm)], weights) without DeepSpeed: one process, one batch, torch's own AdamW and clipping.

    frozen: for each step, a part of the names of frozen parameters. AdamW skips what has no gradient.
    """
    config, model = optim_config(**optim), tiny_llama()
    optimizer = torch.optim.AdamW(
        [
            {"params": [p for p in model.parameters() if p.ndim >= 2], "weight_decay": config.weight_decay},
            {"params": [p for p in model.parameters() if p.ndim < 2], "weight_decay": 0.0},
        ],
        betas=(config.betas[0], config.betas[1]),
        eps=config.eps,
    )
    done = []
    for step in range(steps):
        freeze(model, frozen[step])
        batch = rows(step)
        loss = token_loss_sum(model, batch) / sum(len(row) - 1 for row in batch)
        loss.backward()
        norm = torch.nn.utils.clip_grad_norm_(model.parameters(), config.max_grad_norm or float("inf"))
        for group in optimizer.param_groups:
            group["lr"] = LEARNING_RATES[step]
        optimizer.step()
        optimizer.zero_grad()
        done.append((float(loss.detach()), float(norm)))
    return done, {n: p.detach().numpy() for n, p in model.state_dict().items()}

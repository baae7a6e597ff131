"""Models, configs and responses for one PPO update, and its parts computed with plain torch."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from rlhf_cli.distributed.engine import Engine, make_engine, param_groups
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.heads.reward_head import enable_scores, new_reward_model
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.options.schema import LoraConfig, PpoConfig
from tests.support.ppo_models import Pairs, ppo_config, random_texts
from tests.support.tiny_models import noisy, tiny_config, tiny_model

PAD, LONGEST = 0, 9
OPTIM = {"lr": 2e-3, "eps": 1e-5, "schedule": "linear", "weight_decay": 0.1, "max_grad_norm": 0.5}


def whole_mask(exchanges: Pairs) -> Tensor:
    """keep_mask (R, T) of responses that are kept from their first token to their last."""
    lengths = torch.tensor([len(response) for _, response in exchanges])
    return torch.arange(int(lengths.max())) < lengths[:, None]


def grouped_texts(count: int, group_size: int) -> Pairs:
    """Ragged responses; `group_size` consecutive ones have the same prompt."""
    texts = random_texts(count)
    return [(np.tile(texts[i - i % group_size][0], 2), response) for i, (_, response) in enumerate(texts)]


def make_policy(kind: str = "llama") -> nn.Module:
    """kind: an architecture, or "lora": an adapter whose both factors are random."""
    model: Any = tiny_model("llama" if kind == "lora" else kind, tie=kind == "gpt2")
    if kind == "lora":
        model = add_lora(model, LoraConfig(enabled=True, r=4, target_modules="all-linear"))
        draw = torch.Generator().manual_seed(3)
        for name, parameter in model.named_parameters():
            if "lora_B" in name:
                parameter.data = 0.1 * torch.randn(parameter.shape, generator=draw)
    enable_loss(model)
    return model


def make_critic() -> nn.Module:
    model = noisy(new_reward_model(tiny_config("llama"), None, torch.float32, seed=5), seed=5)
    enable_scores(model)
    return model


def engine_of(model: nn.Module, config: Any, ranks: Ranks) -> Engine:
    groups = param_groups(model, config.optim.weight_decay)
    return make_engine(model, groups, config.optim, config.deepspeed, torch.float32, ranks)


def new_adam(model: nn.Module, optim: Any) -> torch.optim.AdamW:
    """Matrices decay."""
    trained = [p for p in model.parameters() if p.requires_grad]
    groups = [
        {"params": [p for p in trained if p.ndim >= 2], "weight_decay": optim.weight_decay},
        {"params": [p for p in trained if p.ndim < 2], "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(groups, betas=optim.betas, eps=optim.eps)


def adam_step(model: nn.Module, adam: torch.optim.AdamW, rate: float, longest: float) -> float:
    """The norm of the gradient before it is clipped."""
    norm = torch.nn.utils.clip_grad_norm_(model.parameters(), longest)
    for group in adam.param_groups:
        group["lr"] = rate
    adam.step()
    adam.zero_grad()
    return norm.item()


@torch.no_grad()
def naive_logprobs(model: Any, exchanges: Pairs, temperature: float) -> Tensor:
    """(R, T), 0 where no token is."""
    found = torch.zeros(len(exchanges), max(len(response) for _, response in exchanges))
    for i, (prompt, response) in enumerate(exchanges):
        logits = model(input_ids=torch.tensor([[*prompt, *response]])).logits[0, len(prompt) - 1 : -1].float()
        found[i, : len(response)] = torch.log_softmax(logits / temperature, -1)[range(len(response)), response]
    return found


@torch.no_grad()
def naive_values(model: Any, exchanges: Pairs) -> Tensor:
    """(R, T), likewise."""
    found = torch.zeros(len(exchanges), max(len(response) for _, response in exchanges))
    for i, (prompt, response) in enumerate(exchanges):
        hidden = model.base_model(input_ids=torch.tensor([[*prompt, *response]])).last_hidden_state[0]
        found[i, : len(response)] = hidden[len(prompt) - 1 : -1] @ model.score.weight[0]
    return found


def config_of(stage: int = 2, critic: bool = True, micro: int = 2, ptx: str | None = None, **ppo: Any) -> PpoConfig:
    """Two epochs of two mini-batches, in the second of three iterations if nothing else is said."""
    settings: dict[str, Any] = {"num_iterations": 3, "ppo_epochs": 2, "num_mini_batches": 2, "rollout_batch_size": 12}
    settings["shuffle"] = "responses"
    settings |= {"critic_lr": 3e-3} if critic else {"advantage": "rloo", "samples_per_prompt": 2}
    if ptx is not None:
        settings["ptx"] = {"coef": 0.7, "batch_size": 5, "reduction": ptx, "data": {"path": "text.txt"}}
    return ppo_config(
        Path("policy"), [{"path": "rm"}], stage, generation={"temperature": 0.8, "max_new_tokens": LONGEST},
        optim=OPTIM | {"min_lr_ratio": 0.0, "warmup_ratio": 0.0}, train={"micro_batch_size": micro, "seed": 7},
        **(settings | ppo),
    )  # fmt: skip

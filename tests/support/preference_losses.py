"""DPO's built-in losses on given rewards."""

import torch

from rlhf_cli.options.schema import DpoMethodConfig
from rlhf_cli.stages.dpo import PreferenceLoss, Responses


def preference_loss(rewards, ranks, prompt_ids, beta, loss="sigmoid", label_smoothing=0.0, simpo_gamma=0.0):
    """The mean loss and the statistics. Built-in losses read only the rewards."""
    settings = DpoMethodConfig(beta=beta, loss=loss, label_smoothing=label_smoothing, simpo_gamma=simpo_gamma)
    unread = torch.full_like(rewards, torch.nan)
    responses = Responses(rewards, unread, unread, unread)
    return PreferenceLoss.load(settings, print)(responses, ranks, prompt_ids, beta)[:2]

"""Files with a user's own advantage estimators and losses: the manual's examples, and restatements of built-in ones."""

import re

from tests.support import ROOT

RESTATED = """import torch
from rlhf_cli.objectives import policy_loss


def grpo(batch, group_size):
    rewards = batch.rewards.view(-1, group_size)
    return ((rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)).flatten()


def undeclared(batch, low=0.2, high=0.2):
    ratio = (batch.logprobs - batch.old_logprobs).exp()
    unclipped = -batch.advantages * ratio
    clipped = -batch.advantages * ratio.clamp(1 - low, 1 + high)
    return torch.max(unclipped, clipped), {"clipfrac": clipped > unclipped}


@policy_loss(scales_with_advantages=True, needs_reference=False)
def ppo(batch, **clip_ranges):
    return undeclared(batch, **clip_ranges)


def dpo(batch):
    return -torch.nn.functional.logsigmoid(batch.chosen_rewards - batch.rejected_rewards)
"""


def write_objectives(folder):
    """Write restated.py, and each example of docs/guides/objectives.md under the name in its first line."""
    examples = re.findall(r"(?s)```python\n# (\w+\.py)\n(.*?)```", (ROOT / "docs/guides/objectives.md").read_text())
    for name, code in [*examples, ("restated.py", RESTATED)]:
        (folder / name).write_text(code)
    return folder

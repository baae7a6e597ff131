"""Alarms about PPO's own estimates: the KL, the critic and the ratio masks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rlhf_cli.common.stats.means import Mean, t_quantile
from rlhf_cli.ops.kl import MIN_RESPONSES
from rlhf_cli.options.schema import PpoMethodConfig

EXPLAINED = "val/explained_variance"
MISLEADING = -0.1  # not 0: a critic that has learned nothing yet is a little below it by chance
CRITIC_ITERATIONS = 10  # for which it may mislead, as the critics of healthy runs do at first
# In nats per response. The test is repeated in every iteration, so a KL near zero would fail it by chance.
NEGATIVE_KL = -0.1
MAX_MASKED_FRACTION = 0.5


def find_ppo_alarms(kl: Mean, watched: Sequence[Mapping[str, float]]) -> dict[str, str]:
    """Return a message by alarm name for a negative KL or a misleading critic.

    Args:
        kl: The logged estimate. Responses are its independent samples, since their tokens are not.
        watched: The watched metrics of the first iteration and of the latest ones.
    """
    alarms = {}
    deficit = kl._replace(mean=-kl.mean)
    if kl.mean < NEGATIVE_KL and kl.num_values >= MIN_RESPONSES and deficit.exceeds(t_quantile(3, kl.num_values)):
        alarms["negative_kl"] = (
            f"KL to the reference is estimated as {kl.mean:.3f} ± {kl.stderr:.3f} nats per response, but a"
            " KL cannot be negative: the responses were not sampled from softmax(logits / temperature). Turn off"
            " generation.min_new_tokens (the strongest cause), generation.top_k, generation.top_p and rules with"
            " action: discard"
        )
    explained = [line[EXPLAINED] for line in watched[1:] if EXPLAINED in line]
    if explained and max(explained) < MISLEADING:
        alarms["critic"] = (
            "the critic predicts returns worse than their mean does (val/explained_variance"
            f" {explained[-1]:.2f}), which misleads the policy: lower ppo.critic_lr, raise ppo.rollout_batch_size, or"
            " train without a critic (ppo.advantage=rloo)"
        )
    return alarms


def find_mask_alarm(ppo: PpoMethodConfig, masked_fraction: float) -> dict[str, str]:
    """Return a message by alarm name if the ratio masks drop most tokens."""
    if masked_fraction <= MAX_MASKED_FRACTION:
        return {}
    options = " and ".join(f"ppo.{name}={bounds}" for name, bounds in ppo.ratio_masks.items())
    advice = "wider bounds, a lower ppo.lag or a lower optim.lr" if ppo.lag else "wider bounds"
    symptom = f"{masked_fraction:.0%} of the tokens give no gradient because of {options}"
    return {"masked_tokens": f"{symptom}: start a new run with {advice}"}

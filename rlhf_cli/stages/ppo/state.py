"""The state of a PPO or GRPO run between iterations."""

from __future__ import annotations

from dataclasses import dataclass

from rlhf_cli.options.schema import PpoConfig
from rlhf_cli.training.rl.loop import IterationLoop
from rlhf_cli.training.rl.state import RlState


@dataclass
class PpoState(RlState):
    """What a checkpoint stores beside the loop's own state.

    Attributes:
        kl_coef: The KL coefficient of the next iteration.
        value_scale: The factor and shift of the critic's values, which the first iteration sets.
        critic_unit: In a branch that turns normalization on or off, the raw reward that a value of 1 stood for.
    """

    kl_coef: float = 0.0
    value_scale: list[float] | None = None
    critic_unit: float | None = None


PpoLoop = IterationLoop[PpoConfig, PpoState]

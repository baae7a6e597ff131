"""The state of a RAFT run between and within iterations."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from rlhf_cli.training.rl.state import RlState


@dataclass
class RaftState(RlState):
    """What a checkpoint stores beside the loop's own state.

    Attributes:
        tuning: For an iteration that was interrupted during training, the supervised loop's state ("loop") and the
            "losses", "grad_norms" and "router_losses" of its steps so far. Its responses are in samples/.
    """

    tuning: dict[str, Any] | None = None

    @property
    def number(self) -> int:
        """The number in the name of its checkpoint: optimizer steps, those of an unfinished iteration included."""
        return self.steps + (self.tuning["loop"]["step"] if self.tuning is not None else 0)

    @property
    def num_scored_steps(self) -> int:
        return self.iteration + self.is_training

    @property
    def is_training(self) -> bool:
        return self.tuning is not None

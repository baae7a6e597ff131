"""The state of a RAFT run between and within iterations, and the loop that holds it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.options.schema import RaftConfig
from rlhf_cli.stages.raft.store import discard_iterations_after
from rlhf_cli.training.rl.loop import IterationLoop
from rlhf_cli.training.rl.scoring import CollectingFailed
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


class RaftLoop(IterationLoop[RaftConfig, RaftState]):
    def evaluate(self) -> dict[str, float]:
        """Also log the held-out reward beside RAFT's other rewards."""
        try:
            metrics = super().evaluate()
        except CollectingFailed:
            # Stored responses would bind a new run to its faulty reward, so that the corrected command is rejected.
            if self.state.iteration == 0 and self.ahead and not self.clock.resumed:
                from_main(lambda: discard_iterations_after(self.run.run_dir, 0))
            raise
        names = {"eval_reward": "raft/reward_eval", "eval_reward_stderr": "raft/reward_eval_stderr"}
        return metrics | {own: metrics[name] for name, own in names.items() if name in metrics}

"""The iteration loop with RAFT's evaluation."""

from __future__ import annotations

from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.options.schema import RaftConfig
from rlhf_cli.stages.raft.state import RaftState
from rlhf_cli.stages.raft.store import discard_iterations_after
from rlhf_cli.training.rl.loop import IterationLoop
from rlhf_cli.training.rl.scoring import CollectingFailed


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

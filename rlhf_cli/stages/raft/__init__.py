"""`rlhf raft`. Start reading at algorithm.py."""

from rlhf_cli.plan.rl.dry_run import dry_run
from rlhf_cli.stages.raft.algorithm import run

__all__ = ["dry_run", "run"]

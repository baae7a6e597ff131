"""`rlhf raft`. Start reading at algorithm.py."""

from rlhf_cli.stages.raft.algorithm import run
from rlhf_cli.stages.raft.plan import dry_run

__all__ = ["dry_run", "run"]

"""`rlhf ppo` and `rlhf grpo`. Start reading at algorithm.py."""

from rlhf_cli.plan.rl.dry_run import dry_run
from rlhf_cli.stages.ppo.algorithm import run

__all__ = ["dry_run", "run"]

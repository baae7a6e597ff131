"""`rlhf ppo` and `rlhf grpo`. Start reading at algorithm.py."""

from rlhf_cli.stages.ppo.algorithm import run
from rlhf_cli.stages.ppo.plan import dry_run

__all__ = ["dry_run", "run"]

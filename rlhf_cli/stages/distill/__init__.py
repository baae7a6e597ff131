"""`rlhf distill`. Start reading at algorithm.py."""

from rlhf_cli.stages.distill.algorithm import run
from rlhf_cli.stages.distill.plan import dry_run

__all__ = ["dry_run", "run"]

"""`rlhf rm`: train a reward model on pairs, rankings or labeled texts. Start reading at objective.py."""

from rlhf_cli.stages.rm.objective import dry_run, run

__all__ = ["dry_run", "run"]

"""`rlhf evaluate`: stage.py generates, scores and judges, and results.py summarizes."""

from rlhf_cli.stages.evaluate.stage import dry_run, evaluate, run

__all__ = ["dry_run", "evaluate", "run"]

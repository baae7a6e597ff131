"""`rlhf score`. Start reading at stage.py."""

from rlhf_cli.stages.score.stage import dry_run, run, score

__all__ = ["dry_run", "run", "score"]

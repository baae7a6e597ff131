"""`rlhf export`: prepare a trained model for use elsewhere. Start at stage.py."""

from rlhf_cli.stages.export.stage import dry_run, run

__all__ = ["dry_run", "run"]

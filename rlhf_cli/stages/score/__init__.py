"""`rlhf score`. Start reading at stage.py."""

from rlhf_cli.stages.score.results import summarise
from rlhf_cli.stages.score.rows import scorable_rows, survey_rows
from rlhf_cli.stages.score.stage import dry_run, run, score

__all__ = ["dry_run", "run", "scorable_rows", "score", "summarise", "survey_rows"]

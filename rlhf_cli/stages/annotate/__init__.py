"""`rlhf annotate`: people judge responses in the browser.

stage.py runs it. items.py makes items of the responses that samples.py finds, and study.py keeps the judgements.
results.py turns those into rows for rm, dpo and sft, and policies.py into win rates. server.py connects the page, whose
scripts start at page.js, to desk.py, which decides what it shows. drafts.py keeps what is written before a verdict.
"""

from rlhf_cli.stages.annotate.stage import dry_run, run

__all__ = ["dry_run", "run"]

"""`rlhf annotate`: people judge responses in the browser.

stage.py makes items of rows, study.py keeps what people say of them, server.py and page.html show the one and take the
other, and results.py makes rows for rm and dpo of it.
"""

from rlhf_cli.stages.annotate.stage import dry_run, run

__all__ = ["dry_run", "run"]

"""Run `rlhf generate` or `rlhf evaluate` on a rank, and record what it generates."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any
from unittest import mock

from rlhf_cli.distributed.board import Board
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.training.rl import responses
from tests.support.stage_cases import run_stage


def run(
    ranks: Ranks, run_dir: str, overrides: list[str], stage: str = "evaluate", stop_after: int = 99
) -> dict[str, Any]:
    """What a rank of `rlhf STAGE *overrides run_dir=...` does. Returns evaluation.json, if there is one, with how many
    responses were `written`, and what was `shown`. stop_after: it is asked to stop when it has written so many."""
    written, terminal = [], io.StringIO()
    line, advance = responses.response_line, responses.Progress.advance
    counting = lambda sample, response: written.append(sample) or line(sample, response)

    def stopping(self: Any, count: int) -> None:
        if len(written) == stop_after:
            self.run.watch.requested = 15
        advance(self, count)

    counted = mock.patch.object(responses, "response_line", counting)
    on_its_own = mock.patch.object(Board, "is_cancelled", False)  # or the first rank to stop would stop the others
    with counted, on_its_own, mock.patch.object(responses.Progress, "advance", stopping):
        run_stage(stage, ranks, run_dir, overrides, terminal=terminal)
    evaluation = Path(run_dir, "evaluation.json")
    found = json.loads(evaluation.read_text()) if evaluation.exists() else {}
    return found | {"written": len(written), "shown": terminal.getvalue()}

"""Read the verdicts of an evaluation that release 0.2.0 started."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import whole_rows
from rlhf_cli.compat.release import started_before
from rlhf_cli.reporting.tables import JUDGE
from rlhf_cli.reward.judge.client import Judge, Verdict, VerdictStore
from rlhf_cli.reward.judge.pairs import Pair, questions_of


def restore_verdicts(
    run_dir: Path,
    responses: tuple[Path, Path],
    judge: Judge,
    pairs: Sequence[Pair],
    store: VerdictStore,
    open_results: Callable[[Any], Path],
) -> None:
    """Add the verdicts on two policies to the store, if the run's release kept them elsewhere. Rank 0 only.

    Args:
        responses: The folders of both policies' responses.
        open_results: Returns the folder of the partial results that were made from these values.
    """
    if not judge.options and started_before(run_dir, "0.3.0"):
        names = [folder.name for folder in responses]
        made_from = [JUDGE, *names, judge.config.url, judge.config.model, judge.prompt]
        import_verdicts(open_results(made_from), judge, pairs, store)


def import_verdicts(folder: Path, judge: Judge, pairs: Sequence[Pair], store: VerdictStore) -> None:
    """Add the verdicts that earlier releases stored in judged_RANK.jsonl, by prompt number and order, to the store."""
    for path in sorted(folder.glob("judged_*.jsonl")):
        for row in whole_rows(path, "remove that line, and its verdict is requested again"):
            digest = judge.digest(questions_of(judge, pairs[row["prompt"]])[row["order"]])
            if row["better"] is not None and digest not in store.verdicts:
                store.add(digest, Verdict(row["better"], tuple(row["tokens"])))

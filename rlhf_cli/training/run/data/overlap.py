"""Drop from an evaluation the rows that training also has. Training never loses a row to it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import compress
from typing import Any

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.prompts.sequence import select_prompts
from rlhf_cli.data.read.sources import SourceError, eval_paths
from rlhf_cli.ops.sampling import mix_64
from rlhf_cli.options.automatic.composed import PlannedCommand, planned_command
from rlhf_cli.options.schema import FeedbackDataConfig, LearningSourceConfig
from rlhf_cli.training.run.data.leakage import prompt_digests, row_digests, trained_digests

NUM_DROPPED = "dropped_from_evaluation"  # in the statistics of the first source
NO_EVALUATION = {"eval_path": None, "eval_split": None, "validation_split_percentage": 0.0, "num_held_out": 0}


def without_evaluation(data: LearningSourceConfig) -> dict[str, Any]:
    return {name: value for name, value in NO_EVALUATION.items() if hasattr(data, name)}


def prepare_apart(data: Any, prepare: Callable[[Any], Any], report: Callable[[str], None]) -> Any:
    """Return `prepare(data)` without the evaluation rows that are trained on.

    Raises:
        SourceError: No row of named evaluation data is left.
    """
    prepared = prepare(data)
    is_trained = np.zeros(0, np.bool_) if prepared.eval is None else trained_eval_rows(data, prepared)
    if is_trained.all() and eval_paths(data):
        if planned_command.get(PlannedCommand()).resumed:  # a dry run; `parse_again` applies this remedy to the run
            return prepare(replace(data, **without_evaluation(data)))
        problem = f"all {len(is_trained):,} evaluation rows are also in data.path, so none is held out"
        advice = "Name other rows, remove these from data.path, or train without evaluation"
        key = "data.eval_path" if data.eval_path else "data.eval_split"
        raise SourceError(key, f"{problem}. {advice}", without_evaluation(data))
    if is_trained.all() and (len(is_trained) or data.validation_split_percentage):
        problem = "the split leaves no usable row that training does not also have"
        notify("no_held_out", f"{problem}, so the run trains on all rows and has no held-out result")
        return prepared if prepared.eval is None else prepare(replace(data, **without_evaluation(data)))
    if not is_trained.any():
        return prepared
    report_dropped(is_trained, "evaluation rows", report)
    first, *others = prepared.info
    prepared = prepared._replace(info=[first | {NUM_DROPPED: int(is_trained.sum())}, *others])
    if not isinstance(prepared, PreparedPrompts):
        return prepared._replace(eval=prepared.eval.select(~is_trained))
    held_out = select_prompts(prepared.eval or (), np.flatnonzero(~is_trained))
    return prepared._replace(eval=held_out, eval_paths=list(compress(prepared.eval_paths, ~is_trained)))


def report_dropped(is_trained: np.ndarray, what: str, report: Callable[[str], None]) -> None:
    report(f"data: {is_trained.sum():,} of {len(is_trained):,} {what} are also trained on, and are not evaluated")


def trained_eval_rows(data: LearningSourceConfig, prepared: Any) -> np.ndarray:
    """Return a mask (N,) of the evaluation rows with a trained problem, text, or comparison of two texts."""
    train = prepared.train
    held_out = prepared.eval
    if isinstance(prepared, PreparedPrompts):
        return np.isin(prompt_digests(held_out, of_problems=True), prompt_digests(train, of_problems=True))
    if not isinstance(train, ComparisonRows):
        return np.isin(held_out.row_digests, trained_digests(train))
    if isinstance(data, FeedbackDataConfig) or prepared.labels:
        digests, owners = row_digests(held_out)
        trained = trained_digests(train)
    else:
        digests, owners = _pairs(held_out)
        trained, rows = _pairs(train)
        trained = trained[train.repeats[rows] > 0]
    return np.isin(np.arange(len(held_out)), owners[np.isin(digests, trained)])


def _pairs(rows: ComparisonRows) -> tuple[np.ndarray, np.ndarray]:
    """Return a digest of every two texts of a row, in any order, and the number of that row."""
    texts = mix_64(np.asarray(rows.sequence_digests))
    owners = rows.owners
    firsts = {step: np.flatnonzero(owners[:-step] == owners[step:]) for step in range(1, rows.counts.max())}
    digests = [texts[first] + texts[first + step] for step, first in firsts.items()]  # wraps around
    return np.concatenate(digests), owners[np.concatenate(list(firsts.values()))]

"""Which files of a run hold responses."""

from __future__ import annotations

from pathlib import Path
from typing import Literal, NamedTuple

from rlhf_cli.commands.browse.view import HELD_OUT, TRAINING
from rlhf_cli.common.presence import is_file
from rlhf_cli.reporting.analysis.result_file import ResultFile
from rlhf_cli.reporting.analysis.stored import evaluation_files, step_files, training_files

Unit = Literal["iteration", "step", ""]


class ResponseFiles(NamedTuple):
    """The files of a run.

    Attributes:
        unit: What their numbers count; empty for the one file of `generate`, `evaluate` or `score`.
        by_split: The files by number. Only an RL run has two splits; any other has just the default one.
    """

    unit: Unit
    by_split: dict[str, dict[int, Path]]


def response_files(run_dir: Path) -> ResponseFiles:
    """A directory without any is taken for an RL run that has yet to store some."""
    if steps := step_files(run_dir):
        return ResponseFiles("step", {TRAINING: steps})
    if is_file(path := ResultFile(run_dir).path):
        return ResponseFiles("", {TRAINING: {0: path}})
    return ResponseFiles("iteration", {TRAINING: training_files(run_dir), HELD_OUT: evaluation_files(run_dir)})

"""Detect a repeated run that holds out all rows that were added to its data."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from rlhf_cli.common.files import read_object
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import is_file
from rlhf_cli.options.schema import LearningSourceConfig, PromptDataConfig
from rlhf_cli.store.layout import MANIFEST
from rlhf_cli.store.versions import set_aside_versions
from rlhf_cli.training.run.data.leakage import TRAINED_ROWS, save_row_digests

HELD_OUT_ROWS = "eval_rows.npy"  # in a run directory


def record_held_out(run_dir: Path, data: LearningSourceConfig, trained: np.ndarray, held_out: np.ndarray) -> None:
    """Store the digests of the held-out rows, and compare both sides with those of the run's last finished version.

    Args:
        trained, held_out: The digests (N,) uint64 of the texts on each side.
    """
    save_row_digests(run_dir, held_out, HELD_OUT_ROWS)
    versions = set_aside_versions(run_dir)
    earlier = next((run for run in versions if read_object(run / MANIFEST).get("status") == "complete"), None)
    if earlier is None or not data.validation_split_percentage:
        return
    files = [earlier / TRAINED_ROWS, earlier / HELD_OUT_ROWS]
    if not all(is_file(file) for file in files):
        return
    known = np.concatenate([np.load(file) for file in files])
    if np.isin(held_out, known).all() or not np.isin(trained, known).all():
        return
    problem = f"all rows that are new since {earlier} are held out, so the run trains on none of them"
    cause = f"data.validation_split_percentage={data.validation_split_percentage:g} takes the last rows"
    advice = "set it to 0 and use data.num_held_out" if isinstance(data, PromptDataConfig) else "set it to auto"
    notify("unused_path", f"{problem}: {cause}. To sample the held-out rows by their content, {advice}")

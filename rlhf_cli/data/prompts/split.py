"""Divide a table of prompts into those for training and those for evaluation."""

from __future__ import annotations

import numpy as np

from rlhf_cli.data.arrays import repeats_from_weights
from rlhf_cli.data.prepare.held_out import sample_prompts
from rlhf_cli.data.prompts.sequence import LazyPrompts
from rlhf_cli.data.prompts.table import StoredPrompts
from rlhf_cli.notices import notify
from rlhf_cli.schema import PromptDataConfig


def split_prompts(data: PromptDataConfig, table: StoredPrompts, boundary: int) -> tuple[LazyPrompts, LazyPrompts]:
    """Return the training prompts, each as often as one pass over the data takes it, and the evaluation prompts."""
    kept = np.flatnonzero(table.lengths)
    train = kept[kept < boundary]
    held_out = kept[kept >= boundary]
    if data.num_held_out and boundary == len(table.lengths):
        digests = table.index["digest"]
        held_out = train[sample_prompts(digests[train], data.num_held_out)]
        train = train[~np.isin(digests[train], digests[held_out])]
    if data.weights is not None:
        weights = np.array(data.weights)[table.index["source"][train]]
        train = np.repeat(train, repeats_from_weights(weights, table.index["digest"][train], np.arange(len(train))))
    return LazyPrompts(table, train), LazyPrompts(table, held_out)


def report_leakage(train: np.ndarray, evaluation: np.ndarray, is_separate: bool) -> None:
    """Warn of evaluation rows whose digests are among those of the training rows."""
    if repeated := int(np.isin(evaluation, train).sum()):
        advice = "Remove them from one side" if is_separate else "Set data.deduplicate=true"
        overlap = f"{repeated} of {len(evaluation)} evaluation prompts are also in the training data"
        notify("eval_leakage", f"{overlap}, so evaluation metrics will be optimistic. {advice}")

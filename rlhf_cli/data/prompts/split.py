"""Divide a table of prompts into those for training and those for evaluation."""

from __future__ import annotations

import numpy as np

from rlhf_cli.data.arrays import repeats_from_weights
from rlhf_cli.data.prepare.held_out import held_out_per_entry, sample_prompts
from rlhf_cli.data.prompts.sequence import LazyPrompts
from rlhf_cli.data.prompts.table import StoredPrompts
from rlhf_cli.options.schema import PromptDataConfig


def evaluation_rows(data: PromptDataConfig, table: StoredPrompts, boundary: int) -> np.ndarray:
    """Return a mask (N,) of the rows of `data.eval_path` or the percentage, including those without tokens."""
    if data.splits_each_path and data.validation_split_percentage:
        return held_out_per_entry(table.index["digest"], table.index["source"], data.validation_split_percentage)
    return np.arange(len(table.lengths)) >= boundary


def split_prompts(data: PromptDataConfig, table: StoredPrompts, is_eval: np.ndarray) -> tuple[LazyPrompts, LazyPrompts]:
    """Return the training prompts, each as often as one pass over the data takes it, and the evaluation prompts."""
    kept = np.flatnonzero(table.lengths)
    train = kept[~is_eval[kept]]
    held_out = kept[is_eval[kept]]
    if data.num_held_out and not is_eval.any():
        digests = table.index["digest"]
        entries = table.index["source"][train] if data.splits_each_path else None
        held_out = train[sample_prompts(digests[train], data.num_held_out, entries)]
        train = train[~np.isin(digests[train], digests[held_out])]
    if data.weights is not None:
        weights = np.array(data.weights)[table.index["source"][train]]
        train = np.repeat(train, repeats_from_weights(weights, table.index["digest"][train], np.arange(len(train))))
    return LazyPrompts(table, train), LazyPrompts(table, held_out)

"""Divide a table of prompts into those for training and those for evaluation."""

from __future__ import annotations

import numpy as np

from rlhf_cli.data.arrays import repeats_from_weights
from rlhf_cli.data.prepare.held_out import KEYS, MANY_ROWS, held_out_rows, is_frequent, sample_prompts
from rlhf_cli.data.prompts.sequence import LazyPrompts
from rlhf_cli.data.prompts.table import StoredPrompts
from rlhf_cli.data.read.sources import paths_of
from rlhf_cli.options.schema import PromptDataConfig


def problem_digests(index: np.ndarray) -> np.ndarray:
    """Return a digest (N,) of each row's prompt, and also of its columns if the prompt names a task.

    It does if it has MANY_ROWS with different columns, or over half of those of a small dataset.
    """
    with_columns = index["digest"] + index["columns"]  # wraps around
    firsts = np.unique(with_columns, return_index=True)[1]
    prompts, sizes = np.unique(index["digest"][firsts], return_counts=True)
    tasks = prompts[(sizes >= MANY_ROWS) | (sizes > max(1, len(firsts) / 2))]
    return np.where(np.isin(index["digest"], tasks), with_columns, index["digest"])


def _evaluation_rows(data: PromptDataConfig, index: np.ndarray) -> np.ndarray:
    """Return a mask (N,) of the rows of `data.eval_path` or the percentage, including those without tokens."""
    if not data.validation_split_percentage:
        return np.asarray(index["source"] >= len(paths_of(data.path)))
    keys = np.zeros(len(index), KEYS)
    keys[["prompt", "row"]] = problem_digests(index)
    keys["label"] = np.where(keys["row"] == index["digest"], index["label"], index["digest"])
    keys[["cells", "entry"]] = index[["cells", "source"]]
    return held_out_rows(keys, data, by_row=not data.splits_each_path)


def split_prompts(data: PromptDataConfig, table: StoredPrompts) -> tuple[LazyPrompts, LazyPrompts]:
    """Return the training prompts, each as often as one pass over the data takes it, and the evaluation prompts."""
    is_eval = _evaluation_rows(data, table.index)
    kept = np.flatnonzero(table.lengths)
    train = kept[~is_eval[kept]]
    held_out = kept[is_eval[kept]]
    if data.num_held_out and not is_eval.any():
        problems = problem_digests(table.index)
        rare = train[~is_frequent(problems[train])]
        entries = table.index["source"][rare] if data.splits_each_path else None
        held_out = rare[sample_prompts(problems[rare], data.num_held_out, entries)]
        train = train[~np.isin(problems[train], problems[held_out])]
    if data.weights is not None:
        weights = np.array(data.weights)[table.index["source"][train]]
        train = np.repeat(train, repeats_from_weights(weights, table.index["digest"][train], np.arange(len(train))))
    return LazyPrompts(table, train), LazyPrompts(table, held_out)

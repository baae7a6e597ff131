"""The rows of distill.responses=data: tokenized as for SFT, and cut into a prompt and a response."""

from __future__ import annotations

from dataclasses import fields, replace

import numpy as np

from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.prepare.prompts import PreparedPrompts, Prompt
from rlhf_cli.data.prepare.text import PreparedText
from rlhf_cli.data.prompts.sequence import LazyPrompts
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.schema import DataConfig, DistillConfig, LearningSourceConfig
from rlhf_cli.options.schema.options import AutoLength
from rlhf_cli.training.run.data.inputs import TokenizerBundle


class _RowSettings(DataConfig):
    LENGTH_KEY = "data.max_prompt_length + generation.max_new_tokens"


class _RowPrompts:
    """The `PromptTable` of tokenized rows."""

    def __init__(self, rows: TokenRows):
        self._rows = rows
        self.lengths = np.fromiter((len(_prompt_ids(rows, row)) for row in range(len(rows))), np.int64)
        self.has_images = np.zeros(len(rows), np.bool_)

    def prompt(self, row_number: int) -> Prompt:
        return Prompt(_prompt_ids(self._rows, row_number), None, "", {}, "", row_number)


def text_settings(config: DistillConfig) -> DataConfig:
    """The options with which SFT would read the data. A row may be as long as a prompt and a response together."""
    shared = [field.name for field in fields(LearningSourceConfig)] + ["weights", "deduplicate", "cache_dir"]
    values = {name: getattr(config.data, name) for name in shared}
    values["validation_split_percentage"] = float(config.data.validation_split_percentage)  # SFT's auto differs
    length = config.data.max_prompt_length + config.generation.max_new_tokens
    if isinstance(config.data.max_prompt_length, AutoLength) and config.data.overlong is None:
        return _RowSettings(max_length=AutoLength(length), **values)
    return _RowSettings(max_length=length, overlong=config.data.overlong or "drop", **values)


def prompts_of(text: PreparedText, config: DistillConfig, bundle: TokenizerBundle) -> PreparedPrompts:
    """What precedes the first trained token of each row. A prompt's `row_number` is its index in its `TokenRows`.

    Only the held-out prompts that are evaluated get a text, and are truncated so that a response has room.
    """
    train = LazyPrompts(_RowPrompts(text.train), np.repeat(np.arange(len(text.train)), text.train.repeats))
    held_out = None
    if text.eval is not None:
        held_out = []
        for row in range(min(len(text.eval), config.eval.num_prompts)):
            ids = _prompt_ids(text.eval, row)[-config.data.max_prompt_length :]
            held_out.append(Prompt(ids, None, bundle.tokenizer.decode(ids.tolist()), {}, "", row))
    longest_row = max(int(side.lengths.max()) for side in (text.train, text.eval) if side is not None)
    return PreparedPrompts(train, held_out, text.info, text.digest, text.entry, longest_row)


def sample_of(rows: TokenRows, row: int) -> Sample:
    """A row as if the student had generated it. Later user messages and tool results are outside its loss mask."""
    ids, trained = rows.row(row)
    start = int(trained.argmax())
    sample = Sample.from_tokens(np.array(ids[:start]), np.array(ids[start:]))
    return replace(sample, loss_mask=np.array(trained[start:]))


def _prompt_ids(rows: TokenRows, row: int) -> np.ndarray:
    ids, trained = rows.row(row)
    return np.asarray(ids[: int(trained.argmax())])

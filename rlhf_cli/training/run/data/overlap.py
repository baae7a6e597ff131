"""Remove from training the rows that a run evaluates on. All ranks call these; `run` is None in a dry run."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, cast

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.arrays import ComparisonRows, TokenRows
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.prepare.text import PreparedText, text_examples
from rlhf_cli.data.prompts.sequence import Prompt, select_prompts
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.render.tokenize import make_encoder
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.errors import DataError
from rlhf_cli.ops.sampling import mix_64
from rlhf_cli.options.schema import DataConfig
from rlhf_cli.options.schema.sections import TaxConfig
from rlhf_cli.training.run.data.as_started import conventions_of
from rlhf_cli.training.run.data.leakage import prompt_digests, row_digests
from rlhf_cli.training.run.session import Run

HELD_OUT = "held out"
TAX = "in eval.tax_path"
ADVICE = {
    HELD_OUT: (
        "Name other rows with data.eval_path or data.eval_split, or train without evaluation: remove those options,"
        " and set data.validation_split_percentage=0"
    ),
    TAX: "Set eval.tax_path to other text, or remove it",
}


@dataclass
class TaxDataConfig(DataConfig):
    LENGTH_KEY = ""


def without_held_out[DatasetT: PreparedText | PreparedComparisons](
    data: DatasetT, tax: TaxConfig, tokenizer: Any, run: Run[Any] | None
) -> DatasetT:
    """Return the data without the training rows that have a text of an evaluation row or of `eval.tax_path`.

    Raises:
        DataError: No training row is left.
    """
    if keeps_overlap(run):
        return data
    train: Any = data.train
    if data.eval is not None:
        is_held_out = np.isin(_row_keys(train), _row_keys(data.eval))
        shares_text = _has_any(train, row_digests(data.eval)[0])
        train = _without(train, _removed(is_held_out, shares_text, "response"), HELD_OUT, run)
    if tax.tax_path is not None:
        digests = _tax_digests(tax, tokenizer) if run is None else from_main(lambda: _tax_digests(tax, tokenizer))
        train = _without(train, _has_any(train, digests), TAX, run)
    return cast(DatasetT, data._replace(train=train))


def without_held_out_prompts(prompts: PreparedPrompts, run: Run[Any] | None) -> PreparedPrompts:
    """Return the prompts without those for training that are also held out. Raises DataError if none is left."""
    if keeps_overlap(run) or not prompts.eval:
        return prompts
    shares_text = np.isin(prompt_digests(prompts.train), prompt_digests(prompts.eval))
    if not shares_text.any():
        return prompts
    held_out = set(map(_problem, prompts.eval))
    is_held_out = shares_text.copy()
    is_held_out[shares_text] = [_problem(prompts.train[int(i)]) in held_out for i in np.flatnonzero(shares_text)]
    removed = _removed(is_held_out, shares_text, "prompt")
    _report(int(removed.sum()), len(removed), HELD_OUT, run)
    return prompts._replace(train=select_prompts(prompts.train, np.flatnonzero(~removed)))


def keeps_overlap(run: Run[Any] | None) -> bool:
    return bool(conventions_of(run).get("trains_on_held_out"))


def _removed(is_held_out: np.ndarray, shares_text: np.ndarray, part: str) -> np.ndarray:
    """Choose the training rows to remove, (N,) bool.

    If most of the other rows share a text with a held-out row, the dataset combines a few texts in many ways, such as
    all pairs of a list, or one prompt for every task of an environment. Then only the held-out rows themselves go.
    """
    num_others = int((~is_held_out).sum())
    num_sharing = int((shares_text & ~is_held_out).sum())
    if 2 * num_sharing <= num_others:
        return shares_text
    problem = f"{num_sharing} of {num_others} training rows share a {part} with a held-out row"
    notify("eval_leakage", f"{problem}, so evaluation says little about new {part}s. Put some into data.eval_path.")
    return is_held_out


def _without(train: Any, removed: np.ndarray, why: str, run: Run[Any] | None) -> Any:
    """Return `TokenRows` or `ComparisonRows` in which no batch has the `removed` (N,) ones."""
    is_trained = train.repeats > 0
    _report(int((removed & is_trained).sum()), int(is_trained.sum()), why, run)
    return replace(train, repeats=train.repeats * ~removed)


def _report(num_removed: int, num_rows: int, why: str, run: Run[Any] | None) -> None:
    if num_removed == num_rows:
        raise DataError(f"data.path: all {num_rows:,} training rows are also {why}, so none is left. {ADVICE[why]}")
    if num_removed:
        say = print_wrapped if run is None else run.say
        say(f"data: {num_removed:,} of {num_rows:,} training rows are also {why}, and are removed from training")


def _row_keys(rows: TokenRows | ComparisonRows) -> np.ndarray:
    """Return a digest (N,) of each row's texts, in any order."""
    if isinstance(rows, TokenRows):
        return rows.row_digests
    return np.add.reduceat(mix_64(np.asarray(rows.sequence_digests)), rows.groups[:-1])  # wraps around


def _has_any(rows: TokenRows | ComparisonRows, digests: np.ndarray) -> np.ndarray:
    """Return whether each row has a text with one of these digests, (N,)."""
    found = np.isin(row_digests(rows)[0], digests)
    return found if isinstance(rows, TokenRows) else np.logical_or.reduceat(found, rows.groups[:-1])


def _problem(prompt: Prompt) -> int:
    return hash(repr((prompt.token_ids.tobytes(), prompt.images, sorted(prompt.columns.items()))))


def _tax_digests(tax: TaxConfig, tokenizer: Any) -> np.ndarray:
    data = TaxDataConfig(path=tax.tax_path, limit=tax.tax_rows, images="ignore")
    digests = []
    with suppress(DataError):  # `load_tax_text` reports it
        examples = text_examples(data, open_sources(data, data.path), make_encoder(tokenizer, None))
        digests = [example.digests[0] for example in examples]
    return np.array(digests, np.uint64)

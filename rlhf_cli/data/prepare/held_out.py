"""Choose the rows to evaluate on: for a reward model, for a policy, and from each entry of a mixture.

A model scores better on prompts that it was trained on, so rows that share a prompt stay on one side.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import replace

import numpy as np

from rlhf_cli.data.parse.samples import is_sample
from rlhf_cli.data.prepare.examples import Example, eval_count
from rlhf_cli.data.prepare.parallel import Encode, only_parsing
from rlhf_cli.data.read.sources import Source, read_files
from rlhf_cli.data.rows import DialogueRow, Row, row_digest, split_response
from rlhf_cli.ops.sampling import GOLDEN_64, mix_64
from rlhf_cli.options.schema import LearningSourceConfig
from rlhf_cli.options.schema.options import Unset

# With data.validation_split_percentage=auto. An accuracy has an error of up to 0.05 on 100 prompts, 0.011 on 2,000.
FEWEST_ROWS = 50  # of a dataset that spares any
WANTED_PROMPTS = 100
MOST_ROWS = 2000
USUAL_PERCENTAGE = 10.0
HIGHEST_PERCENTAGE = 20.0
FEW_PROMPTS = 10  # below this, one or two held-out prompts would say nothing about the others


def percentage_for(percentage: float, num_rows: int, num_prompts: int) -> float:
    """Return data.validation_split_percentage as a number, for a dataset of this size if it is `auto`."""
    if not isinstance(percentage, Unset):
        return percentage
    if num_rows < FEWEST_ROWS:
        return 0.0
    wanted = min(HIGHEST_PERCENTAGE, max(USUAL_PERCENTAGE, 100 * WANTED_PROMPTS / num_prompts))
    wanted = min(wanted, 100 * MOST_ROWS / num_rows)
    return math.floor(wanted * 1e6) / 1e6  # since `eval_count` rounds up


def row_key(example: Example) -> int:
    """Return a digest of the row's texts in any order; of a labeled text, its own digest."""
    return sum(example.digests) % 2**64


def prompt_key(example: Example) -> int:
    """Return a digest of the row's prompt, or its `row_key` if it has none."""
    text = example.texts[0]
    if isinstance(text, DialogueRow) and text.num_context:
        assert text.messages, "a worker has replaced them with tokens"
        return row_digest(replace(text, messages=text.messages[: text.num_context]))
    return row_key(example)


def has_few_prompts(keys: Sequence[object]) -> bool:
    """Whether a dataset is about a few prompts with many rows each, so that single rows have to be held out."""
    return len(set(keys)) < min(FEW_PROMPTS, len(keys) / FEW_PROMPTS)


def held_out_prompts(keys: Sequence[int], percentage: float, seed: int, resolved: float | None = None) -> set[int]:
    """Return the keys to evaluate on; none if they would have less than half of the wanted rows.

    A percentage is taken from the end. If all prompts differ, these are the rows that `rlhf sft` holds out of the same
    file. `auto` samples from the whole dataset, which may be sorted or mix several files.

    Args:
        keys: The `prompt_key` of each row.
        resolved: The number that `auto` stands for, if these rows are only a part of the data.
    """
    sizes = Counter(reversed(keys))
    order = list(sizes)
    if isinstance(percentage, Unset):
        salt = np.array([seed], np.uint64) * GOLDEN_64
        order = [order[i] for i in np.argsort(mix_64(np.array(order, np.uint64) + salt))]
    goal = eval_count(len(keys), percentage_for(percentage, len(keys), len(sizes)) if resolved is None else resolved)
    held_out = set()
    num_taken = 0
    for key in order:
        is_nearer = sizes[key] <= 2 * (goal - num_taken)
        if is_nearer and num_taken + sizes[key] < len(keys):
            held_out.add(key)
            num_taken += sizes[key]
    return held_out if 2 * num_taken >= goal else set()


def held_out_per_entry(
    keys: np.ndarray,
    entries: np.ndarray,
    percentage: float,
    seed: int = 0,
    choose: Callable[[np.ndarray], set[int]] | None = None,
    of_samples: Container[int] = (),
) -> np.ndarray:
    """Return a mask (N,) of the rows to evaluate on, in which every entry of `data.path` has its part.

    Each entry chooses without regard to the others, so that stages agree even if they mix different files. A prompt
    that one holds out is then held out of all others, unless that would leave one nothing to train on.

    Args:
        keys, entries: The prompt and the entry of each row, (N,).
        choose: From the positions of an entry's rows to the indices among them to hold out; None = whole prompts.
        of_samples: The entries whose prompts are never divided, however few and large they are, unless there is one.
    """
    resolved = percentage_for(percentage, len(keys), len(np.unique(keys)))

    def whole_prompts(rows: np.ndarray) -> set[int]:
        own = keys[rows].tolist()
        chosen = set() if has_few_prompts(own) else held_out_prompts(own, percentage, seed, resolved)
        if not chosen and resolved and int(entries[rows[0]]) in of_samples and len(set(own)) > 1:
            chosen = held_out_prompts(own, percentage, seed, resolved) or {own[-1]}
        indices = {index for index, key in enumerate(own) if key in chosen}
        return indices or held_out_prompts(range(len(own)), percentage, seed, resolved)

    parts = [np.flatnonzero(entries == entry) for entry in np.unique(entries)]
    is_held_out = np.zeros(len(keys), np.bool_)
    prompts = keys[:0]
    for rows in parts:
        is_held_out[rows[sorted((choose or whole_prompts)(rows))]] = True
        prompts = np.append(prompts, np.setdiff1d(keys[rows], keys[rows][~is_held_out[rows]]))
    with_shared = is_held_out | np.isin(keys, prompts)
    for rows in parts:
        if not with_shared[rows].all():
            is_held_out[rows] = with_shared[rows]
    return is_held_out


def split_mixture(
    data: LearningSourceConfig,
    read: Callable[[Encode | None], Iterator[Example]],
    encode: Encode | None = None,
    seed: int = 0,
    choose: Callable[[np.ndarray], set[int]] | None = None,
    sources: Sequence[Source] = (),
) -> Iterator[Example]:
    """Yield the examples of `read`. For a mixture, `auto` or samples, read them twice and use `held_out_per_entry`.

    Args:
        sources: Those of `read`, if they may hold several samples of a problem in rows of their own.
    """
    with_samples = filter(_has_samples, sources) if data.splits_rows else ()
    of_samples = {source.number if data.splits_each_path else 0 for source in with_samples}
    if not (data.samples_rows or (data.splits_each_path and data.splits_rows) or of_samples):
        yield from read(encode)
        return
    parsed = read(only_parsing(encode))
    found = np.array([(_shared_key(example), example.source.number) for example in parsed], np.uint64).reshape(-1, 2)
    entries = found[:, 1] if data.splits_each_path else np.zeros_like(found[:, 1])
    sides = held_out_per_entry(found[:, 0], entries, data.validation_split_percentage, seed, choose, of_samples)
    for example, is_held_out in zip(read(encode), sides.tolist(), strict=True):
        example.held_out = is_held_out
        yield example


def _has_samples(source: Source) -> bool:
    files = read_files(source.detached(lambda text, subject: None), {})
    first = next((row for rows in files for row in rows if isinstance(row, Row)), None)
    return first is not None and is_sample(first.values)


def _shared_key(example: Example) -> int:
    """Like `prompt_key`, but a conversation has the prompt that an RL stage takes from it."""
    text = example.texts[0]
    if isinstance(text, DialogueRow):
        return row_digest(replace(text, messages=split_response(text)[0]))
    return row_key(example)


def sample_prompts(keys: np.ndarray, count: int, entries: np.ndarray | None = None) -> np.ndarray:
    """Return the ascending positions of up to `count` different prompts among `keys`, (N,) uint64.

    They come first in the order that `held_out_prompts` samples in with seed 0, so a reward model that was trained on
    the same rows with `auto` has held them out too. With `entries` (N,), each entry gives its first ones in proportion
    to its size, and at least one unless that is all it has.
    """
    distinct, positions = np.unique(keys, return_index=True)
    most = int(len(distinct) * HIGHEST_PERCENTAGE / 100) if len(distinct) >= FEWEST_ROWS else 0
    hashes = mix_64(distinct)
    turns = np.ones(len(distinct))  # the fraction of its entry that precedes a prompt
    for entry in () if entries is None else np.unique(entries):
        own = np.flatnonzero(np.isin(distinct, keys[entries == entry]))
        own = own[np.argsort(hashes[own])]
        if len(own) > 1:
            turns[own] = np.minimum(turns[own], np.arange(len(own)) / len(own))
    return np.sort(positions[np.lexsort((hashes, turns))[: min(count, most)]])

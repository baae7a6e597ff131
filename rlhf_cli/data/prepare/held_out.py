"""Choose the rows to evaluate on: for a reward model, for a policy, and from each entry of a mixture.

A model scores better on prompts that it was trained on, so rows that share a prompt stay on one side. A frequent prompt
or row is divided instead, since training must not lose it. Shapes: N rows.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from rlhf_cli.data.parse.samples import is_sample
from rlhf_cli.data.prepare.examples import Example, eval_count
from rlhf_cli.data.prepare.parallel import Encode, only_parsing
from rlhf_cli.data.read.sources import Source, read_files
from rlhf_cli.data.rows import DialogueRow, Row, row_digest, split_response, text_digest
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
MANY_ROWS = 10  # a frequent prompt or row has at least this many, and over FREQUENT_FRACTION of all
FREQUENT_FRACTION = 0.02
SORTED_BY_CHANCE = 1e-3  # at most this fraction of shuffled files look sorted by any one of their values

DIGESTS = ("prompt", "row", "label")  # `row` covers all texts in any order; `label` is the first response
MOST_CELLS = 32
CELLS_FIELD = ("cells", "<u2", MOST_CELLS)  # see `cell_digests`; values that collide only form a random group
KEYS = np.dtype(
    [*((name, "<u8") for name in DIGESTS), CELLS_FIELD, ("entry", "<i4"), ("rank", "<f8"), ("num_texts", "<i4")]
)
# From the KEYS of rows, their units and a percentage to a mask of whole units, taken from the end.
Take = Callable[[np.ndarray, np.ndarray, float], np.ndarray]


def percentage_for(percentage: float, num_rows: int, num_prompts: int) -> float:
    """Return data.validation_split_percentage as a number, for a dataset of this size if it is `auto`."""
    if not isinstance(percentage, Unset):
        return percentage
    if num_rows < FEWEST_ROWS:
        return 0.0
    wanted = min(HIGHEST_PERCENTAGE, max(USUAL_PERCENTAGE, 100 * WANTED_PROMPTS / num_prompts))
    wanted = min(wanted, 100 * MOST_ROWS / num_rows)
    return math.floor(wanted * 1e6) / 1e6  # since `eval_count` rounds up


def has_few_prompts(keys: Sequence[object]) -> bool:
    """Whether a dataset is about a few prompts with many rows each, so that single rows have to be held out."""
    return len(set(keys)) < min(FEW_PROMPTS, len(keys) / FEW_PROMPTS)


def is_frequent(digests: np.ndarray, least: float = 0) -> np.ndarray:
    """Return a mask (N,) of the rows whose digest is frequent, and that of over `least` rows."""
    _, groups, sizes = np.unique(digests, return_inverse=True, return_counts=True)
    return ((sizes >= MANY_ROWS) & (sizes > max(least, FREQUENT_FRACTION * len(digests))))[groups]


def last_units(keys: np.ndarray, units: np.ndarray, percentage: float) -> np.ndarray:
    """The usual `Take`. It takes nothing if the units that fit have less than half of the wanted rows."""
    distinct, distances, sizes = np.unique(units[::-1], return_index=True, return_counts=True)
    goal = eval_count(len(units), percentage)
    is_taken = np.zeros(len(distinct), np.bool_)
    num_taken = 0
    for unit in np.argsort(distances):
        if num_taken >= goal:
            break
        is_nearer = sizes[unit] <= 2 * (goal - num_taken)
        if is_nearer and num_taken + sizes[unit] < len(units):
            is_taken[unit] = True
            num_taken += int(sizes[unit])
    return np.isin(units, distinct[is_taken & (2 * num_taken >= goal)])


def held_out_rows(
    keys: np.ndarray,
    data: LearningSourceConfig,
    by_row: bool,
    seed: int = 0,
    take: Take = last_units,
    of_samples: Container[int] = (),
) -> np.ndarray:
    """Return a mask (N,) of the rows to evaluate on, given their KEYS.

    A percentage is taken from the end, unless the rows are sorted. Then they are sampled, as with `auto`.
    Each entry chooses without regard to the others, so that stages agree even if they mix different files. A prompt
    that one holds out is then held out of all others, unless that would leave one nothing to train on.

    Args:
        by_row: Whether the last rows are taken regardless of their prompts.
        of_samples: The entries whose prompts are never divided, however few and large they are, unless there is one.
    """
    entries = keys["entry"] * data.splits_each_path
    parts = [np.flatnonzero(entries == entry) for entry in np.unique(entries)]
    numbers = np.arange(len(keys), dtype=np.uint64)
    units = keys["prompt"].copy()  # the rows of a unit stay on one side
    whole = [entries[rows[0]] in of_samples and len(np.unique(units[rows])) > 1 for rows in parts]
    for rows, is_whole in zip(parts, whole, strict=True):
        units[rows] = units[rows] if is_whole else _units(keys[rows], numbers[rows])
    percentage = percentage_for(data.validation_split_percentage, len(keys), len(np.unique(units)))
    hashes = mix_64(units + np.array([seed], np.uint64) * GOLDEN_64)
    is_held_out = np.zeros(len(keys), np.bool_)
    prompts = units[:0]
    for rows, is_whole in zip(parts, whole, strict=True) if percentage else ():
        if not data.samples_rows:
            is_held_out[rows] = take(keys[rows], (numbers if by_row else units)[rows], percentage)
        order = rows
        if data.samples_rows or _is_sorted(keys[rows], units[rows], is_held_out[rows]):
            order = rows[np.argsort(~hashes[rows], kind="stable")]
            is_held_out[order] = take(keys[order], units[order], percentage)
        if not is_held_out[rows].any():  # all units are too large
            last_prompt = units[order] == units[rows[-1]]
            is_held_out[order] = last_prompt if is_whole else take(keys[order], numbers[order], percentage)
        prompts = np.append(prompts, np.setdiff1d(keys["prompt"][rows], keys["prompt"][rows][~is_held_out[rows]]))
    with_shared = is_held_out | np.isin(units, prompts)
    for rows in parts:
        if not with_shared[rows].all():
            is_held_out[rows] = with_shared[rows]
    return is_held_out


def _units(keys: np.ndarray, numbers: np.ndarray) -> np.ndarray:
    """Return each row's prompt; its texts if that is unusually frequent; its number if they are frequent too."""
    prompts = keys["prompt"]
    is_divided = has_few_prompts(prompts.tolist()) | is_frequent(prompts, 2 * len(keys) / len(np.unique(prompts)))
    return np.where(is_frequent(keys["row"]), numbers, np.where(is_divided, keys["row"], prompts))


def cell_digests(columns: Mapping[str, Any]) -> list[int]:
    """Return MOST_CELLS short digests of a row's texts and numbers with their names, the least nested first; 0 pads."""
    cells = list(columns.items())
    filled = sorted(str(name) for name, value in cells if value is not None)
    digests = {text_digest(str(filled)) % 2**16}  # the rows that lack a value are a group too
    for name, value in cells:
        if isinstance(value, Mapping):
            cells += [(f"{name}.{key}", item) for key, item in value.items()]
        elif isinstance(value, list):
            cells += [(name, item) for item in value[:MOST_CELLS]]
        elif isinstance(value, str | int | float):
            digests.add(text_digest(f"{name}={value}") % 2**16)
        if len(digests) == MOST_CELLS:
            break
    return [*digests, *[0] * (MOST_CELLS - len(digests))]


def _is_sorted(keys: np.ndarray, units: np.ndarray, is_held_out: np.ndarray) -> bool:
    """Whether a prompt, label or cell has more held-out units than shuffling would give it, by Chernoff's bound."""
    firsts = np.unique(units, return_index=True)[1]
    usual = is_held_out[firsts].mean()
    for name in (*DIGESTS, "cells") if 0 < usual < 1 else ():
        digests = keys[name][firsts].reshape(len(firsts), -1)
        places = np.nonzero(digests)
        _, groups, sizes = np.unique(digests[places], return_inverse=True, return_counts=True)
        own = np.clip(np.bincount(groups, is_held_out[firsts][places[0]]) / sizes, usual, 1 - 1e-12)
        divergence = own * np.log(own / usual) + (1 - own) * np.log((1 - own) / (1 - usual))
        chances = np.exp(-sizes * divergence)[sizes >= MANY_ROWS]
        if (chances * len(chances) < SORTED_BY_CHANCE).any():
            return True
    return False


def split_examples(
    data: LearningSourceConfig,
    read: Callable[[Encode | None], Iterator[Example]],
    encode: Encode | None = None,
    by_row: bool | None = None,
    seed: int = 0,
    take: Take = last_units,
    sources: Sequence[Source] = (),
) -> Iterator[Example]:
    """Yield the examples of `read`. If some are to be held out, read them twice and use `held_out_rows`.

    Args:
        by_row: None = only for a single entry without samples.
        sources: Those of `read`, if they may hold several samples of a problem in rows of their own.
    """
    if not data.splits_rows:
        yield from read(encode)
        return
    of_samples = {source.number * data.splits_each_path for source in filter(_has_samples, sources)}
    by_row = not (data.splits_each_path or of_samples) if by_row is None else by_row
    keys = np.fromiter(map(_keys, read(only_parsing(encode))), KEYS)
    sides = held_out_rows(keys, data, by_row, seed, take, of_samples)
    for example, is_held_out in zip(read(encode), sides.tolist(), strict=True):
        example.held_out = is_held_out
        yield example


def _has_samples(source: Source) -> bool:
    files = read_files(source.detached(lambda text, subject: None), {})
    first = next((row for rows in files for row in rows if isinstance(row, Row)), None)
    return first is not None and is_sample(first.values)


def _keys(example: Example) -> tuple[object, ...]:
    """A conversation has the prompt that an RL stage takes from it."""
    text = example.texts[0]
    row = sum(example.digests) % 2**64
    prompt = row
    label = row
    if isinstance(text, DialogueRow):
        messages, response = split_response(text)
        prompt = row_digest(replace(text, messages=messages))
        label = text_digest(response.text if response else "")
    return prompt, row, label, cell_digests(text.columns), example.source.number, example.ranks[0], len(example.texts)


def sample_prompts(keys: np.ndarray, count: int, entries: np.ndarray | None = None) -> np.ndarray:
    """Return the ascending positions of up to `count` different prompts among `keys`, (N,) uint64.

    They come first in the order that `held_out_rows` samples in with seed 0, so a reward model that was trained on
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

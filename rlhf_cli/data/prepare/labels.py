"""Class labels: merge their spellings, order them, draw a stratified evaluation split, and report their counts."""

from __future__ import annotations

import difflib
import math
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.parse.verdicts import MISSING, SPREADSHEET_ERROR, WHOLE_NUMBER
from rlhf_cli.data.prepare.examples import eval_count
from rlhf_cli.data.prepare.summary import Report
from rlhf_cli.data.rows import LabelledRow, RowError, half_character

SHOWN_LABELS = 20  # in the terminal
SLIP = 10  # a label that resembles another one with this many times its rows may be a typo
TRUTH_VALUES = {"1": "1", "true": "1", "yes": "1", "0": "0", "false": "0", "no": "0"}

# The class of each spelling that is not the class's name; None if it stands for a missing value.
Spellings = Mapping[str, str | None]


def label_of(row: LabelledRow, spellings: Spellings) -> str:
    """Return the name of a row's class. JSON's true and false are 1 and 0. Raises RowError."""
    value = row.label
    if isinstance(value, float) and not (math.isfinite(value) and value.is_integer()):
        raise RowError(row.source, "the label is neither text nor a whole number", f"got {value}")
    text = value.strip() if isinstance(value, str) else str(int(value))
    if not text:
        raise RowError(row.source, "an empty label")
    if half_character(text) is not None:
        raise RowError(row.source, "half a character in the label", repr(text))
    if number := WHOLE_NUMBER.fullmatch(text):
        text = str(int(number[1]))
    name = spellings.get(text, text)
    if name is None or SPREADSHEET_ERROR.fullmatch(name):
        raise RowError(row.source, "a missing label", f"got {text!r}")
    return name


def merge_spellings(counts: Counter[str]) -> Spellings:
    """Find the labels that are one class, such as Positive and positive, or TRUE and 1.

    A class is named by its most frequent spelling, or by its number if that occurs. `counts` has each label's rows.
    """
    keys = {label: _comparable(label) for label in counts}
    present = {key for key in keys.values() if key not in MISSING}
    is_binary = present <= TRUTH_VALUES.keys()
    if is_binary:
        keys = {label: TRUTH_VALUES.get(key, key) for label, key in keys.items()}
    # Among words, "none" or "n/a" may well be a class.
    is_numeric = len(present) > 1 and (is_binary or all(map(_is_whole_number, present)))
    names: dict[str, str] = {}
    for label in sorted(counts, key=lambda label: (not _is_whole_number(label), -counts[label], len(label), label)):
        names.setdefault(keys[label], label)
    classes = {label: None if is_numeric and key in MISSING else names[key] for label, key in keys.items()}
    return {label: name for label, name in classes.items() if name != label}


def _comparable(label: str) -> str:
    return " ".join(unicodedata.normalize("NFKC", label).casefold().split())


def _is_whole_number(label: str) -> bool:
    return label.removeprefix("-").isdecimal()


def label_order(names: set[str]) -> tuple[str, ...]:
    """Whole numbers by value, all else by the alphabet."""
    if all(map(_is_whole_number, names)):
        return tuple(sorted(names, key=lambda name: (int(name), name)))
    return tuple(sorted(names))


def stratified_draw(labels: Sequence[list[int]], percentage: float, seed: int) -> set[int]:
    """Which texts are for evaluation: of the rows of each label the percentage rounded up, drawn at random.

    labels: digests of the texts in the rows of each. Rows with one text stay on one side: they are taken together when
    that brings the count nearer to its goal, so that it may be missed by the repeats. A label always keeps a text to
    train on.
    """
    held_out: set[int] = set()
    for label, texts in enumerate(labels):
        sizes = Counter(texts)
        goal = min(eval_count(len(texts), percentage), len(texts) - 1)
        taken = sum(size for text, size in sizes.items() if text in held_out)
        for text in np.random.default_rng([seed, label]).permutation(np.array(texts, np.uint64)).tolist():
            size = sizes[text]
            if text not in held_out and size <= 2 * (goal - taken) and taken + size < len(texts):
                held_out.add(text)
                taken += size
    return held_out


def report_labels(labels: Sequence[str], spellings: Spellings, sides: Sequence[ComparisonRows], report: Report) -> None:
    """Print the rows of each label on each side, its other spellings, and whether it looks like a mistake."""
    if not labels:
        return
    counts = [np.bincount(side.labels, minlength=len(labels)).tolist() for side in sides]
    train_counts = dict(zip(labels, counts[0], strict=True))
    trained = 0
    for number, (label, count) in enumerate(train_counts.items()):
        line = f"data: label {label}: {count} rows to train on"
        line += "".join(f", {held_out[number]} to evaluate on" for held_out in counts[1:])
        trained += count > 0
        if count and trained > SHOWN_LABELS:
            continue
        if others := [spelling for spelling, name in spellings.items() if name == label]:
            line += f"; also spelled {', '.join(others)}"
        doubts = "" if count else "; it cannot be learned"
        if label.lower() in MISSING:
            doubts = f"; is it a missing value?{doubts}"
        elif not _is_whole_number(label) and (meant := meant_label(label, train_counts)):
            doubts = f"; is it {meant}?{doubts}"
        if doubts:
            notify("suspect_data", line + doubts)
        else:
            report(line)
    if trained > SHOWN_LABELS:
        report(f"data: and {trained - SHOWN_LABELS} more labels")


def meant_label(label: str, counts: dict[str, int]) -> str | None:
    """Return a much more frequent label for which this one may be a typo."""
    others = {other.lower(): other for other in counts if counts[other] >= SLIP * max(1, counts[label])}
    found = difflib.get_close_matches(label.lower(), others, n=1, cutoff=0.75)
    return others[found[0]] if found else None

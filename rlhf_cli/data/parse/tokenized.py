"""Read rows that are already tokenized: `input_ids`, with the masks that transformers and TRL put beside them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

import numpy as np

from rlhf_cli.data.arrays import Tokens
from rlhf_cli.data.parse.fields import Fields
from rlhf_cli.data.rows import INPUT_IDS, RowError, TokenizedRow

IGNORED_LABEL = -100
MASKS = ("completion_mask", "assistant_masks")
LOSS_COLUMNS = ("labels", *MASKS)
# Tools disagree on whether these are shifted by one token.
OTHER_MASKS = ("loss_mask", "loss_masks", "assistant_mask", "response_mask")
OTHER_LOSS_COLUMNS = (*OTHER_MASKS, "label_ids", "shift_labels")
COLUMNS = (INPUT_IDS, "attention_mask", "seq_lengths", "position_ids", *LOSS_COLUMNS)
NUMPY_SCALAR = re.compile(r"np\.\w+\(([^()]*)\)")


def has_loss_mask(values: Mapping[str, Any]) -> bool:
    """Return whether a row says which of its tokens are trained. A single label is a class, not a mask."""
    return any(str(values.get(name)).lstrip().startswith("[") for name in (*LOSS_COLUMNS, *OTHER_LOSS_COLUMNS))


def parse_tokenized(fields: Fields) -> TokenizedRow:
    """Return the documents of a row without their padding. Raises RowError."""
    if "pixel_values" in fields:
        raise RowError(fields.source, "a tokenized row has images", "give its messages and image files instead")
    ids = _integers(fields, INPUT_IDS)
    is_kept = _attention_mask(fields, len(ids))
    loss_mask = _loss_mask(fields, ids, is_kept)
    trained = is_kept if loss_mask is None else loss_mask
    ids = ids[is_kept]
    trained = trained[is_kept]
    bounds = pairwise([0, *_later_starts(fields, is_kept), len(ids)])
    sequences = tuple(Tokens(ids[start:end], trained[start:end]) for start, end in bounds if start < end)
    return TokenizedRow("", fields.source, fields.others(*COLUMNS), sequences=sequences, has_mask=loss_mask is not None)


def _attention_mask(fields: Fields, length: int) -> np.ndarray:
    if "attention_mask" not in fields:
        return np.ones(length, np.bool_)
    is_kept = _mask(fields, "attention_mask", length)
    if (np.diff(np.flatnonzero(is_kept)) > 1).any():
        raise RowError(fields.source, "field 'attention_mask' has a gap", "padding must be at the start or the end")
    return is_kept


def _loss_mask(fields: Fields, ids: np.ndarray, is_kept: np.ndarray) -> np.ndarray | None:
    """Return the intersection (T,) of `labels` and all masks, or None if the row has none of them."""
    masks = [_mask(fields, name, len(ids)) for name in MASKS if name in fields]
    if "labels" in fields:
        masks.append(_mask_of_labels(fields, ids, is_kept))
    if not masks:
        for name in fields.values:
            if name in LOSS_COLUMNS:
                raise RowError(fields.source, f"field {name!r} is null")
            if name in OTHER_LOSS_COLUMNS:
                raise _would_be_ignored(fields, name)
        return None
    trained = np.asarray(np.all(masks, axis=0))
    for name in OTHER_MASKS:
        if name in fields and (trained & is_kept & ~_mask(fields, name, len(ids))).any():
            raise _would_be_ignored(fields, name)
    return trained


def _mask_of_labels(fields: Fields, ids: np.ndarray, is_kept: np.ndarray) -> np.ndarray:
    labels = _integers(fields, "labels", len(ids))
    trained: np.ndarray = labels != IGNORED_LABEL
    if len(wrong := np.flatnonzero(trained & is_kept & (labels != ids))):
        index = wrong[0]
        detail = f"{labels[index]} instead of {ids[index]} at index {index}. A label is the unshifted id, or -100"
        raise RowError(fields.source, "field 'labels' differs from 'input_ids'", detail)
    return trained


def _would_be_ignored(fields: Fields, name: str) -> RowError:
    meant = "completion_mask" if name in OTHER_MASKS else "labels"
    advice = f"if it is not shifted against input_ids, set data.columns.{meant}={name}"
    return RowError(fields.source, f"field {name!r} would be ignored", advice)


def _later_starts(fields: Fields, is_kept: np.ndarray) -> list[int]:
    """Return where the second and later documents of a packed row start, among the tokens that are not padding."""
    if "seq_lengths" in fields:
        lengths = _integers(fields, "seq_lengths")
        if lengths.sum() != is_kept.sum() or (lengths < 0).any():
            detail = f"got {lengths.tolist()!r:.60} for {is_kept.sum()} tokens"
            raise RowError(fields.source, "field 'seq_lengths' does not add up to the row's length", detail)
        return list(lengths.cumsum()[:-1])
    if "position_ids" not in fields:
        return []
    positions = _integers(fields, "position_ids", len(is_kept))[is_kept]
    starts = np.flatnonzero(np.diff(positions) != 1) + 1
    if positions[starts].any():
        raise RowError(fields.source, "field 'position_ids' has a jump", "they must rise by 1 or restart at 0")
    return list(starts)


def _mask(fields: Fields, name: str, length: int) -> np.ndarray:
    values = _integers(fields, name, length)
    if len(wrong := values[(values != 0) & (values != 1)]):
        raise RowError(fields.source, f"field {name!r} has values other than 0 and 1", f"got {wrong[0]}")
    return values.astype(np.bool_)


def _integers(fields: Fields, name: str, length: int | None = None) -> np.ndarray:
    """Return a list of whole numbers as int64 (T,), also from its printed form in a table."""
    value = fields.value(name)
    if isinstance(value, str) and _is_abbreviated(value.strip()):
        advice = "the file's writer dropped a part of the list. Save the data as Parquet or JSONL"
        raise RowError(fields.source, f"field {name!r} is incomplete", advice)
    try:
        numbers = _whole_numbers(_printed_items(value) if isinstance(value, str) else value)
    except ValueError, TypeError, OverflowError:
        raise RowError(fields.source, f"field {name!r} is not a list of integers", f"got {value!r:.60}") from None
    if length is not None and len(numbers) != length:
        detail = f"{len(numbers)} values for {length} tokens"
        raise RowError(fields.source, f"field {name!r} differs in length from 'input_ids'", detail)
    return numbers


def _is_abbreviated(cell: str) -> bool:
    """NumPy omits the middle of a long array, and Excel the end of a long cell."""
    return cell.startswith("[") and ("..." in cell or not cell.endswith("]"))


def _printed_items(cell: str) -> list[str]:
    """Split a list as JSON, Python or NumPy prints it. Raises ValueError."""
    text = NUMPY_SCALAR.sub(r"\1", cell).strip().lower()
    if not text.startswith("["):
        raise ValueError("not a list")
    return text.strip("[]").replace("true", "1").replace("false", "0").replace(",", " ").split()


def _whole_numbers(items: Any) -> np.ndarray:
    numbers = np.array(items, np.float64)
    if numbers.ndim == 2 and len(numbers) == 1:  # a tokenizer's return_tensors adds a batch dimension
        numbers = numbers[0]
    if numbers.ndim != 1 or not (np.abs(numbers) < 2**53).all() or (numbers % 1).any():
        raise ValueError("not whole numbers")
    return numbers.astype(np.int64)

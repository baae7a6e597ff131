"""Write rows that are in memory as a dataset that the ranks can read. It is named after its content."""

from __future__ import annotations

import hashlib
import json
import os
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import digest_file, sync
from rlhf_cli.data.read.hub import without_decoding
from rlhf_cli.errors import ConfigError, Problem

DIGEST_LENGTH = 16


class NotJson(Exception):
    """Describes a value that JSON would not give back unchanged."""


def is_dataset(value: Any) -> bool:
    datasets = sys.modules.get("datasets")  # slow to import, and loaded if the caller has a Dataset
    return datasets is not None and isinstance(value, datasets.Dataset)


def is_rows(value: Any) -> bool:
    """Whether a value is a dataset in memory, and not a path or a list of datasets."""
    return is_dataset(value) or (isinstance(value, list | tuple) and bool(value) and isinstance(value[0], Mapping))


def write_rows(rows: Any, key: str, folder: Path) -> Path:
    """Write a list of dicts or a `datasets.Dataset` into a scratch folder. Raises ConfigError."""
    try:
        return _write_dataset(rows, key, folder) if is_dataset(rows) else _write_lines(rows, folder, allows_null=True)
    except NotJson as error:
        advice = "use strings, numbers, lists and dicts; for images, use their paths or a datasets.Dataset"
        raise ConfigError(Problem(key, f"{error}; {advice}")) from None


def _write_lines(rows: Iterable[Any], folder: Path, allows_null: bool) -> Path:
    path = folder / "rows.jsonl"
    # Half a surrogate pair has no UTF-8; its backslash form is JSON's own.
    with path.open("w", encoding="utf-8", errors="backslashreplace") as file:
        for index, row in enumerate(rows):
            if not isinstance(row, Mapping):
                raise NotJson(f"rows[{index}] is of type {type(row).__name__}, not a dict")
            file.write(json.dumps(_plain(row, f"rows[{index}]", allows_null), ensure_ascii=False) + "\n")
    sync(path)
    return path.replace(folder / f"rows-{digest_file(path)[:DIGEST_LENGTH]}.jsonl")


def _plain(value: Any, where: str, allows_null: bool) -> Any:
    if isinstance(value, str | int | float) or (value is None and allows_null):
        return value
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, list | tuple):
        return [_plain(entry, f"{where}[{index}]", allows_null) for index, entry in enumerate(value)]
    if isinstance(value, Mapping):
        for name in value:
            if not isinstance(name, str):
                raise NotJson(f"{where} has the key {name!r}, which is not a string")
        return {name: _plain(entry, f"{where}[{name!r}]", allows_null) for name, entry in value.items()}
    if hasattr(value, "tolist"):  # NumPy and torch
        return _plain(value.tolist(), where, allows_null)
    raise NotJson(f"{where} is of type {type(value).__name__}")


def _write_dataset(dataset: Any, key: str, folder: Path) -> Path:
    """JSON Lines, like the same rows in a list, or else Arrow: for images, and for nulls that stand for absent keys."""
    import datasets

    if dataset.format["type"] == "custom":
        raise ConfigError(Problem(key, "the Dataset has a transform, which cannot be stored; apply it with map()"))
    if not len(dataset):
        raise ConfigError(Problem(key, "the Dataset has no rows"))
    dataset = dataset.with_format(None)
    try:
        return _write_lines(without_decoding(dataset), folder, allows_null=False)
    except NotJson:
        path = folder / "rows"
    dataset.save_to_disk(str(path))  # with the content of its image files
    digest = hashlib.sha256()
    for row in without_decoding(datasets.load_from_disk(str(path))):  # the files also depend on how it was made
        digest.update(ascii(row).encode())
    return path.replace(folder / f"rows-{digest.hexdigest()[:DIGEST_LENGTH]}")

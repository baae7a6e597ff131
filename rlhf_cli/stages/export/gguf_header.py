"""Change numbers and flags in the metadata of a GGUF file, in place.

The layout is that of GGUF versions 2 and 3 (docs/gguf.md in the ggml repository).
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Any, BinaryIO

from rlhf_cli.errors import RunFailed

SCALARS = {0: "B", 1: "b", 2: "H", 3: "h", 4: "I", 5: "i", 6: "f", 7: "?", 10: "Q", 11: "q", 12: "d"}
STRING = 8
ARRAY = 9


def set_scalars(path: Path, values: Mapping[str, int | bool]) -> None:
    """Overwrite those of the entries that the file has. Raises RunFailed if it is not a GGUF file."""
    with path.open("r+b") as file:
        try:
            places = _scalar_places(file)
        except (struct.error, KeyError, ValueError, OverflowError) as error:
            raise RunFailed(f"the converter's output is not a valid GGUF file ({error}); update llama.cpp") from error
        for key in values.keys() & places.keys():
            offset, code = places[key]
            file.seek(offset)
            file.write(struct.pack(f"<{code}", values[key]))


def _scalar_places(file: BinaryIO) -> dict[str, tuple[int, str]]:
    """The offset and struct code of each scalar entry."""
    if file.read(4) != b"GGUF" or _read(file, "I") not in (2, 3):
        raise ValueError("unknown magic number or version")
    _read(file, "Q")  # number of tensors
    places = {}
    for _ in range(_read(file, "Q")):
        key = file.read(_read(file, "Q")).decode()
        kind = _read(file, "I")
        if kind in SCALARS:
            places[key] = (file.tell(), SCALARS[kind])
        _skip(file, kind)
    return places


def _skip(file: BinaryIO, kind: int) -> None:
    if kind == STRING:
        file.seek(_read(file, "Q"), 1)
    elif kind == ARRAY:
        item_kind = _read(file, "I")
        for _ in range(_read(file, "Q")):
            _skip(file, item_kind)
    else:
        _read(file, SCALARS[kind])


def _read(file: BinaryIO, code: str) -> Any:
    return struct.unpack(f"<{code}", file.read(struct.calcsize(f"<{code}")))[0]

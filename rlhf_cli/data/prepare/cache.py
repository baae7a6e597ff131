"""The token cache: entries of memory-mapped columns that appear atomically and are verified when they are opened.

Tokenization uses up to 16 cores, and its memory hardly grows with the dataset. Prompts are also cached with their
columns, in a memory-mapped file. Those with images are parsed at every start, into `$TMPDIR`.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from hashlib import blake2b
from pathlib import Path
from typing import Any

import numpy as np
import psutil

from rlhf_cli.common.presence import entries, is_file
from rlhf_cli.data.render.builtin_templates import Template
from rlhf_cli.data.render.clock import printed_times
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import ComparisonDataConfig, LearningSourceConfig, SourceConfig
from rlhf_cli.options.schema.data import TextDataConfig
from rlhf_cli.options.schema.options import AUTO

INFO = "info.json"
# Columns of end positions, which begin with a 0, and the column that they index.
ENDS_IN = {"offsets": "input_ids", "groups": "ranks", "image_offsets": "image_digests"}
# The parser version, in every entry's name. Raise it when the same files and settings give other tokens or digests.
READING = 13
# Options that are not in an entry's digest by name. Files, images, template and filters enter it by content, and the
# others do not change the tokens. Every other option of `data` is in it.
BESIDE_TOKENS = {
    *("path", "eval_path", "split", "eval_split", "revision", "filters", "weights", "packing", "cache_dir"),
    *("template", "system_prompt", "chat_template_kwargs", "add_special_tokens", "max_row_mb", "num_held_out"),
    *("cell_types", "images", "image_dir", "image_urls", "max_image_megapixels", "strict", "strict_template"),
}

Columns = dict[str, np.ndarray]
Entry = tuple[dict[str, Any], dict[str, Columns]]


def token_settings(data: SourceConfig) -> dict[str, Any]:
    """Return the options that determine the tokens of a file."""
    settings = {name: value for name, value in vars(data).items() if name not in BESIDE_TOKENS}
    if isinstance(data, TextDataConfig):
        settings["overlong"] = data.overlong_mode
    elif "overlong" in settings:
        settings["overlong"] = settings["overlong"] or "drop"
    if settings.get("allow_missing_prompt"):  # as before the option existed, so that those digests stay the same
        del settings["allow_missing_prompt"]
    if not data.has_row_weights:  # likewise
        settings.pop("row_weights", None)
    if isinstance(data, LearningSourceConfig) and not (data.splits_each_path and data.splits_rows):  # likewise
        del settings["hold_out_per_path"]
    if isinstance(data, ComparisonDataConfig) and (data.split_by == "row" or not data.splits_rows):  # likewise
        del settings["split_by"]
    if isinstance(data, LearningSourceConfig) and data.samples_rows:  # JSON would store it as 0
        settings["validation_split_percentage"] = AUTO
    return settings


def entry_path(cache_dir: str | None, content: dict[str, Any], template: Template) -> Path:
    """Return the place of the entry DIGEST-PARSER, or DIGEST-DATE-PARSER if the template prints the date.

    Args:
        content: Everything but the date that determines the tokens.
    """
    digest = blake2b(json.dumps(content, sort_keys=True).encode(), digest_size=16).hexdigest()
    if times := printed_times(template):
        digest += "-" + blake2b(json.dumps(times).encode(), digest_size=8).hexdigest()
    variant = "_unmarked" if template.drops_marks else ""
    variant += "_strict" if template.strict_option else ""
    return cache_root(cache_dir) / f"{digest}-{READING}{variant}"


def require_entry(entry: Path) -> Entry:
    """Like `load_entry`, for an entry that must exist. Raises DataError."""
    found = load_entry(entry)
    if found is None:
        raise DataError(f"the tokenized data in {entry} is missing or corrupt")
    return found


def append_columns(folder: Path, chunk: Columns) -> None:
    """Further rows of every column of one part of an entry: files of numbers, whose type is the end of their names.

    ENDS_IN of a chunk are counted from its own start.
    """
    folder.mkdir(exist_ok=True)
    with ExitStack() as stack:
        files = {name: stack.enter_context(open(f"{folder}/{name}.{chunk[name].dtype}", "ab")) for name in chunk}
        before = {name: file.tell() // chunk[name].itemsize for name, file in files.items()}
        for name, values in chunk.items():
            if name in ENDS_IN:
                values = values + before[ENDS_IN[name]] if before[name] else np.append(0, values)
            files[name].write(values.tobytes())


def cache_root(cache_dir: str | None) -> Path:
    """data.cache_dir, else $RLHF_CACHE, else ~/.cache/rlhf."""
    return Path(cache_dir or os.environ.get("RLHF_CACHE") or Path.home() / ".cache" / "rlhf").expanduser()


def image_store(data: SourceConfig) -> Path:
    """The folder in the cache for extracted images and for what is known about image files."""
    return cache_root(getattr(data, "cache_dir", None)) / "images"


def load_entry(entry: Path) -> Entry | None:
    """(info, part -> memory-mapped columns) of a complete entry, or None if it is absent or damaged."""
    try:
        info = json.loads((entry / INFO).read_text(encoding="utf-8"))
        parts: dict[str, Columns] = {}
        for name, size, checksum in info["files"]:
            file = entry / name
            if file.stat().st_size != size or _checksum(file) != checksum:
                return None
            column = np.memmap(file, file.suffix[1:], "r") if size else np.zeros(0, file.suffix[1:])
            parts.setdefault(file.parent.name, {})[file.stem] = column
        return info["info"], parts
    except OSError, ValueError, KeyError, TypeError:
        return None


@contextmanager
def new_entry(entry: Path) -> Iterator[tuple[Path, dict[str, Any]]]:
    """(a directory aside, info), both to be filled, which are sealed and get the name `entry` at the end.

    Several processes may make one entry: the first complete one stays, the others are dropped.
    """
    prefix, info = f"{entry.name}.tmp-{socket.gethostname()}-", dict[str, Any]()
    aside = entry.with_name(f"{prefix}{os.getpid()}")
    try:
        for other in entries(entry.parent, f"{prefix}*"):
            pid = other.name.removeprefix(prefix)
            # of a process that was killed, whose number may be this one's now
            if pid.isdigit() and (int(pid) == os.getpid() or not psutil.pid_exists(int(pid))):
                shutil.rmtree(other, ignore_errors=True)
        aside.mkdir(parents=True)
        yield aside, info
        names = sorted(str(f.relative_to(aside)) for f in entries(aside, "**/*") if is_file(f))
        files = [[name, (aside / name).stat().st_size, _checksum(aside / name)] for name in names]
        (aside / INFO).write_text(json.dumps({"info": info, "files": files}, indent=1), encoding="utf-8")
        try:
            aside.rename(entry)
        except OSError:
            if load_entry(entry) is None:  # a damaged one; else another process was first
                shutil.rmtree(entry)
                aside.rename(entry)
    except OSError as error:
        raise DataError(
            f"cannot write the token cache in {entry.parent}: {error}; set data.cache_dir or $RLHF_CACHE to a writable"
            " directory with free space"
        ) from error
    finally:
        shutil.rmtree(aside, ignore_errors=True)


def _checksum(file: Path) -> int:
    value = 0
    with file.open("rb") as handle:
        while block := handle.read(1 << 22):
            value = zlib.crc32(block, value)
    return value

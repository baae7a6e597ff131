"""Resume a run whose data an earlier release parsed: on its original tokens, or else by parsing leniently."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from rlhf_cli.compat.npy_cache import convert_npy_entry
from rlhf_cli.compat.release import started_before
from rlhf_cli.data.prepare import cache
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.prepare.record import Prepare, PreparedT, Record
from rlhf_cli.data.prepare.tokenized import TextFirst
from rlhf_cli.errors import DataError
from rlhf_cli.notices import notify
from rlhf_cli.schema import PromptDataConfig
from rlhf_cli.schema.data import TextDataConfig

COUNTS = {"kept": "rows", "sequences": "sequences", "tokens": "tokens", "trained_tokens": "trained tokens"}


def with_text_first(data: Any) -> Any:
    """Return the data options for a run from before 0.7.0, which read a row's text even beside ids with a loss mask."""
    if not isinstance(data, TextDataConfig) or data.format != "auto":
        return data
    automatic: Any = TextFirst(data.format)
    return replace(data, format=automatic)


def original_entry(run_dir: Path, record: Record | None, data: Any) -> Path | None:
    """The intact cache entry that another release made for this run, if this node has it."""
    if record is None or not started_before(run_dir):
        return None
    root = cache.cache_root(data.cache_dir)
    # Without data.json, the entry is one of release 0.1.0 or of 0.2.0; its statistics tell which.
    if not record.entry:
        convert_npy_entry(root / record.digest, root / f"{record.digest}-1")
    for name in [record.entry] if record.entry else [f"{record.digest}-2", f"{record.digest}-1"]:
        if found := cache.load_entry(root / name):
            sources = [*found[0].get("train", []), *found[0].get("eval", [])]
            if record.entry or not any(changed_counts(record, record._replace(sources=sources))):
                return root / name
    return None


def open_original(data: Any, prepare: Prepare[PreparedT], record: Record, entry: Path) -> PreparedT | None:
    """The cache holds only the tokens of prompts, so their entry is useless if the rows are now parsed differently."""
    try:
        prepared = prepare(replace(data, **record.options), entry)
    except DataError:
        if not isinstance(data, PromptDataConfig):
            raise
        return None
    is_changed = isinstance(prepared, PreparedPrompts) and prepared.digest != record.digest
    return None if is_changed else prepared


def parse_leniently(data: Any, prepare: Prepare[PreparedT], old: Record) -> tuple[PreparedT, dict[str, Any]]:
    """Parse files that an earlier release accepted, even if this one rejects them for a new run.

    The user cannot follow the error's advice, because the data options of a started run are fixed.
    """
    attempts = [old.options]
    formats = {name for source in old.sources for name in source.get("formats", ())}
    if data.format == "auto" and len(formats) == 1:
        attempts.append(attempts[-1] | {"format": formats.pop()})
    attempts.append(attempts[-1] | {"on_bad_row": "skip"})
    errors: list[DataError] = []
    for options in attempts:
        try:
            prepared = prepare(replace(data, **options), None)
        except DataError as error:
            errors.append(error)
            continue
        if errors:
            listed = " ".join(f"data.{name}={value}" for name, value in options.items())
            notify("data_changed", f"this run continues with {listed}, because a new run would fail: {errors[0]}")
        return prepared, options
    raise errors[0]


def changed_counts(old: Record, new: Record) -> Iterator[str]:
    for then, now in zip(old.sources, new.sources, strict=False):
        changed = [
            f"{then[key]:,} -> {now[key]:,} {unit}"
            for key, unit in COUNTS.items()
            if key in then and key in now and then[key] != now[key]
        ]
        if then.get("digest") != now["digest"]:
            changed.insert(0, "its files differ")
        if changed:
            yield f"{now.get('path')}: {', '.join(changed)}"

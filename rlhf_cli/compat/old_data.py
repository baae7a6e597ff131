"""Resume a run whose data an earlier release parsed: on its original tokens, or else by parsing leniently."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.notices import notify
from rlhf_cli.compat.npy_cache import convert_npy_entry
from rlhf_cli.compat.old_tables import has_misread_rows
from rlhf_cli.compat.release import started_before
from rlhf_cli.data.prepare import cache
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.prepare.record import Prepare, PreparedT, Record, data_changed, edited_files, record_of
from rlhf_cli.data.prepare.text import CutsEos
from rlhf_cli.data.prepare.tokenized import TextFirst
from rlhf_cli.distributed.ranks import broadcast_object
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import ComparisonDataConfig, PromptDataConfig, StageConfig
from rlhf_cli.options.schema.data import TextDataConfig
from rlhf_cli.store.manifest import read_manifest, update_manifest, utc_now

COUNTS = {"kept": "rows", "sequences": "sequences", "tokens": "tokens", "trained_tokens": "trained tokens"}


class ResumedRun(NamedTuple):
    """The parts of a `Run` that loading its data needs. `say` prints a line on rank 0."""

    run_dir: Path
    config: StageConfig
    is_main: bool
    say: Callable[[str], None]


def options_as_started(data: Any, run_dir: Path) -> Any:
    """Return the data options with which the run has read its rows so far. All ranks call it."""
    truncates_scored_rows = isinstance(data, ComparisonDataConfig) and data.overlong == "truncate"
    if truncates_scored_rows and broadcast_object(started_before(run_dir, "0.9.0")):
        return replace(data, overlong=CutsEos(data.overlong))
    return with_text_first(data) if broadcast_object(started_before(run_dir, "0.7.0")) else data


def with_text_first(data: Any) -> Any:
    """Return the data options for a run from before 0.7.0, which read a row's text even beside ids with a loss mask."""
    if not isinstance(data, TextDataConfig) or data.format != "auto":
        return data
    automatic: Any = TextFirst(data.format)
    return replace(data, format=automatic)


def record_from_manifest(run_dir: Path, role: str, digest: str) -> Record | None:
    """Return the record of a run from before 0.3.0, which wrote no data.json; None for a later run."""
    if not started_before(run_dir, "0.3.0"):
        return None
    sources = read_manifest(run_dir).get("data") or [] if role == "data" else []
    return Record(digest, None, digest, None, sources, {})


def has_possible_parser(run_dir: Path, record: Record) -> bool:
    """Only a run of an earlier release can have another parser than today's."""
    return record.has_current_parser or started_before(run_dir)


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


def load_with_other_parser(
    run: ResumedRun, data: Any, prepare: Prepare[PreparedT], old: Record, entry: Path | None
) -> tuple[PreparedT, Record]:
    """Return the data of an earlier parser, and its new record. Raises CheckpointError when the inputs have changed."""
    if not old.has_comparable_digest:
        return _migrate(run, data, prepare, old, entry)
    return _load_comparable(run, data, prepare, old, entry)


def load_with_other_date(
    run: ResumedRun, data: Any, prepare: Prepare[PreparedT], old: Record, entry: Path | None
) -> tuple[PreparedT, Record]:
    """Return data whose template now prints another date. Raises CheckpointError if the run has recorded its date."""
    if not started_before(run.run_dir, "0.4.0"):
        raise data_changed(run.run_dir, ["the date in its chat template, which is template_time in its manifest"])
    # Release 0.3.0 took its tokens from the cache whichever date they held, and did not record that date.
    return _migrate(run, data, prepare, old, entry)


def _load_comparable(
    run: ResumedRun, data: Any, prepare: Prepare[PreparedT], old: Record, entry: Path | None
) -> tuple[PreparedT, Record]:
    """Check the run's inputs, then prefer its original tokens. Raises CheckpointError when the inputs have changed."""
    try:
        prepared = prepare(replace(data, **old.options), None)
    except DataError:  # a new run would reject these files
        return _migrate(run, data, prepare, old, entry)
    new = record_of(prepared, old.run_digest, old.options)
    if _has_other_inputs(old, new, isinstance(prepared, PreparedPrompts), data):
        raise data_changed(run.run_dir, edited_files(old, new))
    is_same = new.digest == old.digest and not any(changed_counts(old, new)) and _entry_parts(old) == _entry_parts(new)
    if entry is not None or not is_same:  # DPO's cached reference belongs to the original entry
        return _migrate(run, data, prepare, old, entry)
    return prepared, new


def _has_other_inputs(old: Record, new: Record, is_prompts: bool, data: Any) -> bool:
    """Whether files, options, tokenizer or template differ, rather than the parser or the date."""
    if new.digest == old.digest or not is_prompts:
        return new.digest != old.digest
    # The digest of prompts is that of their contents. Their entry's name identifies the inputs and the rows.
    sources = list(zip(old.sources, new.sources, strict=False))
    if any(then.get("digest") != now["digest"] for then, now in sources):
        return True
    has_same_rows = all(then.get("kept") == now["kept"] for then, now in sources)
    return has_same_rows and _entry_parts(old)[:1] != _entry_parts(new)[:1] and not has_misread_rows(data)


def _entry_parts(record: Record) -> list[str]:
    """The digest and, if the template prints it, the date in the name of the cache entry."""
    return (record.entry or "").split("-")[:-1]


def _migrate(
    run: ResumedRun, data: Any, prepare: Prepare[PreparedT], old: Record, entry: Path | None
) -> tuple[PreparedT, Record]:
    """Open the tokens of an earlier release, or else parse again. Raises CheckpointError when a file was edited."""
    if entry is not None and (original := open_original(data, prepare, old, entry)) is not None:
        run.say("data: another release started this run, so it continues on its original tokens from the cache")
        return original, old._replace(entry=entry.name, sources=original.info)
    prepared, options = parse_leniently(data, prepare, old)
    new = record_of(prepared, old.run_digest, options)
    if edited := edited_files(old, new):
        raise data_changed(run.run_dir, edited)

    changes = list(changed_counts(old, new))
    is_prompts = isinstance(prepared, PreparedPrompts)
    if is_prompts and new.digest != old.digest:
        _report_change(run, changes or ["the counts are the same, but some prompts or their columns differ"])
    elif changes:
        _report_change(run, changes)
    elif not is_prompts:
        outcome = "the numbers of rows and tokens are unchanged" if old.sources else "it cannot be compared with them"
        run.say(f"data: the tokens that this run started with are not cached, so the data was parsed again; {outcome}")
    return prepared, new


def _report_change(run: ResumedRun, changes: list[str]) -> None:
    notify(
        "data_changed",
        "the tokens that this run started with are not cached, and the data is now parsed differently"
        f" ({'; '.join(changes)}). The run continues on the corrected data; the order of rows and the length of an"
        " epoch may change.",
    )
    if run.is_main:
        earlier = read_manifest(run.run_dir).get("data_changes") or []
        update_manifest(run.run_dir, data_changes=[*earlier, {"time": utc_now(), "changes": changes}])
        # The responses of an unfinished RAFT iteration belong to the old prompts.
        for folder in run.run_dir.glob("samples/.iteration_*"):
            shutil.rmtree(folder)

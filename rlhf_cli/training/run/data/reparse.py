"""Resume a run on data that another parser read when it started: the same files, but perhaps other tokens."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import entries, is_file
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.prepare.record import Prepare, Prepared, Record, data_changed, edited_files, record_of
from rlhf_cli.data.read.sources import SourceError
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.errors import DataError
from rlhf_cli.runs.input_files import MODEL_KINDS, current_stamps, differs, recorded_inputs
from rlhf_cli.store.manifest import read_manifest, update_manifest, utc_now
from rlhf_cli.training.run.data.leakage import TRAINED_ROWS, prompt_digests, trained_digests
from rlhf_cli.training.run.data.new_rows import HELD_OUT_ROWS
from rlhf_cli.training.run.data.overlap import NUM_DROPPED, without_evaluation
from rlhf_cli.training.run.session import Run

COUNTS = {"kept": "rows", "sequences": "sequences", "tokens": "tokens", "trained_tokens": "trained tokens"}


def parse_again[PreparedT: Prepared](
    run: Run[Any], data: Any, prepare: Prepare[PreparedT], old: Record, has_sides: bool
) -> tuple[PreparedT, Record]:
    """Return the data and its new record, and report how it differs. Raises CheckpointError for an edited input.

    Args:
        has_sides: Whether this is the data that the run divides into training and evaluation.
    """
    prepared, options = _parse_leniently(data, prepare, old)
    new = record_of(prepared, old.run_digest, options)
    may_differ = new.digest != old.digest and (old.entry is None or new.entry != old.entry)
    # An entry's name is the digest of its inputs and `READING`. The digest of prompts is not in it.
    has_same_reading = old.entry and options == old.options and old.entry.replace(old.digest, new.digest) == new.entry
    edited = edited_inputs(run, old, new)
    if edited or (may_differ and has_same_reading):
        raise data_changed(run.run_dir, edited)
    has_new_rows, evaluates_old_rows = _compare_sides(run, prepared) if has_sides else (False, False)
    if evaluates_old_rows:
        notify("no_held_out", "the run has trained on rows that are now held out, so it continues without evaluation")
        options = options | without_evaluation(data)
        prepared = prepare(replace(data, **options))
        new = record_of(prepared, old.run_digest, options)
    changes = list(_changed_counts(old, new))
    if (has_new_rows or (may_differ and (old.entry or isinstance(prepared, PreparedPrompts)))) and not changes:
        changes = ["the counts are the same, but some rows may differ"]
    if changes:
        _report_changes(run, changes)
    return prepared, new


def _compare_sides(run: Run[Any], prepared: Any) -> tuple[bool, bool]:
    """Return whether some training rows are new to the run, and whether some have moved to the evaluation."""
    if not is_file(run.run_dir / TRAINED_ROWS):
        return False, False
    trained = np.load(run.run_dir / TRAINED_ROWS)
    held_out = np.load(file) if is_file(file := run.run_dir / HELD_OUT_ROWS) else trained[:0]
    digests: Any = prompt_digests if isinstance(prepared, PreparedPrompts) else trained_digests
    have_moved = prepared.eval is not None and np.isin(digests(prepared.eval), np.setdiff1d(trained, held_out)).any()
    return not np.isin(digests(prepared.train), trained).all(), bool(have_moved)


def edited_inputs(run: Run[Any], old: Record, new: Record) -> list[str]:
    """Return the edited data files and, if the data has another digest, the edited models, tokenizers and templates."""
    inputs = recorded_inputs(run.run_dir, read_manifest(run.run_dir)).values() if new.digest != old.digest else ()
    return edited_files(old, new) + [
        named.path
        for named, files in inputs
        if named.kind in (*MODEL_KINDS, "template") and differs(named.kind, files, current_stamps(named, files))
    ]


def _parse_leniently[PreparedT: Prepared](
    data: Any, prepare: Prepare[PreparedT], old: Record
) -> tuple[PreparedT, dict[str, Any]]:
    """Parse files that the run has accepted, even if a new run rejects them.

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
            prepared = prepare(replace(data, **options))
        except DataError as error:
            errors.append(error)
            if isinstance(error, SourceError) and error.remedy.keys() - options.keys():
                attempts.append(options | error.remedy)
            continue
        if errors:
            listed = " ".join(f"data.{name}={value}" for name, value in options.items())
            notify("data_changed", f"this run continues with {listed}, because a new run would fail: {errors[0]}")
        return prepared, options
    raise errors[0]


def _changed_counts(old: Record, new: Record) -> Iterator[str]:
    for then, now in zip(old.sources, new.sources, strict=False):
        changed = [
            f"{then[key]:,} -> {now[key]:,} {unit}"
            for key, unit in COUNTS.items()
            if key in then and key in now and then[key] != now[key]
        ]
        if then.get(NUM_DROPPED) != now.get(NUM_DROPPED):
            changed.append(f"{now.get(NUM_DROPPED, 0):,} evaluation rows are also trained on")
        if then.get("digest") != now["digest"]:
            changed.insert(0, "its files differ")
        if changed:
            yield f"{now.get('path')}: {', '.join(changed)}"


def count_data_changes(run: Run[Any]) -> int:
    """Return how often the run has continued on data that was parsed differently. All ranks call it."""
    return from_main(lambda: len(read_manifest(run.run_dir).get("data_changes", [])))


def _report_changes(run: Run[Any], changes: list[str]) -> None:
    notify(
        "data_changed",
        f"the data is now parsed differently ({'; '.join(changes)}). The run continues on it; the order of rows and"
        " the length of an epoch may change.",
    )
    if run.ranks.is_main:
        earlier = read_manifest(run.run_dir).get("data_changes") or []
        update_manifest(run.run_dir, data_changes=[*earlier, {"time": utc_now(), "changes": changes}])
        # The responses of an unfinished RAFT iteration belong to the old prompts.
        for folder in entries(run.run_dir, "samples/.iteration_*"):
            shutil.rmtree(folder)

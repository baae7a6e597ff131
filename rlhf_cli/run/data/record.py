"""data.json: the tokens that a run trains on, so that a resumed run never changes its data without saying so.

With the parser version that started a run, the same files give the same tokens, and anything else is an error. For a
run of an earlier parser, see `compat/old_data.py`.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from rlhf_cli.compat.old_data import changed_counts, open_original, original_entry, parse_leniently
from rlhf_cli.compat.old_tables import has_misread_rows, report_changed_cells
from rlhf_cli.compat.release import started_before
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.prepare.record import Prepare, PreparedT, Record, parser_version
from rlhf_cli.errors import CheckpointError, DataError
from rlhf_cli.files import write_json
from rlhf_cli.notices import notify
from rlhf_cli.run.session import Run
from rlhf_cli.runtime.checkpoint import saved_state
from rlhf_cli.runtime.distributed import from_main, gather_objects, local_first
from rlhf_cli.schema import RlConfig
from rlhf_cli.store.layout import has_iterations
from rlhf_cli.store.manifest import read_manifest, utc_now

RECORD = "data.json"
RECORD_VERSION = 1
DIGEST_LENGTH = 32  # a PPO checkpoint holds the digest of its prompts, followed by that of its pretraining text

Role = Literal["data", "ptx"]


def load_on_all_ranks(run: Run, role: Role, data: Any, prepare: Prepare[PreparedT]) -> PreparedT:
    """Prepare a dataset on the first rank of each node, and open it on the others. Must be called on all ranks."""
    record = from_main(lambda: read_record(run.run_dir, role))
    with local_first(run.ranks):
        entry = original_entry(run.run_dir, record, data)
    # Nodes may have caches of their own, and all must train on the same tokens.
    if len(set(gather_objects(entry and entry.name))) > 1:
        entry = None
    with local_first(run.ranks):
        prepared = _load(run, role, data, prepare, record, entry)
    if len(set(gather_objects(tuple(source.get("images_digest") for source in prepared.info)))) > 1:
        raise DataError("data.path: the nodes have different images; give all of them the same files")
    return prepared


def load_on_main_rank(run: Run, role: Role, data: Any, prepare: Prepare[PreparedT]) -> PreparedT:
    """Prepare a dataset on rank 0 alone."""
    record = read_record(run.run_dir, role)
    return _load(run, role, data, prepare, record, original_entry(run.run_dir, record, data))


def _load(
    run: Run, role: Role, data: Any, prepare: Prepare[PreparedT], record: Record | None, entry: Path | None
) -> PreparedT:
    """The data, with the digest that the run's checkpoints know it by."""
    if record is None:
        prepared = prepare(data, None)
        record = _record_of(prepared, prepared.digest, {})
    elif record.has_current_parser:
        prepared, record = _load_unchanged(run, data, prepare, record, entry)
    elif record.has_comparable_digest:
        if isinstance(run.config, RlConfig):
            report_changed_cells(run.config, record)
        prepared, record = _load_comparable(run, data, prepare, record, entry)
    else:
        prepared, record = _migrate(run, data, prepare, record, entry)
    if run.ranks.is_main:
        _write_record(run.run_dir, role, record)
    return prepared._replace(digest=record.run_digest)


def _load_unchanged(
    run: Run, data: Any, prepare: Prepare[PreparedT], old: Record, entry: Path | None
) -> tuple[PreparedT, Record]:
    """Prepare the data with the parser that started the run. Raises CheckpointError when its inputs have changed."""
    prepared = prepare(replace(data, **old.options), None)
    new = _record_of(prepared, old.run_digest, old.options)
    if old.differs_only_in_date(new):
        if not started_before(run.run_dir, "0.4.0"):
            raise _data_changed(run, ["the date in its chat template, which is template_time in its manifest"])
        # Release 0.3.0 took its tokens from the cache whichever date they held, and did not record that date.
        return _migrate(run, data, prepare, old, entry)
    if new.digest != old.digest:
        raise _data_changed(run, _edited_files(old, new))
    return prepared, new


def _load_comparable(
    run: Run, data: Any, prepare: Prepare[PreparedT], old: Record, entry: Path | None
) -> tuple[PreparedT, Record]:
    """Check the run's inputs, then prefer its original tokens. Raises CheckpointError when the inputs have changed."""
    try:
        prepared = prepare(replace(data, **old.options), None)
    except DataError:  # a new run would reject these files
        return _migrate(run, data, prepare, old, entry)
    new = _record_of(prepared, old.run_digest, old.options)
    if _has_other_inputs(old, new, isinstance(prepared, PreparedPrompts), data):
        raise _data_changed(run, _edited_files(old, new))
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
    run: Run, data: Any, prepare: Prepare[PreparedT], old: Record, entry: Path | None
) -> tuple[PreparedT, Record]:
    """Open the tokens of an earlier release, or else parse again. Raises CheckpointError when a file was edited."""
    if entry is not None and (original := open_original(data, prepare, old, entry)) is not None:
        run.say("data: another release started this run, so it continues on its original tokens from the cache")
        return original, old._replace(entry=entry.name, sources=original.info)
    prepared, options = parse_leniently(data, prepare, old)
    new = _record_of(prepared, old.run_digest, options)
    if edited := _edited_files(old, new):
        raise _data_changed(run, edited)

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


def _data_changed(run: Run, changed: list[str]) -> CheckpointError:
    what = ", ".join(changed) or "its files, its tokenizer or its chat template"
    problem = f"the data has changed since {run.run_dir} was started ({what})"
    return CheckpointError(f"{problem}; restore it, or use another run_dir")


def _edited_files(old: Record, new: Record) -> list[str]:
    """Single files only: releases differ in which files of a directory they read."""
    edited = []
    for then, now in zip(old.sources, new.sources, strict=False):
        is_same = then.get("digest") == now["digest"]
        if not is_same and Path(now["path"]).expanduser().is_file():
            edited.append(now["path"])
        elif is_same and then.get("images_digest") != now.get("images_digest"):
            edited.append(f"the images of {now['path']}")
    return edited


def _report_change(run: Run, changes: list[str]) -> None:
    notify(
        "data_changed",
        "the tokens that this run started with are not cached, and the data is now parsed differently"
        f" ({'; '.join(changes)}). The run continues on the corrected data; the order of rows and the length of an"
        " epoch may change.",
    )
    if run.ranks.is_main:
        earlier = read_manifest(run.run_dir).get("data_changes") or []
        run.update_manifest(data_changes=[*earlier, {"time": utc_now(), "changes": changes}])
        # The responses of an unfinished RAFT iteration belong to the old prompts.
        for folder in run.run_dir.glob("samples/.iteration_*"):
            shutil.rmtree(folder)


# --- the file


def _record_of(prepared: PreparedT, run_digest: str, options: dict[str, Any]) -> Record:
    entry = prepared.entry.name if prepared.entry else None
    return Record(run_digest, parser_version(), prepared.digest, entry, prepared.info, options)


def _read_all(run_dir: Path) -> dict[str, Record]:
    """The records by role; {} without the file. Raises CheckpointError if it is corrupt or of a newer release."""
    path = run_dir / RECORD
    if not path.exists():
        return {}
    try:
        stored = json.loads(path.read_text(encoding="utf-8"))
        if (version := stored["version"]) > RECORD_VERSION:
            problem = f"{path} has format version {version}, but this release reads up to {RECORD_VERSION}"
            raise CheckpointError(f"{problem}; upgrade rlhf, or use another run_dir")
        records = {role: Record(**fields) for role, fields in stored["datasets"].items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise _unusable(run_dir, f"is corrupt ({type(error).__name__}: {error})") from error
    for role, record in records.items():
        if not _is_well_formed(record):
            raise _unusable(run_dir, f"is corrupt (a value of {role!r} has the wrong type)")
    return records


def _is_well_formed(record: Record) -> bool:
    return (
        all(isinstance(digest, str) for digest in (record.run_digest, record.digest))
        and all(isinstance(name, str | None) for name in (record.parser, record.entry))
        and isinstance(record.options, dict)
        and isinstance(record.sources, list)
        and all(isinstance(source, dict) for source in record.sources)
    )


def _unusable(run_dir: Path, problem: str) -> CheckpointError:
    consequence = "so the run cannot check that it resumes on the same data"
    return CheckpointError(f"{run_dir / RECORD} {problem}, {consequence}; restore the file, or use another run_dir")


def _write_record(run_dir: Path, role: Role, record: Record) -> None:
    records: dict[str, Record] = {}
    with suppress(CheckpointError):  # a run that starts over replaces the file; any other has read it by now
        records = _read_all(run_dir)
    datasets = {name: entry._asdict() for name, entry in (records | {role: record}).items()}
    write_json(run_dir / RECORD, {"version": RECORD_VERSION, "datasets": datasets})


def read_record(run_dir: Path, role: Role) -> Record | None:
    """The record of a dataset, or None if the run has nothing to resume from.

    Raises:
        CheckpointError: data.json is corrupt, or lacks a record that the run's release wrote.
    """
    part = slice(DIGEST_LENGTH) if role == "data" else slice(DIGEST_LENGTH, None)
    digests = [stored[part] for stored in _stored_digests(run_dir) if stored[part]]
    if not digests:
        return None
    record = _read_all(run_dir).get(role)
    if record is not None and record.run_digest in digests:
        if record.has_current_parser or started_before(run_dir):
            return record
        raise _unusable(run_dir, f"names the parser {record.parser}, which did not start this run")
    if not started_before(run_dir, "0.3.0"):
        exists = (run_dir / RECORD).exists()
        raise _unusable(run_dir, f"lacks this run's record of {role!r}" if exists else "is missing")
    sources = read_manifest(run_dir).get("data") or [] if role == "data" else []
    return Record(digests[0], None, digests[0], None, sources, {})


def _stored_digests(run_dir: Path) -> Iterator[str]:
    """The data digests in the checkpoints, newest first, and in the stored responses of RAFT. Any may be corrupt."""
    for checkpoint in sorted(run_dir.glob("checkpoints/step_*"), reverse=True):
        with suppress(OSError, ValueError, KeyError, TypeError):
            yield saved_state(checkpoint)["data_digest"] or ""
    for request in run_dir.glob("samples/*iteration_*/request.json") if has_iterations(run_dir) else ():
        with suppress(OSError, ValueError, KeyError, TypeError):
            yield json.loads(request.read_text(encoding="utf-8"))["data"]

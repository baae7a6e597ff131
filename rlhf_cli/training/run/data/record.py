"""data.json: the tokens that a run trains on, so that a resumed run never changes its data without saying so.

With the parser version that started a run, the same files give the same tokens, and anything else is an error. For
another parser, see `reparse.py`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, cast

from rlhf_cli.common import presence
from rlhf_cli.common.files import write_json
from rlhf_cli.data.prepare.record import Prepare, Prepared, Record, data_changed, parser_version, record_of
from rlhf_cli.distributed.checkpoint import saved_state
from rlhf_cli.distributed.ranks import from_main, gather_objects, local_first
from rlhf_cli.errors import CheckpointError, DataError
from rlhf_cli.store.layout import DATA_RECORD, has_iterations
from rlhf_cli.training.run.data.reparse import edited_inputs, parse_again
from rlhf_cli.training.run.session import Run

RECORD_VERSION = 1
DIGEST_LENGTH = 32  # a PPO checkpoint holds the digest of its prompts, followed by that of its pretraining text

Role = Literal["data", "ptx"]


def load_on_all_ranks[PreparedT: Prepared](run: Run, role: Role, data: Any, prepare: Prepare[PreparedT]) -> PreparedT:
    """Prepare a dataset on the first rank of each node, and open it on the others. Must be called on all ranks."""
    record = from_main(lambda: read_record(run.run_dir, role))
    with local_first(run.ranks):
        prepared = _load(run, role, data, prepare, record)
    if len(set(gather_objects(tuple(source.get("images_digest") for source in prepared.info)))) > 1:
        raise DataError("data.path: the nodes have different images; give all of them the same files")
    return prepared


def load_on_main_rank[PreparedT: Prepared](run: Run, role: Role, data: Any, prepare: Prepare[PreparedT]) -> PreparedT:
    """Prepare a dataset on rank 0 alone."""
    return _load(run, role, data, prepare, read_record(run.run_dir, role))


def _load[PreparedT: Prepared](
    run: Run, role: Role, data: Any, prepare: Prepare[PreparedT], record: Record | None
) -> PreparedT:
    """The data, with the digest that the run's checkpoints know it by."""
    if record is None:
        prepared = prepare(data)
        record = record_of(prepared, prepared.digest, {})
    elif record.parser == parser_version():
        prepared, record = _load_unchanged(run, data, prepare, record)
    else:
        prepared, record = parse_again(run, data, prepare, record, has_sides=role == "data")
    if run.ranks.is_main:
        _write_record(run.run_dir, role, record)
    return cast(PreparedT, prepared._replace(digest=record.run_digest))


def _load_unchanged[PreparedT: Prepared](
    run: Run, data: Any, prepare: Prepare[PreparedT], old: Record
) -> tuple[PreparedT, Record]:
    """Prepare the data with the parser that started the run. Raises CheckpointError when its inputs have changed."""
    prepared = prepare(replace(data, **old.options))
    new = record_of(prepared, old.run_digest, old.options)
    if old.differs_only_in_date(new):
        raise data_changed(run.run_dir, ["the date in its chat template, which is template_time in its manifest"])
    if new.digest != old.digest:
        raise data_changed(run.run_dir, edited_inputs(run, old, new))
    return prepared, new


# --- the file


def _read_all(run_dir: Path) -> dict[str, Record]:
    """The records by role; {} without the file. Raises CheckpointError if it is corrupt or of a newer release."""
    path = run_dir / DATA_RECORD
    if not presence.exists(path):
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
    advice = "restore the file, or use another run_dir"
    return CheckpointError(f"{run_dir / DATA_RECORD} {problem}, {consequence}; {advice}")


def _write_record(run_dir: Path, role: Role, record: Record) -> None:
    records: dict[str, Record] = {}
    with suppress(CheckpointError):  # a run that starts over replaces the file; any other has read it by now
        records = _read_all(run_dir)
    datasets = {name: entry._asdict() for name, entry in (records | {role: record}).items()}
    write_json(run_dir / DATA_RECORD, {"version": RECORD_VERSION, "datasets": datasets})


def read_record(run_dir: Path, role: Role) -> Record | None:
    """The record of a dataset, or None if the run has nothing to resume from.

    Raises:
        CheckpointError: data.json is corrupt, or lacks a record that the run has written.
    """
    part = slice(DIGEST_LENGTH) if role == "data" else slice(DIGEST_LENGTH, None)
    digests = [stored[part] for stored in _stored_digests(run_dir) if stored[part]]
    if not digests:
        return None
    record = _read_all(run_dir).get(role)
    if record is not None and record.run_digest in digests:
        return record
    exists = presence.exists(run_dir / DATA_RECORD)
    raise _unusable(run_dir, f"lacks this run's record of {role!r}" if exists else "is missing")


def _stored_digests(run_dir: Path) -> Iterator[str]:
    """The data digests in the checkpoints, newest first, and in the stored responses of RAFT. Any may be corrupt."""
    for checkpoint in sorted(presence.entries(run_dir, "checkpoints/step_*"), reverse=True):
        with suppress(OSError, ValueError, KeyError, TypeError):
            yield saved_state(checkpoint)["data_digest"] or ""
    for request in presence.entries(run_dir, "samples/*iteration_*/request.json") if has_iterations(run_dir) else ():
        with suppress(OSError, ValueError, KeyError, TypeError):
            yield json.loads(request.read_text(encoding="utf-8"))["data"]

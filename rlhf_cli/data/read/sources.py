"""Resolve an entry of `data.path` to files or a dataset, and read its raw rows. Every error names file and line."""

from __future__ import annotations

import logging
import re
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from hashlib import blake2b, file_digest
from itertools import chain, islice
from pathlib import Path
from typing import Any

from rlhf_cli.common.bundled import or_bundled
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import exists, is_dir, is_file
from rlhf_cli.data.images import Images
from rlhf_cli.data.parse.fields import ALIASES
from rlhf_cli.data.read import folders, hub
from rlhf_cli.data.read.annotations import annotation_notes, imitates, only_rewrites, with_rewrites
from rlhf_cli.data.read.json_files import JsonLine, LazyRow, read_json
from rlhf_cli.data.read.mapping import folded, mapped_rows, spelling, with_inner_fields
from rlhf_cli.data.read.padding import TOOL_NAMES, padding_remover
from rlhf_cli.data.read.scored_runs import rows_to_imitate
from rlhf_cli.data.read.streams import MEGABYTE, ReadOptions, Rows, count_lines, file_type, read_document
from rlhf_cli.data.read.tables import ARROW_BATCH_ROWS, count_parquet_rows, read_delimited, read_parquet, rows_that_fit
from rlhf_cli.data.read.workbooks import read_workbook
from rlhf_cli.data.rows import MAX_NESTING, TOOLS, Row, RowError, is_too_deep
from rlhf_cli.errors import DataError, Problem
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.options.schema.data import LearningSourceConfig, TokenSourceConfig
from rlhf_cli.store.artifacts import near
from rlhf_cli.store.judgements import has_judgements
from rlhf_cli.store.layout import is_run
from rlhf_cli.store.manifest import read_manifest

READERS: dict[str, Callable[[Path, ReadOptions], Iterator[LazyRow]]] = {
    ".json": read_json,
    ".jsonl": read_json,
    ".ndjson": read_json,
    ".csv": read_delimited,
    ".tsv": read_delimited,
    ".xlsx": read_workbook,
    ".parquet": read_parquet,
    ".txt": read_document,
}
ROW_COUNTERS = {".jsonl": count_lines, ".ndjson": count_lines, ".parquet": count_parquet_rows}
MAX_WARNINGS = 10  # about the content of one source
LFS_POINTER = b"version https://git-lfs"

Position = tuple[int, int]  # the number of a source, and of a row in it

log = logging.getLogger(__name__)


class SourceError(DataError):
    """A path that cannot be used. `problem` holds the option that names it and the reason.

    `remedy` has the options with which the path is read whole, if there are any.
    """

    def __init__(self, key: str, reason: str, remedy: Mapping[str, Any] | None = None):
        self.problem = Problem(key, reason)
        self.remedy = dict(remedy or {})
        super().__init__(str(self.problem))


@dataclass
class SourceStats:
    """What became of the rows of a source.

    Attributes:
        formats: The formats in which the rows were read.
        other_columns: Columns that no format uses.
        listed_columns: All that `other_columns` has ever had, since a stage removes those that it reads itself.
        rows: Rows read.
        kept: Rows left after all filters, which have `sequences`, `tokens` and `trained_tokens` (those with a loss).
        images: Of these rows. `image_tokens` of the `tokens` hold their features.
        images_digest: Of the images of all rows that were read.
        unread_image: The place and the column of the first image that a row without images leaves unread.
        dropped: Number of rows for each reason.
        skipped: The part of `dropped` that `data.on_bad_row` has skipped.
        overlong: Number of rows that were kept with "truncate" or "split".
        longest: Tokens of the longest row, if it exceeds the length limit.
        cell_types: How the extra columns of tables are passed on; see parse/cells.py.
        warnings: Remarks of the reader, such as a repeated header, by subject.
        template_notes: Number of rows for each remark about the chat template.
        conversations: The kinds of conversations among the kept rows; see `conversation_kind`.
        shared_system: The system message that all of them have, or "".
    """

    formats: list[str] = field(default_factory=list)
    other_columns: list[str] = field(default_factory=list)
    listed_columns: set[str] = field(default_factory=set)
    rows: int = 0
    kept: int = 0
    dropped: Counter[str] = field(default_factory=Counter)
    skipped: Counter[str] = field(default_factory=Counter)
    overlong: Counter[str] = field(default_factory=Counter)
    sequences: int = 0
    tokens: int = 0
    trained_tokens: int = 0
    images: int = 0
    image_tokens: int = 0
    images_digest: str = ""
    unread_image: str = ""
    longest: int = 0
    cell_types: dict[str, str] = field(default_factory=dict)
    warnings: dict[str, str] = field(default_factory=dict)
    template_notes: Counter[str] = field(default_factory=Counter)
    conversations: list[str] = field(default_factory=list)
    shared_system: str = ""

    def add_conversation(self, kind: str, system: str) -> None:
        self.shared_system = system if not self.conversations or system == self.shared_system else ""
        if kind not in self.conversations:
            self.conversations.append(kind)


@dataclass
class Source:
    """One entry of `data.path` or `data.eval_path`.

    Attributes:
        key: The option that holds the entry.
        number: Its index in that option.
        files: Local files. Empty for a dataset on the Hub or one that `save_to_disk` wrote.
        sheet: The sheet of a workbook, if the entry names one.
        splits: The files of each split of a folder, if `split` is an expression such as "train[:100]".
        notes: Remarks on which files were chosen, and on how complete they are.
        entries_with: For a mapped column that one of its files lacks, an entry that has it, with all its columns.
        column_types: The result of `cells.column_types` for each table that was read, by the number of its file.
        stats: Statistics of the last pass over the rows.
        skipped: The rows that any pass has skipped.
        on_media: Is called for each row that refers to an image, a video or audio, with its images or its fault.
        on_warning: Receives the text and the subject of each new warning, instead of the user.
    """

    data: SourceConfig
    path: str
    key: str
    number: int
    split: str
    files: tuple[Path, ...] = ()
    sheet: str | None = None
    has_splits: bool = False
    splits: folders.Splits = field(default_factory=dict)
    hub_id: hub.HubDataset | None = None
    notes: list[str] = field(default_factory=list)
    entries_with: dict[str, tuple[str, set[str]]] = field(default_factory=dict)
    column_types: dict[int, dict[str, str]] = field(default_factory=dict)
    stats: SourceStats = field(default_factory=SourceStats)
    skipped: set[Position] = field(default_factory=set)
    on_media: Callable[[Source, Images, str], None] | None = None
    on_warning: Callable[[str, str], None] | None = None

    @property
    def position(self) -> Position:
        """That of the row which was read last."""
        return self.number, self.stats.rows

    @property
    def is_trained_on(self) -> bool:
        is_tax_text = getattr(self.data, "LENGTH_KEY", None) == ""
        return self.key == "data.path" and isinstance(self.data, LearningSourceConfig) and not is_tax_text

    @cached_property
    def hub(self) -> Any:
        """The `datasets.Dataset`, downloaded if necessary. None for local files."""
        if self.files:
            return None
        with _blaming(self.key):
            if self.hub_id is not None:
                from rlhf_cli.data.prepare.cache import cache_root  # imports numpy, which the CLI process avoids

                # A benchmark has only a test split. It may be scored by default, but not trained on.
                only_scores = type(self.data) is SourceConfig
                own_cache = cache_root(getattr(self.data, "cache_dir", None)) / "datasets"
                return hub.load_from_hub(self.hub_id, self.split, own_cache, only_scores and self.split == "train")
            return hub.load_saved(Path(self.path).expanduser(), self.split)

    @cached_property
    def digest(self) -> str:
        """Digest of the contents of all files in order. Their names and times do not matter."""
        if self.hub is None:
            return _digest(self.files, (self.sheet or "") + (self.split if self.splits else ""))
        name = self.hub_id._replace(revision=None) if self.hub_id else self.path
        is_sliced = self.hub_id is None and hub.split_names(self.split) != [self.split]
        split = self.split if is_sliced else self.hub.split
        return _digest((Path(file["filename"]) for file in self.hub.cache_files), f"{name}:{split}:{self.hub.num_rows}")

    def warn(self, text: str, subject: str = "") -> None:
        """Report a remark on the content, once per subject, and record it for runs that read the cache instead."""
        if (key := subject or text) not in self.stats.warnings and len(self.stats.warnings) < MAX_WARNINGS:
            self.stats.warnings[key] = text
            if self.on_warning is None:
                notify("suspect_data", text)
            else:
                self.on_warning(text, subject)

    def detached(self, on_warning: Callable[[str, str], None]) -> Source:
        """Return a copy with new statistics, which reports nothing to the user."""
        source = copy(self)
        source.stats = SourceStats()
        source.on_warning = on_warning
        return source

    def bad_row(self, error: RowError, on_bad_row: str) -> None:
        """Count a row that cannot be used, or raise DataError, depending on `data.on_bad_row`."""
        raise_unless_skipped(error, on_bad_row)
        self.stats.dropped[error.reason] += 1
        self.stats.skipped[error.reason] += 1
        self.skipped.add(self.position)

    def as_info(self, trained: bool = False) -> dict[str, Any]:
        """Return the source's entry in the manifest. `trained` adds the number of trained tokens."""
        info = {"path": self.path, "digest": self.digest, **vars(self.stats)}
        info["warnings"] = list(self.stats.warnings.values())
        del info["listed_columns"]
        if not trained:
            del info["trained_tokens"]
        of_images = ("images", "image_tokens", "images_digest", "unread_image")
        for name in (*of_images, "skipped", "longest", "cell_types", "warnings", "template_notes", "shared_system"):
            if not info[name]:
                del info[name]
        if self.hub_id is not None and (commit := hub.commit_of(self.hub)):
            info["commit"] = commit
        return info


def raise_unless_skipped(error: RowError, on_bad_row: str) -> None:
    if on_bad_row == "error":
        raise DataError(f"{error}; correct the row, or skip such rows with data.on_bad_row=skip") from error


def reject_unless_skipped(problem: str, data: SourceConfig) -> None:
    """Raise DataError for a part of the data that gives no row, or warn of it if bad rows are skipped."""
    if data.on_bad_row == "error":
        raise DataError(f"{problem}; correct that, or continue without it with data.on_bad_row=skip")
    notify("unused_path", problem)


def _digest(files: Iterable[Path], selection: str) -> str:
    digest = blake2b(digest_size=16)
    for file in files:
        extension = file_type(file) if folders.is_data_file(file) else ""
        try:
            with file.open("rb") as handle:
                digest.update(f"{extension}:{file.stat().st_size}:".encode())
                file_digest(handle, lambda: digest)
        except OSError as error:
            raise DataError(f"{file}: cannot be read: {error}") from error
    digest.update(selection.encode())
    return digest.hexdigest()


@contextmanager
def _blaming(key: str) -> Iterator[None]:
    try:
        yield
    except SourceError:
        raise
    except (DataError, OSError) as error:
        raise SourceError(key, str(error)) from error


# --- opening


def paths_of(given: str | list[str] | None) -> list[str]:
    """Return the entries of `data.path` or `data.eval_path`."""
    return [given] if isinstance(given, str) else given or []


def eval_paths(data: LearningSourceConfig) -> list[str]:
    """Return the entries to evaluate on: `data.eval_path`, or `data.path` if only `data.eval_split` is set."""
    return paths_of(data.eval_path or (data.path if data.eval_split else None))


def open_sources(data: SourceConfig, path: str | list[str] | None) -> list[Source]:
    """Open every entry of `path`, at `data.split`. Raises SourceError."""
    sources = [open_source(data, entry, number) for number, entry in enumerate(paths_of(path))]
    if data.revision and sources and not any(source.hub_id for source in sources) and path == data.path:
        raise SourceError("data.revision", "applies to datasets on the Hub, but data.path names none")
    if data.split != "train":
        _require_split(sources, "split", "train")
    return _as_one_dataset(sources)


def open_eval_sources(data: LearningSourceConfig) -> list[Source]:
    """Open the entries to evaluate on, at `data.eval_split`. Raises SourceError."""
    key = "data.eval_path" if data.eval_path else "data.eval_split"
    sources = [open_source(data, path, number, key, data.eval_split) for number, path in enumerate(eval_paths(data))]
    for source in () if data.eval_path else sources:
        if not source.has_splits:
            raise SourceError(key, f"{source.path} has no splits; name the evaluation data with data.eval_path")
    if data.eval_split not in (None, "train"):
        _require_split(sources, "eval_split", None)
    return _as_one_dataset(sources)


def open_all_sources(data: SourceConfig) -> list[Source]:
    return open_sources(data, data.path) + (open_eval_sources(data) if isinstance(data, LearningSourceConfig) else [])


def _require_split(sources: Sequence[Source], option: str, default: str | None) -> None:
    """Raise SourceError unless the split that `option` names selects something. Files beside a dataset are whole."""
    plain = [source for source in sources if not source.has_splits]
    if plain and len(plain) == len(sources):
        problem = f"{plain[0].path} has no split {plain[0].split!r}, since it has no splits"
        advice = "Remove this option to read all of it, or select rows with a slice such as [:100]"
        raise SourceError(f"data.{option}", f"{problem}. {advice}", {option: default})
    for source in plain:
        source.notes.append(f"{source.path} has no splits, so all of it is read, not only {source.split!r}")


def _as_one_dataset(sources: list[Source]) -> list[Source]:
    """Report which files were chosen, and share the search for a mapped column, which opens all entries."""
    for source in sources:
        source.entries_with = sources[0].entries_with
        for text in source.notes:
            notify("unused_path", text)
    return sources


def with_recorded_commits(data: SourceConfig, infos: Sequence[Mapping[str, Any]]) -> SourceConfig:
    """Pin the Hub datasets of a resumed run to the commits in `infos`, the `data` list of its manifest."""
    commits = (info.get("commit") for info in infos)
    for option in ("path", "eval_path"):
        paths = paths_of(getattr(data, option, None))
        pinned = [hub.at_commit(path, next(commits, None)) for path in paths]
        if pinned != paths:
            data = replace(data, **{option: pinned})  # type: ignore[arg-type]
    return data


def open_source(
    data: SourceConfig, path: str, number: int = 0, key: str = "data.path", split: str | None = None
) -> Source:
    """Find what `path` refers to. Nothing is read or downloaded yet. Raises SourceError.

    Args:
        split: Replaces `data.split`. The empty string stands for all splits of a folder.
    """
    source = Source(data, path, key, number, data.split if split is None else split)
    with _blaming(key):
        _locate(source)
        for file in source.files:
            source.notes += annotation_notes(file)
            _check_file(file)
    return source


def local_files(path: str, split: str) -> tuple[Path, ...]:
    """The files that `path` refers to, whether they can be read or not. Raises DataError."""
    source = Source(SourceConfig(strict=False), path, "data.path", 0, split)
    _locate(source)
    return source.files


def _locate(source: Source) -> None:
    """Find the files or the dataset. A slice without a name is one of the split "train", or else of all files."""
    is_bare_slice = source.split.startswith("[")
    if is_bare_slice:
        source.split = f"train{source.split}"
    _locate_path(source)
    if is_bare_slice and not source.has_splits:
        source.splits = {"train": list(source.files)}
        source.has_splits = True


def _locate_path(source: Source) -> None:
    path = source.path
    local = or_bundled(Path(path).expanduser())
    base, colon, part = path.rpartition(":")
    container = Path(base).expanduser() if colon and base and not exists(local) else None
    if is_file(local):
        source.files = (local,)
    elif is_run(local):
        source.files = (_file_of_run(source, local),)
    elif hub.is_saved_dataset(local):
        source.has_splits = is_file(local / hub.SAVED_SPLITS) or "[" in source.split
    elif is_dir(local):
        _locate_in_folder(source, local, None)
    elif container is not None and is_file(container) and file_type(container) == ".xlsx":
        source.files = (container,)
        source.sheet = part
    elif container is not None and is_dir(container):
        _locate_in_folder(source, container, part)
    elif any(mark in path for mark in "*?["):
        source.files = tuple(folders.matching_files(str(local)))
        if not source.files:
            raise DataError(f"there is no data file at {path}; {folders.READABLE}")
    elif exists(local):
        raise DataError(f"{path} is not a regular file; the data is read more than once, so it cannot be a pipe")
    else:
        source.hub_id = _hub_id(source, local)
        source.has_splits = True


def _hub_id(source: Source, local: Path) -> hub.HubDataset:
    path = source.path
    found = hub.parse_hub_id(path)
    meant_local = "/" in path and is_dir(Path(path.split("/")[0]).expanduser())  # spares the Hub's retries
    if found is None or meant_local or folders.is_data_file(Path(found.name)):
        raise DataError(f"{path} does not exist{near(local)}")
    # A revision belongs to a repository, so data.revision does not apply to another one in data.eval_path.
    is_trained_on = any(re.split("[:@]", entry)[0] == found.name for entry in paths_of(source.data.path))
    if found.revision is None and (is_trained_on or source.key == "data.path"):
        return found._replace(revision=source.data.revision)
    return found


def _locate_in_folder(source: Source, folder: Path, config: str | None) -> None:
    doubts: list[str] = []
    splits = folders.folder_splits(folder, config, doubts.append)
    names = hub.split_names(source.split) if source.split else list(splits)
    source.files = tuple(file for name in names for file in folders.choose_split(splits, name, source.path))
    if names == ["train"] and source.is_trained_on and "train" not in splits:
        source.files = _without_held_out(source, splits)
    if not source.files:
        where = source.path if "" in splits else f"{source.path} for the split {source.split!r}"
        raise DataError("; ".join([f"there is no data file at {where}", folders.READABLE, *doubts]))
    omits_files = any(set(files).difference(source.files) for files in splits.values())
    if omits_files and all(map(folders.SPLIT_WORD.fullmatch, names)) and (unclear := folders.unclear_names(splits)):
        doubts.append(f"{source.path}: cannot tell whether these belong to a split: {folders.short_list(unclear)}")
    if doubts and source.data.strict:
        chosen = folders.short_list(file.name for file in source.files)
        advice = f"List the files to read, or a glob, or set data.strict=false to read only {chosen}"
        raise DataError(f"{'; '.join(doubts)}. {advice}")
    source.notes += doubts
    source.has_splits = "" not in splits or all(name in splits for name in names)
    if unread := [other for other in splits if names == ["train"] and "train" in splits and other.startswith("train_")]:
        source.notes.append(f"{source.path}: only the split 'train' is read; data.split=train+{unread[0]} reads more")
    if source.has_splits and "[" in source.split:
        source.splits = {name: folders.choose_split(splits, name, source.path) for name in names}
    if "" not in splits and len(splits) > 1 and source.key == "data.eval_path" and source.split == source.data.split:
        source.notes.append(f"{source.path}: evaluating on the split {source.split!r}; data.eval_split selects another")


def _without_held_out(source: Source, splits: folders.Splits) -> tuple[Path, ...]:
    """Return the files to train on of a folder without a training split. Raises SourceError if there is none."""
    names = folders.held_out_splits(splits)
    held_out = [file for name in names for file in splits[name] if file in source.files]
    if not held_out:
        return source.files
    listed = folders.short_list(file.name for file in held_out)
    if len(held_out) == len(source.files):
        split = "+".join(names)
        problem = f"{source.path} has only held-out data ({listed}); to train on it, set data.split={split}"
        raise SourceError(source.key, problem, {"split": split})
    log.info("%s: held-out data is not trained on (%s)", source.path, listed)
    return tuple(file for file in source.files if file not in held_out)


def _check_file(file: Path) -> None:
    if not folders.is_data_file(file):
        advice = "save it as .xlsx or CSV; " if file_type(file) in (".xls", ".xlsm", ".ods", ".numbers") else ""
        raise DataError(f"{file}: unknown type of file; {advice}{folders.READABLE}")
    with file.open("rb") as handle:
        start = handle.read(len(LFS_POINTER))
    if not start:
        raise DataError(f"{file} is empty")
    if start == LFS_POINTER:
        raise DataError(f"{file} is a Git LFS pointer, not the data; fetch it with `git lfs pull`")


def _file_of_run(source: Source, run_dir: Path) -> Path:
    """Return the run's output, or the file that SFT reads in its place."""
    manifest = read_manifest(run_dir)
    file = run_dir / str((manifest.get("output") or {}).get("path", ""))
    if not (is_file(file) and folders.is_data_file(file)):
        if has_judgements(run_dir):
            advice = "run its `rlhf annotate` command until it ends, or stop that with Ctrl-C"
            raise DataError(f"{run_dir} is still collecting judgements, or has not written their results; {advice}")
        run = f"a run of `rlhf {manifest.get('stage')}` ({manifest.get('status')})" if manifest else "an unfinished run"
        stages = "`rlhf generate`, `evaluate`, `score` and `annotate`"
        raise DataError(f"{run_dir} is {run} and has no rows; only finished runs of {stages} do")
    return only_rewrites(file) or (with_rewrites(rows_to_imitate(file)) if imitates(source.data) else file)


# --- reading


def read_files(source: Source, columns: Mapping[str, str], start: int = 0) -> Iterator[Rows]:
    """Yield the rows of each file from the number `start` on, with a RowError in place of one that cannot be read.

    Args:
        columns: `data.columns`, which maps our column names to the file's.
    """
    options = _read_options(source, columns or source.data.columns)

    def mapped(rows: Iterator[LazyRow], name: str, folder: Path, file_name: str = "") -> Rows:
        checked = (_placed(row, folder, file_name) for row in _checked(rows, name))
        return (
            mapped_rows(checked, name, columns, source.data, source.warn, partial(_file_with, source))
            if columns
            else checked
        )

    def rows_of(file: Path) -> Rows:
        return mapped(READERS[file_type(file)](file, options), str(file), file.parent, file.name)

    if source.hub is not None:
        folder = Path() if source.hub_id else Path(source.path).expanduser()
        yield mapped(_dataset_rows(source, options), source.path, folder)
    elif source.splits:
        lengths = {name: sum(1 for file in files for _ in rows_of(file)) for name, files in source.splits.items()}
        for name, numbers in islice(hub.split_ranges(source.split, lengths), start, None):
            if not numbers:
                problem = f"{source.path} has {lengths[name]} rows, so the split {source.split!r} selects none"
                reject_unless_skipped(problem, source.data)
            yield islice(chain.from_iterable(map(rows_of, source.splits[name])), numbers.start, numbers.stop)
    else:
        for number in range(start, len(source.files)):
            yield rows_of(source.files[number])


def read_files_lazily(source: Source, columns: Mapping[str, str]) -> Iterator[Iterator[LazyRow]]:
    """Like `read_files`, but leave JSON lines to `decoded_row` where no column is mapped and no split is sliced."""
    if columns or source.splits or source.hub is not None:
        yield from read_files(source, columns)
        return
    options = _read_options(source, source.data.columns)

    def rows_of(file: Path) -> Iterator[LazyRow]:
        folder = file.parent
        for row in _checked(READERS[file_type(file)](file, options), str(file)):
            yield row if isinstance(row, JsonLine) else _placed(row, folder, file.name)

    yield from map(rows_of, source.files)


def decoded_row(source: Source, file_number: int, row: LazyRow) -> Row | RowError:
    if not isinstance(row, JsonLine):
        return row
    file = source.files[file_number]
    return _placed(row, file.parent, file.name)


def read_file(source: Source, file_number: int) -> Rows:
    """Read one file of a source, with `data.columns` applied."""
    return next(read_files(source, source.data.columns, file_number))


def estimated_rows(source: Source) -> int | None:
    """Return about how many rows a source has, or None if only parsing it would tell."""
    if source.hub is not None:
        return int(source.hub.num_rows)
    if source.splits or not all(file.suffix.lower() in ROW_COUNTERS for file in source.files):
        return None
    return sum(ROW_COUNTERS[file.suffix.lower()](file) for file in source.files)


def _dataset_rows(source: Source, options: ReadOptions) -> Rows:
    """Rows are decoded by the library, since a feature such as Json is not stored as it is read."""
    tables = source.hub.with_format("arrow").iter(ARROW_BATCH_ROWS)
    verdicts = (fits for table in tables for fits in rows_that_fit(table, options))
    unpadded = padding_remover(source.hub.data.schema, options.tool_names)
    for number, (values, fits) in enumerate(zip(hub.without_decoding(source.hub), verdicts, strict=True), start=1):
        where = f"{source.path} row {number}"
        yield Row(unpadded(values), where, line=number, storage="arrow") if fits else options.too_large(where)


def _read_options(source: Source, columns: Mapping[str, str]) -> ReadOptions:
    limit = source.data.max_row_mb
    in_row_format = re.findall(r"\{([^{}]+)\}", getattr(source.data, "row_format", None) or "")
    names = [*columns.values(), *in_row_format, *(alias for aliases in ALIASES.values() for alias in aliases)]
    return ReadOptions(
        max_row_size=sys.maxsize - 1 if limit is None else max(1, int(limit * MEGABYTE)),
        column_names=frozenset(name.strip().lower() for name in names),
        mapped_names=frozenset(name.strip().lower() for name in columns.values()),
        tool_names=TOOL_NAMES | {columns.get(TOOLS, TOOLS).rpartition(".")[2].strip().lower()},
        sheet=source.sheet,
        warn=source.warn,
        detects_format=source.data.format == "auto",
        uses_all_columns=not isinstance(source.data, TokenSourceConfig),
        strict=source.data.strict,
    )


def _placed(row: LazyRow, folder: Path, file_name: str) -> Row | RowError:
    """Decode a reader's row, check its depth, and give it its place."""
    if isinstance(row, JsonLine):
        row = row.decode()
    if isinstance(row, RowError):
        return row
    if is_too_deep(row.values):
        column = next(column for column, value in row.values.items() if is_too_deep([value]))
        return RowError(row.source, "nested too deeply", f"{column!r} has {MAX_NESTING} levels or more")
    return row._replace(folder=folder, file_name=file_name)


def _checked(rows: Iterator[LazyRow], name: str) -> Iterator[LazyRow]:
    """Yield one file's rows. Raises DataError if the file is corrupt or has no rows."""
    last = ""
    try:
        for row in rows:
            yield row
            last = row.source
    except UnicodeDecodeError as error:
        found = error.object[max(0, error.start - 20) : error.end + 20]
        advice = "save it as UTF-8 text (Excel: CSV UTF-8), or convert it: iconv -f ITS_ENCODING -t UTF-8"
        raise DataError(f"{name}: not {error.encoding.upper()} at {found!r}; {advice}") from error
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"{name}: cannot be read{last and f' after {last}'}: {error}") from error
    if not last:
        raise DataError(f"{name}: has no rows")


def _file_with(source: Source, column: str) -> tuple[str, set[str]] | None:
    """Return an entry of the data in which some file's first row has the column, and the columns of that row."""
    if column not in source.entries_with:
        for other in open_all_sources(source.data):
            firsts = (next((row.values for row in rows if isinstance(row, Row)), {}) for rows in read_files(other, {}))
            all_values = (with_inner_fields(values, source.data.columns) for values in firsts)
            if first := next((values for values in all_values if spelling(column, values) in values), None):
                source.entries_with[column] = other.path, folded(first)
                break
    return source.entries_with.get(column)

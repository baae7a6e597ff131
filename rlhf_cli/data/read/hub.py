"""Open datasets through the `datasets` library: those on the Hub, and those that `save_to_disk` wrote."""

from __future__ import annotations

import errno
import re
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.presence import entries, exists, is_file
from rlhf_cli.errors import DataError
from rlhf_cli.store.artifacts import is_hub_id, missing_folder

SAVED_SPLITS = "dataset_dict.json"
SAVED_BY_DATASETS = ("state.json", SAVED_SPLITS)
REFERENCE = re.compile(r"(?P<name>[^:@]+)(?::(?P<config>[^:@]+))?(?:@(?P<revision>[^:@]+))?(?::(?P<late>[^:@]+))?")
READ_ONLY = (errno.EACCES, errno.EPERM, errno.EROFS)
COMMIT = re.compile(r"[0-9a-f]{7,40}")


class HubDataset(NamedTuple):
    """A dataset on the Hub, written OWNER/NAME[:CONFIG][@REVISION]."""

    name: str
    config: str | None
    revision: str | None

    def __str__(self) -> str:
        return self.name + (f":{self.config}" if self.config else "") + (f"@{self.revision}" if self.revision else "")


def parse_hub_id(path: str) -> HubDataset | None:
    found = REFERENCE.fullmatch(path)
    if found is None or not is_hub_id(found["name"]):
        return None
    return HubDataset(found["name"], found["config"] or found["late"], found["revision"])


def at_commit(path: str, commit: str | None) -> str:
    dataset = parse_hub_id(path)
    return str(dataset._replace(revision=commit)) if dataset and commit else path


def is_saved_dataset(folder: Path) -> bool:
    return any(is_file(folder / name) for name in SAVED_BY_DATASETS)


def load_from_hub(dataset: HubDataset, split: str, own_cache: Path, or_only_split: bool = False) -> Any:
    """With `or_only_split`, a dataset with a single split gives that one, whatever its name.

    The library writes lock files even to read its cache. If it may not, it works in `own_cache` instead.
    """
    import datasets  # takes seconds, and local files do not need it

    def load(**options: str) -> Any:
        options |= {"revision": dataset.revision} if dataset.revision else {}
        try:
            return datasets.load_dataset(dataset.name, dataset.config, split=split, **options)
        except ValueError:
            splits = datasets.load_dataset(dataset.name, dataset.config, split=None, **options) if or_only_split else {}
            if len(splits) != 1:
                raise
            return next(iter(splits.values()))

    try:
        try:
            loaded = load()
        except OSError as error:
            if error.errno not in READ_ONLY:
                raise
            _link_cached_copies(dataset, Path(datasets.config.HF_DATASETS_CACHE).expanduser(), own_cache)
            loaded = load(cache_dir=str(own_cache))
    except (OSError, ValueError, RuntimeError, datasets.exceptions.DatasetsError) as error:
        if isinstance(error, OSError) and error.errno in READ_ONLY:
            advice = "set HF_DATASETS_CACHE, and for a download also HF_HOME, to a writable directory"
            raise DataError(f"{dataset} cannot be loaded: {error}; {advice}") from error
        if "Config name is missing" in str(error):
            choices = re.findall(r"'([^']+)'", str(error).partition("Example")[0]) or ["CONFIG"]
            example = dataset._replace(config=choices[0])
            raise DataError(
                f"{dataset} has several configurations; name one of {', '.join(choices)}, as in {example}"
            ) from error
        raise DataError(
            f"{missing_folder(str(dataset))}. If it is a Hub name, loading its split {split} failed: {error};"
            " check the name, the split and the network"
        ) from error
    # Without a connection the library falls back to the newest cached copy, whichever revision was requested.
    commit = commit_of(loaded)
    if commit and COMMIT.fullmatch(dataset.revision or "") and not commit.startswith(str(dataset.revision)):
        raise DataError(f"{dataset}: the Hub cannot be reached, and the cached copy is of another revision, {commit}")
    return loaded


def _link_cached_copies(dataset: HubDataset, shared: Path, own: Path) -> None:
    """Link each OWNER___NAME/CONFIG/VERSION/COMMIT of a cache into another one. Locks are made beside these folders."""
    from datasets.naming import camelcase_to_snakecase

    *owner, name = dataset.name.split("/")
    folder = "___".join([*owner, camelcase_to_snakecase(name)])
    for link in entries(own, f"{folder}/*/*/*"):
        if link.is_symlink() and not exists(link):
            link.unlink(missing_ok=True)
    for info in entries(shared, f"{folder}/*/*/*/dataset_info.json"):
        link = own / info.parent.relative_to(shared)
        link.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            link.symlink_to(info.parent.absolute())


def commit_of(loaded: Any) -> str | None:
    """Return the commit of a dataset from the Hub, after which the library names its cache folder."""
    folder = Path(loaded.cache_files[0]["filename"]).parent.name if loaded.cache_files else ""
    return folder if len(folder) == 40 and COMMIT.fullmatch(folder) else None


def load_saved(folder: Path, split: str) -> Any:
    import datasets

    try:
        saved = datasets.load_from_disk(str(folder))
    except (OSError, ValueError, KeyError, RuntimeError) as error:
        raise DataError(f"{folder} cannot be read as the output of save_to_disk: {error}") from error
    names = split_names(split)
    splits = saved if isinstance(saved, datasets.DatasetDict) else dict.fromkeys(names, saved)
    if missing := [name for name in names if name not in splits]:
        raise DataError(f"{folder} has no split {missing[0]!r}; its splits are {', '.join(splits)}")
    if names == [split]:
        return splits[split]
    ranges = split_ranges(split, {name: len(splits[name]) for name in names})
    return datasets.concatenate_datasets([splits[name].select(rows) for name, rows in ranges])


def without_decoding(dataset: Any) -> Any:
    """Return a copy of a dataset whose images, videos and audio are read as `{"bytes", "path"}`."""
    import datasets

    copy = deepcopy(dataset)  # its memory-mapped table is shared
    pending = [copy.info.features]
    while pending:
        feature = pending.pop()
        if isinstance(feature, datasets.Image | datasets.Audio | datasets.Video):
            feature.decode = False
        elif isinstance(feature, dict | list):
            pending += feature.values() if isinstance(feature, dict) else feature
        elif hasattr(feature, "feature"):
            pending.append(feature.feature)
    return copy


def split_names(expression: str) -> list[str]:
    """Return ["train", "test"] for "train[:10%]+test"."""
    return [part.partition("[")[0].strip() for part in expression.split("+")]


def split_ranges(expression: str, lengths: Mapping[str, int]) -> list[tuple[str, range]]:
    """Return the split and the row numbers of each term of an expression such as "train[:10%]+test"."""
    import datasets

    try:
        terms = datasets.ReadInstruction.from_spec(expression).to_absolute(lengths)
    except ValueError as error:
        raise DataError(f"the split {expression!r} is invalid ({error}); examples: train[:100], train[10%:]") from error
    return [(term.splitname, range(lengths[term.splitname])[term.from_ : term.to]) for term in terms]

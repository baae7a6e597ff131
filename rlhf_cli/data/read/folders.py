"""Choose the data files of a folder: their splits, and the files whose purpose is unclear."""

from __future__ import annotations

import glob
import re
import stat
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import parse_yaml
from rlhf_cli.common.presence import entries, is_dir, is_file
from rlhf_cli.data.read.image_sources import EXTENSION
from rlhf_cli.data.read.streams import file_type
from rlhf_cli.errors import DataError

TEXT_TYPES = (".json", ".jsonl", ".ndjson", ".csv", ".tsv", ".txt")
BINARY_TYPES = (".parquet", ".xlsx")
READABLE = f"supported are {' '.join(TEXT_TYPES)} (also with .gz), {' and '.join(BINARY_TYPES)}"
# Hidden files, the lock files of Office, and what Windows, Spark and the datasets library leave in a folder.
LITTER = re.compile(r"\..*|~\$.*|__.*|_success|thumbs\.db|desktop\.ini|dataset_infos?\.json", re.IGNORECASE)
DOCUMENTATION = re.compile(r"(readme|licen[cs]e|copying|citation|changelog)(\.\w+)?", re.IGNORECASE)
PROGRAM_TYPES = (".py", ".sh", ".ipynb", ".yaml", ".yml", ".toml")
SHARD = re.compile(r"(\w+)-\d{5}-of-\d{5}")
HELD_OUT = r"test|testing|validation|valid|val|eval|evaluation|dev"
SPLIT_WORD = re.compile(rf"(?<![a-z])(train|training|{HELD_OUT})(?![a-z])")
SPLIT_FILE = re.compile(rf"(?P<prefix>.*){SPLIT_WORD.pattern}(?:[\W_\d]|of(?=[-_]?\d))*")  # without the extension
SPLIT_SPELLINGS = {"training": "train", "testing": "test", "valid": "validation", "val": "validation"}
FRONT_MATTER = re.compile(r"---\n(.*?)\n---", re.DOTALL)

Splits = dict[str, list[Path]]
Warn = Callable[[str], None]


class SplitsByName(Splits):
    """Splits that follow from words in the names of files."""


def is_data_file(file: Path) -> bool:
    return file_type(file) in TEXT_TYPES or file.suffix.lower() in BINARY_TYPES


def matching_files(pattern: str) -> list[Path]:
    """Return the files of a pattern, as a shell finds them. Raises OSError for a folder that it would omit."""
    place = Path(pattern, "*") if pattern.endswith("**") else Path(pattern)
    for part in (place, *place.parents[:-1]):
        for folder in map(Path, glob.glob(str(part.parent), recursive=True)):
            folder.stat()
            entries(folder, part.name.replace("**", "."))
    files = map(Path, sorted(glob.glob(pattern, recursive=True)))
    return [file for file in files if not file.name.startswith("~$") and _is_listed_file(file)]


def _is_listed_file(path: Path) -> bool:
    """Raises OSError for a link that leads nowhere, which may be a shard on a volume that is not mounted."""
    return stat.S_ISREG(path.stat().st_mode)


def _files_in(folder: Path, warn: Warn) -> list[Path]:
    """Return the data among the files of one folder, and report the other files that may hold data."""
    files = [file for file in entries(folder, "*") if _may_hold_data(file) and _is_listed_file(file)]
    readable = {file for file in files if is_data_file(file) and file.stat().st_size}
    tables = {file.with_suffix("") for file in readable if file_type(file) not in (".txt", ".xlsx")}
    has_rows = any(file_type(file) != ".txt" for file in readable)
    skipped: dict[str, list[Path]] = {}
    used = []
    for file in files:
        if file not in readable:
            skipped.setdefault("empty" if is_data_file(file) else "not a supported type", []).append(file)
        elif file_type(file) == ".xlsx" and file.with_suffix("") in tables:
            skipped.setdefault("beside a table of the same name", []).append(file)
        elif file_type(file) == ".txt" and has_rows:
            skipped.setdefault("plain text among files of rows", []).append(file)
        else:
            used.append(file)
    for reason, group in skipped.items():
        warn(f"{group[0].parent}: would not read {short_list(file.name for file in group)} ({reason})")
    return used


def _may_hold_data(file: Path) -> bool:
    is_other = file.suffix.lower() in PROGRAM_TYPES or EXTENSION.fullmatch(file.suffix)
    return not (is_other or LITTER.fullmatch(file.name) or DOCUMENTATION.fullmatch(file.name))


def short_list(names: Iterable[str], most: int = 5) -> str:
    names = list(names)
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def folder_splits(folder: Path, config: str | None, warn: Warn) -> Splits:
    """Return the files of each split. The key "" holds all files of a folder without a training split.

    As on the Hub, splits are declared in the header of README.md, or follow from the names of files or subfolders.
    """
    if (declared := _declared_splits(folder, config, warn)) is not None:
        return declared
    if config is not None:
        if not is_dir(folder / config):
            raise DataError(f"{folder} has no configuration {config!r}: neither in README.md nor as a subfolder")
        folder = folder / config
    files = _files_in(folder, warn)
    if not files and is_dir(folder / "data"):
        return folder_splits(folder / "data", None, warn)
    if not files:
        subfolders = [path for path in entries(folder, "*") if SPLIT_WORD.match(path.name) and is_dir(path)]
        splits = {subfolder.name: _files_in(subfolder, warn) for subfolder in subfolders}
        return splits or {"": _subset_files(folder)}
    return _splits_by_name(files, warn)


def _subset_files(folder: Path) -> list[Path]:
    """LLMBar has a dataset.json in a folder for each subset. Folders that are named after splits are no subsets."""
    files = entries(folder, "**/dataset.json")
    return [] if any(SPLIT_WORD.search(str(file.relative_to(folder)).lower()) for file in files) else files


def _splits_by_name(files: list[Path], warn: Warn) -> Splits:
    splits = SplitsByName()
    for file in files:
        splits.setdefault(_split_name(file), []).append(file)
    has_training = any(name.startswith("train") for name in splits)
    if has_training and (held_out_splits(splits) or all(SHARD.match(file.name) for file in files)):
        if others := splits.pop("", None):
            warn(f"{others[0].parent}: would not read {short_list(file.name for file in others)} (in no split)")
        return splits
    return {"": files} if has_training else SplitsByName(splits | {"": files})


def held_out_splits(splits: Splits) -> list[str]:
    return [name for name in splits if re.search(rf"^({HELD_OUT})_|(^|_)({HELD_OUT})$", name)]


def unclear_names(splits: Splits) -> list[str]:
    """Return the names that have a split's word and more than shard numbers and a prefix that all files share."""
    names = sorted({file.name for files in splits.values() for file in files if isinstance(splits, SplitsByName)})
    matches = {name: SPLIT_FILE.fullmatch(Path(name.lower().removesuffix(".gz")).stem) for name in names}
    prefixes = {found and found["prefix"] for found in matches.values()}

    def is_clear(name: str) -> bool:
        if SHARD.match(name) and (SPLIT_WORD.match(name) or "train" in splits):  # on the Hub, a split has any name
            return True
        found = matches[name]
        return (not found["prefix"] or len(prefixes) == 1) if found else not SPLIT_WORD.search(name.lower())

    return [name for name in names if not is_clear(name)]


def _split_name(file: Path) -> str:
    """Return "train_sft" for train_sft-00000-of-00003.parquet and train_sft.jsonl, "train" for my_train_2.csv."""
    if shard := SHARD.match(file.name):
        return shard[1]
    stem = file.name.lower().partition(".")[0]
    word = SPLIT_WORD.search(file.name.lower())
    if word is None:
        return ""
    if re.fullmatch(rf"{word[1]}_(?!(data|set)$)[a-z]+", stem):
        return stem
    return SPLIT_SPELLINGS.get(word[1], word[1])


def choose_split(splits: Splits, name: str, folder: str) -> list[Path]:
    """Return the files of a split. Raises DataError if the folder has splits, but not this one."""
    prefixed = [other for other in held_out_splits(splits) if other.endswith(f"_{name}")]
    for candidate in (name, SPLIT_SPELLINGS.get(name), *prefixed, ""):
        if candidate in splits:
            return splits[candidate]
    similar = [other for other in splits if other.startswith(f"{name}_")]
    if len(similar) == 1:
        return splits[similar[0]]
    if name == "train" and len(splits) == 1:  # the default, for a folder that holds nothing else
        return next(iter(splits.values()))
    raise DataError(f"{folder} has no split {name!r}; its splits are {', '.join(splits)}")


def _declared_splits(folder: Path, config: str | None, warn: Warn) -> Splits | None:
    """Read `configs:` in the header of a dataset card. Returns None if there is no such declaration."""
    card = folder / "README.md"
    header = FRONT_MATTER.match(card.read_text("utf-8-sig", errors="replace")) if is_file(card) else None
    if header is None or not re.search(r"^configs:", header[1], re.MULTILINE):
        return None
    try:
        configs = {str(entry["config_name"]): entry for entry in parse_yaml(header[1], card)["configs"]}
        name = config or _default_config(configs)
        splits = _config_splits(folder, configs[name], warn) if name in configs else {}
    except TypeError, KeyError, AttributeError:
        return None  # older cards list only the names
    if any(splits.values()):
        return splits
    choices = short_list(configs, 20)
    if config is None and any(map(is_data_file, folder.iterdir())):
        warn(f"{folder}: would read the files in it, not one of the configurations in README.md ({choices})")
        return None
    if name in configs:
        raise DataError(f"{folder} lacks the files that its README.md lists for the configuration {name!r}")
    problem = f"has no configuration {config!r}" if config else "has several configurations"
    raise DataError(f"{folder} {problem}; name one of {choices}, as in {folder}:{next(iter(configs), 'CONFIG')}")


def _default_config(configs: dict[str, Any]) -> str | None:
    marked = (name for name, entry in configs.items() if entry.get("default") or name == "default" or len(configs) == 1)
    return next(marked, None)


def _config_splits(folder: Path, config: dict[str, Any], warn: Warn) -> Splits:
    folder = folder / config.get("data_dir", "")
    declared = config.get("data_files")
    if declared is None:
        return _splits_by_name(_files_in(folder, warn), warn)
    if isinstance(declared, str) or isinstance(declared[0], str):
        declared = [{"split": "train", "path": declared}]
    splits = {}
    for entry in declared:
        patterns = [entry["path"]] if isinstance(entry["path"], str) else entry["path"]
        files = [file for pattern in patterns for file in matching_files(f"{glob.escape(str(folder))}/{pattern}")]
        splits[str(entry["split"])] = [file for file in files if is_data_file(file)]
    return splits

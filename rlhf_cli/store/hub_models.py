"""Fetch the files of a Hub model that we read, and tell which of them the Hub's cache lacks."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import huggingface_hub as hub  # its functions load on first use

from rlhf_cli.common.files import CARD, read_object
from rlhf_cli.common.presence import entries, is_file
from rlhf_cli.store import file_names
from rlhf_cli.store.layout import CONFIG
from rlhf_cli.store.stored_heads import VALUE_HEAD_FILE

WEIGHTS = "model.safetensors"
INDEX = "model.safetensors.index.json"
# What a model consists of, apart from its weights and its own code.
SMALL_FILES = (
    INDEX,
    CONFIG,
    CARD,
    file_names.GENERATION_CONFIG,
    file_names.PROCESSOR_TEMPLATE,
    *file_names.TOKENIZER_FILES,
    *file_names.PROCESSOR_FILES,
    *file_names.LICENSE_FILES,
)
# transformers reads each of these that a repository has, and would continue without one that is not cached.
TOKENIZER_SETTINGS = (file_names.TOKENIZER_CONFIG, file_names.TOKENIZER_JSON, file_names.TEMPLATE_FILE)
VOCABULARIES = (
    file_names.TOKENIZER_JSON,
    *file_names.VOCABULARY_FILES,
    *file_names.OTHER_VOCABULARY_FILES,
    *file_names.MISTRAL_FILES,
)


class HubModel(NamedTuple):
    """A repository, and the parts of it that a run loads."""

    name: str
    revision: str | None = None
    needs_weights: bool = True
    needs_tokenizer: bool = True

    def __str__(self) -> str:
        return self.name + (f"@{self.revision}" if self.revision else "")


def fetch_model(model: HubModel) -> Path:
    """Return a model's folder in the cache, after fetching its files unless the node is offline.

    Weights in other formats and in subfolders are skipped. The Hub client's errors are passed on.
    """
    if hub.is_offline_mode():
        return _cached(model, [])
    folder = Path(hub.snapshot_download(model.name, revision=model.revision, allow_patterns=list(SMALL_FILES)))
    names = [*_shards(folder), WEIGHTS, VALUE_HEAD_FILE] if model.needs_weights else []
    settings = (CONFIG, file_names.TOKENIZER_CONFIG, *file_names.PROCESSOR_FILES)
    if any(read_object(folder / name).get("auto_map") for name in settings):
        names += file_names.CODE_FILES
    if names:
        hub.snapshot_download(model.name, revision=folder.name, allow_patterns=names, ignore_patterns="*/*")
    return folder


def missing_parts(model: HubModel) -> list[str]:
    """Name what the cache lacks to load a model. Raises FileNotFoundError if it has nothing of it."""
    folder = _cached(model, [])
    files = [CONFIG, *([WEIGHTS] if is_file(folder / WEIGHTS) else _shards(folder) or [WEIGHTS])]
    missing = [name for name in files if model.needs_weights and not is_file(folder / name)]
    if not model.needs_tokenizer:
        return missing
    if not any(is_file(path) for pattern in VOCABULARIES for path in entries(folder, pattern)):
        return [*missing, file_names.TOKENIZER_JSON]
    for name in TOKENIZER_SETTINGS:
        try:
            _cached(model, [name])
        except FileNotFoundError:
            missing.append(name)
    return missing


def _cached(model: HubModel, required: list[str]) -> Path:
    """The client raises for a required file only if it has cached the repository's listing, and that has the file."""
    folder = hub.snapshot_download(model.name, revision=model.revision, local_files_only=True, allow_patterns=required)
    return Path(folder)


def _shards(folder: Path) -> list[str]:
    return sorted(set(read_object(folder / INDEX).get("weight_map", {}).values()))

"""Find the files that a model or tokenizer was loaded from, and copy those that a result inherits."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from huggingface_hub import is_offline_mode, snapshot_download, try_to_load_from_cache
from transformers import PretrainedConfig, PreTrainedTokenizerBase

from rlhf_cli.common.files import write_json
from rlhf_cli.common.notices import fail_result, notify
from rlhf_cli.common.presence import is_file
from rlhf_cli.models.architecture import is_wrapper
from rlhf_cli.models.internals.of_transformers import commit_hash
from rlhf_cli.store.artifacts import is_hub_id
from rlhf_cli.store.file_names import (
    CODE_FILES,
    GENERATION_CONFIG,
    LICENSE_FILES,
    PROCESSOR_FILES,
    PROCESSOR_TEMPLATE,
    TOKENIZER_CONFIG,
    TOKENIZER_FILES,
    TOKENIZER_JSON,
)
from rlhf_cli.store.layout import CONFIG


def model_folder(config: PretrainedConfig) -> Path | None:
    """The directory with the files that a model was loaded from; None for a new model."""
    patterns = (GENERATION_CONFIG, PROCESSOR_TEMPLATE, *PROCESSOR_FILES, *TOKENIZER_FILES, *LICENSE_FILES)
    code = CODE_FILES if getattr(config, "auto_map", None) else ()
    return _folder(config.name_or_path, commit_hash(config), (*patterns, *code))


def tokenizer_folder(tokenizer: PreTrainedTokenizerBase) -> Path | None:
    """The directory with the files that a tokenizer was loaded from; None for a new tokenizer."""
    code = CODE_FILES if tokenizer.init_kwargs.get("auto_map") else ()
    return _folder(tokenizer.name_or_path, getattr(tokenizer, "loaded_revision", None), (*TOKENIZER_FILES, *code))


def _folder(name: str, revision: str | None, patterns: Iterable[str]) -> Path | None:
    """A local directory, or the cached snapshot of a Hub id, completed with the files that loading did not need."""
    if not name:
        return None
    if Path(name).expanduser().is_dir():
        return Path(name).expanduser()
    names = (CONFIG, TOKENIZER_CONFIG, TOKENIZER_JSON) if is_hub_id(name) else ()
    cached = [try_to_load_from_cache(name, file, revision=revision) for file in names]
    snapshot = next((Path(file).parent for file in cached if isinstance(file, str)), None)
    if snapshot is None:
        notify("saved_model", f"{name} is gone, so the result has the layout of the installed transformers")
    elif not is_offline_mode():
        with warn_on_failure(f"only the cached files of {name} are saved with the result"):
            snapshot_download(name, revision=snapshot.name, allow_patterns=list(patterns))
    return snapshot


@contextmanager
def warn_on_failure(consequence: str, is_unusable: bool = False) -> Iterator[None]:
    """Turn any error into a warning. Nothing that is wrong with a base's files may cost the trained weights.

    Args:
        is_unusable: Instead of the warning, the run fails once it has saved them.
    """
    try:
        yield
    except Exception as error:
        reason = str(error).strip().partition("\n")[0] or type(error).__name__
        if is_unusable:
            fail_result(f"{consequence}: {reason}")
        else:
            notify("saved_model", f"{consequence}: {reason}")


def find_files(folder: Path, patterns: Iterable[str]) -> list[Path]:
    return sorted({path for pattern in patterns for path in folder.glob(pattern) if is_file(path)})


def copy_files(source: Path, directory: Path, patterns: Iterable[str], replace: bool = True) -> None:
    """Copy contents only: the Hub's cache consists of links, and a base may be read-only."""
    for path in find_files(source, patterns):
        target = directory / path.relative_to(source)
        target.parent.mkdir(exist_ok=True)
        if replace or not target.exists():
            shutil.copyfile(path, target)


def remove_files(directory: Path, patterns: Iterable[str]) -> None:
    for path in find_files(directory, patterns):
        path.unlink()
        if path.parent != directory and not any(path.parent.iterdir()):
            path.parent.rmdir()


def copy_processor_files(config: PretrainedConfig, directory: Path) -> None:
    """Copy the image and audio processor settings of a wrapper from where it was loaded, if it has any."""
    if is_wrapper(config) and (base := model_folder(config)):
        copy_files(base, directory, PROCESSOR_FILES)


def read_settings(path: Path) -> dict[str, Any]:
    """A JSON object, or {} if the file does not exist."""
    return json.loads(path.read_text(encoding="utf-8")) if is_file(path) else {}


@contextmanager
def edited(path: Path) -> Iterator[dict[str, Any]]:
    """The JSON object in a file, which is written back if the body changes it."""
    settings = read_settings(path)
    yield settings
    if settings != read_settings(path):
        write_json(path, settings)

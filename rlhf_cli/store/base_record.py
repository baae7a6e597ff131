"""The digests of an adapter's local base. They are stored in the adapter's folder, so that a copy has them too."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from rlhf_cli.common.files import Stamps, read_object, stamp_files, write_json
from rlhf_cli.common.presence import is_file
from rlhf_cli.errors import ModelError
from rlhf_cli.store.layout import MANIFEST, model_files
from rlhf_cli.store.manifest import read_json_object

BASE_RECORD = "adapter_base.json"
VERSION = 1
TOKENIZER_FILES = ("*token*", "*vocab*", "*.model", "*.tiktoken")  # also of tokenizers with code of their own
# A file that is added to a model changes it only if loading would read it.
LOADED_PATTERNS = ("*.safetensors", "*config.json", "tokenizer*", "*.jinja")
BASE_PATTERNS = (*LOADED_PATTERNS, *TOKENIZER_FILES, "merges.txt", "*.py")


def affects_outputs(name: str, patterns: tuple[str, ...] = BASE_PATTERNS) -> bool:
    """Return whether a file of a base affects the outputs of its adapters."""
    return name != "generation_config.json" and any(map(Path(name).match, patterns))


def stamp_base(folder: Path, patterns: tuple[str, ...] = BASE_PATTERNS, known: Stamps | None = None) -> Stamps:
    """Describe the files of a base. Weights that `known` or the base's run describe are not read."""
    files = {name: file for name, file in model_files(folder).items() if affects_outputs(name, patterns)}
    of_run = read_object(folder.parent / MANIFEST).get("output_files") if folder.name == "model" else None
    return stamp_files(files, of_run if isinstance(of_run, dict) else {}, known or {})


def digest_base(base: str | None) -> dict[str, str]:
    """Return the digests of a base's files by name; {} if it is not a local folder.

    Sizes and times are omitted, so that equal adapters have equal files.
    """
    stamps = stamp_base(Path(base)) if base else {}
    return {name: stamp["digest"] for name, stamp in stamps.items()}


def write_base_record(adapter: Path, digests: Mapping[str, str]) -> None:
    if digests:
        write_json(adapter / BASE_RECORD, {"version": VERSION, "files": digests})


def read_base_record(adapter: Path) -> dict[str, str]:
    """Return the stored digests, or {}. Raises ModelError if the file is corrupt or of a newer release."""
    path = adapter / BASE_RECORD
    if not is_file(path):
        return {}
    advice = "; restore it, or delete it to load the adapter without checking its base"
    record = read_json_object(path, advice)
    if record.get("version") != VERSION or not isinstance(record.get("files"), dict):
        raise ModelError(f"{path} is corrupt or of a newer release{advice}")
    return dict(record["files"])

"""Find the code that a model's files refer to. Other scripts in its directory may be private."""

from __future__ import annotations

import glob
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from transformers.dynamic_module_utils import get_relative_imports

from rlhf_cli.models.save.base import find_files, read_settings
from rlhf_cli.store.file_names import OTHER_VOCABULARY_FILES


def code_files(folder: Path, configs: Iterable[Path]) -> list[str]:
    """Patterns for the modules that the configs' auto_maps name, their imports, and the vocabularies that they name."""
    available = {path.stem: path for path in find_files(folder, ["*.py"])}
    pending = [module for config in configs for module in _modules(read_settings(config).get("auto_map"))]
    files = []
    while pending:
        if path := available.pop(pending.pop(), None):
            files.append(path)
            pending += get_relative_imports(path)
    code = "".join(path.read_text(encoding="utf-8") for path in files)
    files += [path for path in find_files(folder, OTHER_VOCABULARY_FILES) if path.name in code]
    return [glob.escape(path.name) for path in files]


def _modules(entry: Any) -> Iterator[str]:
    """An auto_map holds "module.Class", or lists of such names and nulls."""
    if isinstance(entry, str):
        yield entry.rpartition(".")[0]
    elif entry:
        for item in entry.values() if isinstance(entry, dict) else entry:
            yield from _modules(item)

"""Write the settings of an image processor as a run used them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol

from transformers import PretrainedConfig

from rlhf_cli.models.save.base import copy_files, copy_processor_files, edited
from rlhf_cli.store.file_names import PROCESSOR_FILES

OF_IMAGES = "preprocessor_config.json"
OF_PROCESSOR = "processor_config.json"
NESTED = "image_processor"  # in OF_PROCESSOR, where it takes precedence over OF_IMAGES
SIZE_OVERRIDES = ("min_pixels", "max_pixels")  # of Qwen, which take precedence over `size`


class StoredProcessor(Protocol):
    """See models/vision/processor.py."""

    adapter: Path | None

    def changes(self) -> tuple[Mapping[str, Any], Mapping[str, Any]]: ...


def write_processor_files(processor: StoredProcessor | None, config: PretrainedConfig, directory: Path) -> None:
    """Write the processor files of the model that `config` was loaded from, with the processor's own changes."""
    copy_processor_files(config, directory)
    if processor is not None:
        apply_processor(processor, directory)


def apply_processor(processor: StoredProcessor, directory: Path) -> None:
    """Change a directory that has the base's processor files to the settings of `processor`."""
    if processor.adapter is not None:
        copy_files(processor.adapter, directory, PROCESSOR_FILES)
    own, of_images = processor.changes()
    with edited(directory / OF_PROCESSOR) as settings:
        settings |= own
        is_nested = NESTED in settings
        if is_nested:
            _update(settings[NESTED], of_images)
    if not is_nested or (directory / OF_IMAGES).is_file():
        with edited(directory / OF_IMAGES) as settings:
            _update(settings, of_images)


def _update(settings: dict[str, Any], changes: Mapping[str, Any]) -> None:
    if "size" in changes:
        for name in SIZE_OVERRIDES:
            settings.pop(name, None)
    settings |= changes

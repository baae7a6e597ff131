"""config.json: the base's file with the values that the run changed, in every spelling that the file has."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from transformers import PretrainedConfig

from rlhf_cli.errors import ModelError
from rlhf_cli.models.save.base import edited, read_settings
from rlhf_cli.store.layout import CONFIG

TEXT = "text_config"
DTYPE_KEYS = ("torch_dtype", "dtype")
LABEL_COUNTS = ("num_labels", "_num_labels")  # which follow id2label
# Not part of what was trained. The dtype, use_cache and the label counts are set separately.
# transformers 5.20 adds the plan for expert parallelism while it loads FP8 weights.
IGNORED = ("_name_or_path", "transformers_version", "base_model_ep_plan", "use_cache", *DTYPE_KEYS, *LABEL_COUNTS)
REMOVED = object()


def is_whole_base(config: PretrainedConfig, base: Path) -> bool:
    """False if only the language model of a wrapper was loaded; see `has_text_only_names`."""
    return hasattr(config, TEXT) or not read_settings(base / CONFIG).get(TEXT)


def inherit_config(config: PretrainedConfig, base: Path, directory: Path) -> None:
    """Replace directory/config.json with the base's, edited to describe `config`.

    Raises:
        ModelError: The edited file would load as another config. Nothing is written then.
    """
    original = (base / CONFIG).read_bytes()
    stored = json.loads(original)
    trained = _values(config)
    for keys, value in _changes(_values(load_like(config, stored)), trained, config):
        _apply(stored, keys, value)
    _set_dtype(stored, str(config.dtype).removeprefix("torch."))
    for section in (stored, stored.get(TEXT) or {}):
        if section.get("use_cache") is False:  # left over from the base's training; it makes generation slow
            section["use_cache"] = True
    stored.pop("transformers_weights", None)  # names the base's weight file
    loaded = _values(load_like(config, stored))
    for keys, _ in _changes(loaded, trained, config):
        is_mirrored = len(keys) == 1 and loaded.get(keys[0]) == trained.get(TEXT, {}).get(keys[0], REMOVED)
        if not is_mirrored:
            raise ModelError(f"{'.'.join(keys)} would not load back from an edited copy of {base / CONFIG}")
    (directory / CONFIG).write_bytes(original)
    with edited(directory / CONFIG) as settings:
        settings.clear()
        settings.update(stored)


def _values(config: PretrainedConfig) -> dict[str, Any]:
    """All values, defaults included, as JSON has them."""
    return dict(json.loads(json.dumps(config.to_dict())))


def load_like(like: PretrainedConfig, stored: dict[str, Any]) -> PretrainedConfig:
    """The config that the contents of a config.json describe. Unlike AutoConfig, this never has to import code."""

    def decode(value: dict[str, Any]) -> Any:  # transformers 5 writes infinity as {"__float__": "Infinity"}
        return float(value["__float__"]) if value.keys() == {"__float__"} else value

    return type(like).from_dict(json.loads(json.dumps(stored), object_hook=decode))


def _changes(
    before: dict[str, Any], after: dict[str, Any], config: PretrainedConfig
) -> Iterator[tuple[tuple[str, ...], Any]]:
    """The values that differ, each with its path of keys through the nested configs."""
    for key in before | after:
        if key in IGNORED or before.get(key) == after.get(key):
            continue
        nested = vars(config).get(key)
        if isinstance(nested, PretrainedConfig) and isinstance(before.get(key), dict):
            for keys, value in _changes(before[key], after[key], nested):
                yield (key, *keys), value
        else:
            yield (key,), after.get(key, REMOVED)


def _apply(stored: dict[str, Any], keys: tuple[str, ...], value: Any) -> None:
    *parents, key = keys
    if parents == [TEXT] and not stored.get(TEXT):  # Qwen2-VL has the language model's settings at the top
        parents = []
    section = stored
    for parent in parents:
        section = section.setdefault(parent, {})
    if parents == [TEXT] and key == "vocab_size" and key in stored:  # some wrappers repeat it
        stored[key] = value
    if value is REMOVED:
        section.pop(key, None)
    else:
        section[key] = value
    if key == "id2label":
        section.update({count: len(value) for count in LABEL_COUNTS if count in section})


def _set_dtype(stored: dict[str, Any], dtype: str) -> None:
    if dtype != "float32" and not any(key in stored for key in DTYPE_KEYS):
        stored["torch_dtype"] = dtype  # the spelling that every version reads
    sections = [stored]
    for section in sections:
        section.update({key: dtype for key in DTYPE_KEYS if section.get(key) or (section is stored and key in section)})
        sections += [value for key, value in section.items() if key.endswith("_config") and isinstance(value, dict)]

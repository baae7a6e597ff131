"""The names under which partial results are stored: digests of what they were made from."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Mapping
from typing import Any

from rlhf_cli.options import schema
from rlhf_cli.options.schema.effects import CALL_OPTIONS
from rlhf_cli.options.schema.source_types import readers_of, type_of

# The options that always enter a digest. One that is added to a section enters it only when it differs from its
# `before`, so that adding an option leaves all stored results valid. Never extend these lists.
BASE_OPTIONS = {
    schema.SourceConfig: "path split format columns limit on_bad_row",
    schema.RewardConfig: "sources normalize clip batch_size",
    schema.RewardSourceConfig: (
        "type path revision name weight label measure sees template max_length dtype trust_remote_code function"
        " reference rouge url headers_env timeout retries sandbox time_limit memory_limit workers"
    ),
    schema.ReadModelConfig: "path revision dtype attn_implementation trust_remote_code quantization",
    schema.WritingConfig: "max_new_tokens temperature top_k top_p stop batch_size",
}
# These change no result. Images enter a digest by their content, so that the keys of text stay the same.
OMITTED = (*CALL_OPTIONS, "max_row_mb", "images", "image_dir", "image_urls", "max_image_megapixels")


def result_key(made_from: Any) -> str:
    """Return the name for results that were made from these plain values, with sections of the config as mappings."""
    essential = schema.with_masked_urls(_essential(made_from))
    return hashlib.sha256(json.dumps(essential, sort_keys=True).encode()).hexdigest()[:16]


def _essential(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_essential(entry) for entry in value]
    if not isinstance(value, Mapping):
        return value
    for section, names in BASE_OPTIONS.items():
        base = set(names.split())
        if base <= value.keys():
            added = {field.name: field.metadata for field in dataclasses.fields(section) if field.name not in base}
            unchanged = {name for name in added.keys() & value.keys() if value[name] == added[name].get("before")}
            if section is schema.RewardSourceConfig:  # an option of another type of source has today's default
                unchanged |= {name for name in added if readers_of(name) and not type_of(value).reads(name)}
            value = {name: entry for name, entry in value.items() if name not in unchanged and name not in OMITTED}
            break
    return {name: _essential(entry) for name, entry in value.items()}

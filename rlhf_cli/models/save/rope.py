"""Repeat transformers 5's rope_parameters under the keys of version 4, which would silently take its defaults.

If transformers 5 wrote the base, only the rotary settings and the tokenizer's config also get version 4's spelling.
Rotary settings that differ by layer type do not, except in Gemma 3.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from transformers import PretrainedConfig

from rlhf_cli.errors import ModelError
from rlhf_cli.models.save.base import edited
from rlhf_cli.models.save.config import TEXT, load_like
from rlhf_cli.store.layout import CONFIG

KEYS = {"rope_theta": "rope_theta", "partial_rotary_factor": "partial_rotary_factor"}
NEOX_KEYS = {"rope_theta": "rotary_emb_base", "partial_rotary_factor": "rotary_pct"}


def add_old_rope_keys(config: PretrainedConfig, directory: Path) -> None:
    """Add the keys that directory/config.json lacks. Raises ModelError instead if they would change the model."""
    with edited(directory / CONFIG) as stored:
        before = getattr(load_like(config, stored).get_text_config(), "rope_parameters", None)
        section = stored.get(TEXT) or stored
        for key, value in _old_keys(section).items():
            section.setdefault(key, value)
        if getattr(load_like(config, stored).get_text_config(), "rope_parameters", None) != before:
            raise ModelError("its keys would change the rope_parameters")


def _old_keys(section: dict[str, Any]) -> dict[str, Any]:
    rope = section.get("rope_parameters") or {}
    model_type = section.get("model_type", "")
    old = {}
    if model_type in ("gemma3_text", "gemma3n_text") and "sliding_attention" in rope:
        old["rope_local_base_freq"] = rope["sliding_attention"]["rope_theta"]
        rope = rope["full_attention"]
    if "rope_theta" not in rope:  # no rotary embeddings, or other settings for each type of layer
        return {}
    keys = NEOX_KEYS if model_type.startswith("gpt_neox") else KEYS
    old |= {keys[key]: value for key, value in rope.items() if key in keys}
    scaling = {key: value for key, value in rope.items() if key not in keys}
    if scaling not in ({}, {"rope_type": "default"}):
        old["rope_scaling"] = scaling
    return old

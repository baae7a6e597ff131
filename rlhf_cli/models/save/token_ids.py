"""Keep the token ids in config.json and generation_config.json consistent with the saved tokenizer."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from transformers import GenerationConfig, PretrainedConfig, PreTrainedTokenizerBase

from rlhf_cli.data.render.score_token import (
    SKIPS_PAD,
    TOKEN,
)
from rlhf_cli.models.classes import is_classifier
from rlhf_cli.models.save.base import copy_files, edited, read_settings, warn_on_failure
from rlhf_cli.models.save.config import is_whole_base, load_like
from rlhf_cli.store.artifacts import Artifact
from rlhf_cli.store.file_names import GENERATION_CONFIG
from rlhf_cli.store.layout import CONFIG

KEYS = ("bos_token_id", "eos_token_id", "pad_token_id")


def may_end_text(tokenizer: PreTrainedTokenizerBase, token: int | None) -> bool:
    """Whether a token is EOS or a part of the chat template."""
    if token is None or not 0 <= token < len(tokenizer):
        return False
    text = str(tokenizer.decode([token])).strip()
    return token == tokenizer.eos_token_id or text in str(tokenizer.chat_template)


class TokenIds:
    """Updates the ids of a base's BOS, EOS and pad tokens. Those that are still right stay as they are.

    Args:
        tokenizer: The tokenizer of the result.
        config: The config of the trained model.
        base: The directory of the base model, whose own tokenizer may number the tokens differently.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase, config: PretrainedConfig, base: Path | None):
        self.tokenizer = tokenizer
        is_own = base is None or base == Path(tokenizer.name_or_path).expanduser()
        before = {} if is_own else Artifact(str(base), str(base)).vocabulary or {}
        after = tokenizer.get_vocab() if before else {}
        self.moved = {number: after.get(token) for token, number in before.items() if after.get(token) != number}
        self.has_new_pad = base is None or bool(before and tokenizer.pad_token not in before)
        self.original = config
        if base is not None and self.moved and is_whole_base(config, base):
            # A config that was resumed from a checkpoint has the new ids already.
            self.original = load_like(config, read_settings(base / CONFIG))

    def update_config(self, config: PretrainedConfig) -> None:
        text = config.get_text_config()
        eos = self.tokenizer.eos_token_id
        parts = [(config, self.original), (text, self.original.get_text_config())]
        pad = self._classifier_pad(config) if is_classifier(config) else None
        for part, original in parts[:1] if text is config else parts:
            values = self._updated({key: getattr(original, key, None) for key in KEYS})
            ends = _as_list(values["eos_token_id"])
            if eos not in ends and (ends or part is text):
                values["eos_token_id"] = [*ends, eos] if len(ends) > 1 else eos
            if is_classifier(config):
                values["pad_token_id"] = pad
            for key, value in values.items():
                if value != getattr(part, key, None):
                    setattr(part, key, value)

    def update_generation(self, settings: dict[str, Any], stop: str | Sequence[str] | None) -> None:
        """Make generation end at the base's end tokens, at EOS, and at the stop strings that are one token."""
        values = self._updated({key: settings.get(key) for key in KEYS})
        known = _as_list(values["eos_token_id"])
        ends = list(dict.fromkeys([*known, self.tokenizer.eos_token_id, *self._stop_ids(stop)]))
        if ends != known:
            values["eos_token_id"] = ends if len(ends) > 1 else ends[0]
        changes = {key: value for key, value in values.items() if value != settings.get(key)}
        settings.update(changes)
        if changes and settings.get("_from_model_config"):
            settings["_from_model_config"] = False  # else transformers 4 may rebuild the settings from config.json

    def _classifier_pad(self, config: PretrainedConfig) -> int | None:
        """The tokenizer's pad token, unless that moves a score that is read at the last token before the padding."""
        tokenizer = self.tokenizer
        stored: int | None = getattr(config.get_text_config(), "pad_token_id", None)
        pads = (stored, tokenizer.pad_token_id)
        if getattr(config, TOKEN, None) in SKIPS_PAD and any(may_end_text(tokenizer, pad) for pad in pads):
            return stored
        return None if tokenizer.pad_token_id is None else int(tokenizer.pad_token_id)

    def _updated(self, values: dict[str, Any]) -> dict[str, Any]:
        tokenizer = self.tokenizer
        updated = dict(values)
        for key, value in values.items():
            if any(number in self.moved for number in _as_list(value)):
                numbers = [self.moved.get(number, number) for number in _as_list(value)]
                kept = [number for number in numbers if number is not None] or [getattr(tokenizer, key)]
                updated[key] = kept if len(kept) > 1 else kept[0]
        has_own_pad = tokenizer.pad_token_id not in (None, tokenizer.eos_token_id)
        if self.has_new_pad or (has_own_pad and values["pad_token_id"] is not None):
            updated["pad_token_id"] = tokenizer.pad_token_id
        return updated

    def _stop_ids(self, stop: str | Sequence[str] | None) -> list[int]:
        tokenizer = self.tokenizer
        added = tokenizer.get_added_vocab()  # a SentencePiece tokenizer may encode a space in front of a mark
        marks = [stop] if isinstance(stop, str) else stop or ()
        encoded = [[added[m]] if m in added else tokenizer(m, add_special_tokens=False).input_ids for m in marks]
        return [ids[0] for ids in encoded if len(ids) == 1 and ids[0] != tokenizer.unk_token_id]


def write_generation_config(
    directory: Path,
    base: Path | None,
    loaded: GenerationConfig | None,
    ids: TokenIds,
    stop: str | Sequence[str] | None,
) -> None:
    """Write the base's generation settings, or the `loaded` ones if it has no such file, with updated token ids.

    They are written as plain JSON. Some published models set a temperature but not do_sample (Vicuna 1.5, early
    Llama 2), which transformers reads as greedy decoding but refuses to write.
    """
    path = directory / GENERATION_CONFIG
    path.unlink(missing_ok=True)
    if base is not None:
        with warn_on_failure("the generation settings are saved as they were loaded"):
            copy_files(base, directory, [GENERATION_CONFIG])
    try:
        json.loads(path.read_bytes())
    except FileNotFoundError, ValueError:  # transformers ignores a corrupt file, too
        path.write_text((loaded or GenerationConfig()).to_json_string(), encoding="utf-8")
        with edited(path) as settings:
            settings["use_cache"] = True
    with edited(path) as settings:
        if settings.get("use_cache") is False:
            settings["use_cache"] = True
        ids.update_generation(settings, stop)


def _as_list(value: int | Sequence[int] | None) -> list[int]:
    if value is None:
        return []
    return [value] if isinstance(value, int) else list(value)

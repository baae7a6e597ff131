"""Keep ChatML's end mark out of the responses of `pipeline`, which removes only special tokens by itself."""

from __future__ import annotations

import re
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from rlhf_cli.data.render.builtin_templates import TEMPLATES
from rlhf_cli.models.save.base import edited
from rlhf_cli.models.save.chat_template import DEFAULT, stored_templates
from rlhf_cli.store.file_names import TOKENIZER_CONFIG

KEY = "response_template"


def update_response_template(directory: Path, tokenizer: PreTrainedTokenizerBase) -> None:
    """Store a response template if the saved chat template needs one, or else remove that of an earlier stage."""
    chatml = TEMPLATES["chatml"]
    (mark,) = chatml.stop
    ending = f"(?:{re.escape(mark)}|{re.escape(tokenizer.eos_token or mark)}).*"  # with any padding after it
    ours = {
        "defaults": {"role": "assistant", "content": ""},
        "start_anchor": "<|im_start|>assistant\n",
        "fields": {"content": {"close_pattern": ending, "content": "text", "content_args": {"strip": False}}},
    }
    is_special = any(token.special and token.content == mark for token in tokenizer.added_tokens_decoder.values())
    with edited(directory / TOKENIZER_CONFIG) as settings:
        if stored_templates(directory).get(DEFAULT, "").endswith(chatml.jinja) and not is_special:
            settings[KEY] = ours
        elif settings.get(KEY) == ours:
            del settings[KEY]

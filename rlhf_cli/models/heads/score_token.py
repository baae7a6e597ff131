"""Decide at which token a model's score is read. Training, scoring and merging all ask here.

A head is read where it was trained. A result whose head came from elsewhere stores that rule with its head's settings.

For a causal classifier of transformers or PEFT:
- If an adapter's base has no pad id, the pad token of the adapter's tokenizer counts.
- A conversation in its own chat template, or in a copy of it, has the tokens of `apply_chat_template`.
- Any other input has those of `tokenizer(text)`.
- A model without a chat template is read at EOS if its files show that `rlhf rm` made it.
- `rlhf rm` trains at EOS, with a warning, if another template replaces the model's own.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_args

from transformers import PretrainedConfig

from rlhf_cli.common.files import CARD_MARK, read_object
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import is_file
from rlhf_cli.data.render.score_token import OWN_TEMPLATE, OWN_TOKEN, SKIPS_PAD, TOKEN, Rule, ScoreToken
from rlhf_cli.data.render.templates import DIALOGUE, named_template
from rlhf_cli.data.trained_format import TRAINED_ON
from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads.foreign_head import HEAD_CONFIG, adapter_head_settings, set_head_settings
from rlhf_cli.models.heads.reward_head import continues_head, read_reward_config
from rlhf_cli.options.schema import ReadModelConfig
from rlhf_cli.store.artifacts import Artifact, find_readable


def read_scoring_config(found: Artifact, revision: str | None, trust_remote_code: bool) -> PretrainedConfig:
    """The config of a reward model. For an adapter, it is the base's with the settings of the adapter's head."""
    config = read_reward_config(*found.weights(revision), trust_remote_code, is_source=not found.is_adapter)
    if found.is_adapter:
        set_head_settings(config, adapter_head_settings(Path(found.path), config))
    return config


def find_score_token(found: Artifact, config: PretrainedConfig, tokenizer: Any, template: str = "auto") -> ScoreToken:
    """Return the scored token of a reward model. Raises ModelError if it stores an unknown rule.

    Args:
        config: From `read_scoring_config`.
        template: The user's choice. The rule of transformers holds only for the model's own chat template.
    """
    named = tokenizer.chat_template if isinstance(tokenizer.chat_template, dict) else {}
    is_from_rm = bool(found.manifest or found.info) or DIALOGUE in named
    rule: Any = getattr(config, TOKEN, "rlhf" if is_from_rm else "chat_or_text")
    if rule not in get_args(Rule):
        raise ModelError(f"{found.named} has the {TOKEN} {rule!r}; allowed: {', '.join(get_args(Rule))}")
    if rule not in SKIPS_PAD:
        return ScoreToken(rule)
    pad_id = getattr(config.get_text_config(), "pad_token_id", None)
    if pad_id is None and found.is_adapter:
        # Training with PEFT gives the base the tokenizer's pad id, but only in memory.
        assumed = tokenizer.pad_token_id if rule != "before_pad" else None
        pad_id = read_object(Path(found.path) / HEAD_CONFIG).get("pad_token_id", assumed)
    if rule not in OWN_TEMPLATE or _is_own_template(template, tokenizer):
        return ScoreToken(rule, pad_id)
    if rule == "transformers" or (not hasattr(config, TOKEN) and _is_copy_from_rm(found, tokenizer, pad_id)):
        return OWN_TOKEN
    return ScoreToken("text", pad_id)


def _is_copy_from_rm(found: Artifact, tokenizer: Any, pad_id: int | None) -> bool:
    """For a model that stores no rule: it has our model card, or is an adapter with a pad token of its own."""
    card = Path(found.path) / "README.md"
    has_card = is_file(card) and CARD_MARK.encode() in card.read_bytes()
    return has_card or (found.is_adapter and tokenizer.pad_token_id not in (None, pad_id, tokenizer.eos_token_id))


def _is_own_template(choice: str, tokenizer: Any) -> bool:
    own = tokenizer.chat_template
    if not own or choice in ("auto", "tokenizer"):
        return bool(own)
    jinja: str = own.get("default", "") if isinstance(own, dict) else own
    return named_template(choice).jinja.removesuffix("\n") == jinja.removesuffix("\n")  # Jinja drops that line break


def starting_score_token(model: ReadModelConfig, tokenizer: Any, template: str) -> ScoreToken:
    """Return the token that `rlhf rm` trains: that of the head in model.path, or else EOS."""
    if not model.path or not continues_head(model.path, model.revision, model.trust_remote_code):
        return OWN_TOKEN
    found = find_readable(model.path, "policy", "reward", weights=False)
    config = read_scoring_config(found, model.revision, model.trust_remote_code)
    token = find_score_token(found, config, tokenizer, template)
    if token != find_score_token(found, config, tokenizer):
        notify(
            "changed_head",
            f"data.template: {template} is not the chat template of {model.path}, so its head is read at EOS and its"
            " scores can change before any training. Leave data.template unset to keep them",
        )
        return OWN_TOKEN
    return token


def store_score_token(config: PretrainedConfig, token: ScoreToken) -> None:
    """Write the rule and the skipped token into the config of a full model."""
    vars(config).update(token.settings)
    if token.pad_id is not None:
        config.get_text_config().pad_token_id = token.pad_id


def trained_on(found: Artifact) -> str | None:
    """Return the format of a reward model's training rows, if its run or its own files have recorded it."""
    settings = read_object(Path(found.path) / HEAD_CONFIG) if found.is_adapter else found.settings
    return found.manifest.get("trained_on") or settings.get(TRAINED_ON)

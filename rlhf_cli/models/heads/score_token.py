"""Decide at which token a model's score is read. Training, scoring and merging all ask here.

A head is read where it was trained. A result whose head came from elsewhere stores that rule with its head's settings.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_args

from transformers import PretrainedConfig

from rlhf_cli.artifacts import Artifact, find_readable
from rlhf_cli.data.render.score_token import OWN_TOKEN, SKIPS_PAD, TOKEN, Rule, ScoreToken
from rlhf_cli.data.render.templates import DIALOGUE
from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads.foreign_head import adapter_head_settings, set_head_settings
from rlhf_cli.models.heads.reward_head import continues_head, read_reward_config
from rlhf_cli.schema import ReadModelConfig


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
    rule: Any = getattr(config, TOKEN, "rlhf" if is_from_rm else "transformers")
    if rule not in get_args(Rule):
        raise ModelError(f"{found.named} has the {TOKEN} {rule!r}; allowed: {', '.join(get_args(Rule))}")
    has_own_template = template in ("auto", "tokenizer") and tokenizer.chat_template
    if rule == "transformers" and not has_own_template:
        return OWN_TOKEN
    pad_id = getattr(config.get_text_config(), "pad_token_id", None)
    return ScoreToken(rule, pad_id if rule in SKIPS_PAD else None)


def starting_score_token(model: ReadModelConfig, tokenizer: Any, template: str) -> ScoreToken:
    """Return the token that `rlhf rm` trains: that of the head in model.path, or else EOS."""
    if not model.path or not continues_head(model.path, model.revision, model.trust_remote_code):
        return OWN_TOKEN
    found = find_readable(model.path, "policy", "reward", weights=False)
    config = read_scoring_config(found, model.revision, model.trust_remote_code)
    return find_score_token(found, config, tokenizer, template)

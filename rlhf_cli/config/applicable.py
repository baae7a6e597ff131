"""The options that a stage can use, which are the ones that help and hints may name."""

from __future__ import annotations

import dataclasses
from typing import Any

from rlhf_cli.schema import StageInfo, known_keys

# Options in a stage's schema that the stage rejects or cannot use. An entry that ends in a dot is a whole section.
_NO_LISA = "model.trainable.lisa_layers model.trainable.lisa_interval"
_PRETRAINED = "model.init model.arch. model.tokenizer.train model.tokenizer.vocab_size"
NOT_APPLICABLE = {
    "dpo": f"lora.dropout {_PRETRAINED}",
    "kto": f"lora.dropout {_PRETRAINED} data.allow_missing_prompt",
    "ppo": f"lora.dropout {_NO_LISA}",
    "grpo": f"lora.dropout {_NO_LISA} ppo.gamma ppo.lam ppo.critic ppo.critic_lr ppo.value_coef ppo.value_clip_range",
    "raft": f"lora.dropout {_NO_LISA}",
    "distill": f"lora.dropout {_NO_LISA} reward.rules reward.moments train.share_prompts train.sequence_parallel",
}


def applicable_options(stage: StageInfo) -> dict[str, dataclasses.Field[Any]]:
    """The options of a stage by full key, without those that it rejects."""
    hidden = ["stage", *NOT_APPLICABLE.get(stage.name, "").split()]
    sections = tuple(entry for entry in hidden if entry.endswith("."))
    known = known_keys(stage.config)
    return {key: field for key, field in known.items() if key not in hidden and not key.startswith(sections)}

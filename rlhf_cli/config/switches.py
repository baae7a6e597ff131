"""The options that are read only if another option, their switch, has a certain value."""

from __future__ import annotations

from collections.abc import Callable
from itertools import product
from typing import Any, NamedTuple

from rlhf_cli.config.layers import USER, Source
from rlhf_cli.config.merge import Merged
from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.effects import neutral_options
from rlhf_cli.options.schema.options import AUTO, Unread
from rlhf_cli.options.schema.reward import RewardConfig


class Switch(NamedTuple):
    """An option, the value that turns it on as shown in messages, and the test for that value."""

    key: str
    setting: str
    is_on: Callable[[Any], bool] = bool


LORA = "lora.enabled"
MODE = "model.trainable.mode"
LAST_LAYERS = "model.trainable.last_layers"
CLIP_HIGH = "ppo.clip_range_high"
NORMALIZE = "reward.normalize"
CLIP = "reward.clip"
EPOCHS = "train.epochs"
# By the start of the options that need them.
SWITCHES = {
    "lora.": Switch(LORA, "=true (or lora=r16)"),
    "model.arch.": Switch("model.init", "=scratch", lambda init: init == "scratch"),
    "model.tokenizer.vocab_size": Switch("model.tokenizer.train", "=bpe|word|char", lambda kind: kind != "none"),
    LAST_LAYERS: Switch(MODE, "=last_layers", lambda mode: mode == "last_layers"),
    "model.trainable.patterns": Switch(MODE, "=patterns", lambda mode: mode == "patterns"),
    "model.trainable.lisa_": Switch(MODE, "=lisa", lambda mode: mode == "lisa"),
    "optim.min_lr_ratio": Switch("optim.schedule", "=linear or cosine", lambda name: name in ("linear", "cosine")),
    "optim.min_warmup_steps": Switch("optim.warmup_ratio", " > 0"),
    "train.early_stopping.min_delta": Switch("train.early_stopping.patience", " > 0"),
    "generation.num_prompts": Switch("generation.prompts", "=[]", lambda prompts: not prompts),
    CLIP_HIGH: Switch("ppo.loss", "=clip", lambda loss: loss == "clip"),
    "logging.wandb_project": Switch("logging.wandb", "=true"),
    "logging.mlflow_experiment": Switch("logging.mlflow", "=true"),
    "logging.trackio_project": Switch("logging.trackio", "=true"),
}
# Without these, a run would train other weights than the user has asked for.
ESSENTIAL = ("lora.", "model.")
# These values ask for nothing, although they are not the default.
INACTIVE = (("optim.min_warmup_steps", 0), (CLIP_HIGH, None))


def with_lora_on(merged: Merged) -> tuple[Merged, list[str]]:
    """Turn LoRA on if the user sets one of its options later than its switch. Returns the layers, and a note."""
    keys = [key for key in merged.stage.options if key.startswith("lora.") and _is_after(merged, key, LORA)]
    if not keys or option_in(merged.values, LORA):
        return merged, []
    note = f"LoRA is on, since {keys[0]} is set; lora=none turns it off"
    return merged.with_options({LORA: True}, min(map(merged.source, keys))), [note]


def with_iterations_of_epochs(merged: Merged) -> Merged:
    """Let train.epochs replace the default number of iterations, and that of an earlier file. Any other is a limit."""
    key = f"{merged.stage.stage}.num_iterations"
    if not merged.stage.iterates or option_in(merged.values, EPOCHS) is None:
        return merged
    source = merged.source(key)
    is_earlier = source is Source.DEFAULT or merged.position(key) < merged.position(EPOCHS)
    return merged.with_options({key: AUTO}, Source.RULE) if is_earlier and source < Source.ARGUMENT else merged


def unread_options(merged: Merged, is_lenient: bool, is_resumed: bool) -> tuple[list[Problem], list[Problem]]:
    """Return the errors and the warnings about the user's options whose switch is off.

    An argument is always an error. Any other layer is one if the option would change the result of a new run, unless
    several stages share that layer.

    Args:
        is_lenient: See `Draft`.
    """
    defaults = Merged(merged.stage, [layer for layer in merged.layers if layer.is_default]).values
    neutral = neutral_options(merged.checked[0])
    errors: list[Problem] = []
    warnings: list[Problem] = []
    for key, (start, switch) in product(merged.stage.options, SWITCHES.items()):
        # The user's own loss may seem to read the upper clipping range, so no choice of a loss silences it.
        if not (key.startswith(start) and _is_after(merged, key, None if key == CLIP_HIGH else switch.key)):
            continue
        value = option_in(merged.values, key)
        is_default = value == option_in(defaults, key) or (key, value) in INACTIVE
        asks_for_nothing = is_default and not key.startswith(("lora.", LAST_LAYERS))
        if asks_for_nothing or switch.is_on(option_in(merged.values, switch.key)):
            continue
        message = f"is only used with {switch.key}{switch.setting}; set that, or remove this option"
        is_for_others = _is_shared(merged, key) and not key.startswith(ESSENTIAL)
        if merged.source(key) is Source.ARGUMENT:
            errors.append(Problem(key, message))
        elif is_resumed or is_for_others or key in neutral or (is_lenient and switch.key == LORA):
            warnings.append(Unread(key, message))
        else:
            errors.append(Unread(key, message))
    return errors, warnings


def without_shared_clip(merged: Merged) -> Merged:
    """Skip a shared reward.clip together with a shared reward.normalize that does not apply, or it cuts raw scores."""
    is_skipped = _cannot_normalize(merged) and _is_shared(merged, NORMALIZE) and _is_shared(merged, CLIP)
    return merged.with_options({CLIP: None}, Source.RULE) if is_skipped else merged


def unread_normalize(merged: Merged) -> list[Problem]:
    """Reject reward.normalize in a new run that cannot apply it, if the user has asked for it or it has a clip."""
    layer = merged.layer(NORMALIZE)
    if not (layer and _cannot_normalize(merged)) or layer.is_derived or layer.source is Source.REPEATED:
        return []
    is_own = layer.position > 0 and not layer.is_shared
    if not is_own and option_in(merged.values, CLIP) is None:
        return []
    wrong = "scales only reward models here, and reward.sources has none"
    advice = "set reward.normalize=false reward.clip=null, and scale the scores in the source or with its weight"
    return [Unread(NORMALIZE, f"{wrong}; {advice}")]


def _cannot_normalize(merged: Merged) -> bool:
    reward = getattr(merged.checked[0], "reward", None)
    if not (isinstance(reward, RewardConfig) and reward.sources and reward.normalizes_models):
        return False
    return not any(source.is_model for source in reward.sources)


def _is_shared(merged: Merged, key: str) -> bool:
    layer = merged.layer(key)
    return layer is not None and layer.is_shared


def _is_after(merged: Merged, key: str, switch: str | None) -> bool:
    """Return whether the user sets an option later than its switch, which silences its own and all earlier layers."""
    return merged.source(key) in USER and merged.position(key) > (merged.position(switch) if switch else 0)

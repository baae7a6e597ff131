"""The options that are read only if another option, their switch, has a certain value."""

from __future__ import annotations

from collections.abc import Callable
from itertools import product
from typing import Any, NamedTuple

from rlhf_cli.config.choices import Origin
from rlhf_cli.config.defaults_list import NO_CHOICE
from rlhf_cli.config.layers import Layer, Source
from rlhf_cli.config.merge import Merged
from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.options import Unread
from rlhf_cli.options.schema.reward import PpoRewardConfig, RewardConfig
from rlhf_cli.options.schema.upgrade import contains


class Switch(NamedTuple):
    """An option, the value that turns it on as shown in messages, and the test for that value."""

    key: str
    setting: str
    is_on: Callable[[Any], bool] = bool


LORA = "lora.enabled"
MODE = "model.trainable.mode"
LAST_LAYERS = "model.trainable.last_layers"
CLIP_HIGH = "ppo.clip_range_high"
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


def with_lora_on(origin: Origin) -> tuple[Merged, list[str]]:
    """Turn LoRA on if the user sets one of its options, but not its switch. Returns the layers, and a note."""
    merged = origin.merged
    keys = [key for key in merged.stage.options if key.startswith("lora.") and _own_layer(merged, key)]
    if not keys or option_in(merged.values, LORA) or _user_decides(origin, LORA):
        return merged, []
    note = f"LoRA is on, since {keys[0]} is set; lora=none turns it off"
    return merged.with_options({LORA: True}, min(map(merged.source, keys))), [note]


def unread_options(origin: Origin, is_lenient: bool) -> tuple[list[Problem], list[Problem]]:
    """Return the errors and the warnings about the user's options whose switch is off. See `Draft.is_lenient`."""
    merged = origin.merged
    defaults = Merged(merged.stage, [layer for layer in merged.layers if layer.is_default]).values
    errors: list[Problem] = []
    warnings: list[Problem] = []
    for key, (start, switch) in product(merged.stage.options, SWITCHES.items()):
        if not key.startswith(start) or key == switch.key or not (layer := _own_layer(merged, key)):
            continue
        value = option_in(merged.values, key)
        is_default = value == option_in(defaults, key) or (key, value) in INACTIVE
        asks_for_nothing = is_default and not key.startswith(("lora.", LAST_LAYERS))
        if asks_for_nothing or switch.is_on(option_in(merged.values, switch.key)):
            continue
        if key != CLIP_HIGH and _user_decides(origin, switch.key, layer.source):  # an own loss may seem to read it
            continue
        is_essential = key.startswith(ESSENTIAL) or (key == CLIP_HIGH and layer.source is Source.FILE)
        message = f"is only used with {switch.key}{switch.setting}; set that, or remove this option"
        if layer.source is Source.ARGUMENT:
            errors.append(Problem(key, message))
        else:
            (errors if is_essential and not (is_lenient or is_default) else warnings).append(Unread(key, message))
    return errors, warnings


def unread_normalize(config: Any, origin: Origin) -> list[Problem]:
    """Reject reward.normalize on the command line of a new run that cannot apply it.

    In a file it only gets a warning: that may be a released recipe, or the config of a stored run.
    """
    reward = getattr(config, "reward", None)
    if not isinstance(reward, RewardConfig) or isinstance(reward, PpoRewardConfig) or not reward.normalizes_models:
        return []
    layer = origin.merged.layer("reward.normalize")
    is_argument = layer and layer.is_own and layer.source is Source.ARGUMENT
    is_preset = layer and origin.groups.get("reward") == "normalized" and not layer.section
    if not (is_argument or is_preset) or not reward.sources or any(source.is_model for source in reward.sources):
        return []
    wrong = f"in `rlhf {config.stage}` it scales only reward models, and reward.sources has none"
    return [Problem("reward.normalize", f"{wrong}; remove it, and scale the scores in the source or with its weight")]


def _own_layer(merged: Merged, key: str) -> Layer | None:
    layer = merged.layer(key)
    return layer if layer and layer.is_own and contains(layer.values, key.split(".")) else None


def _user_decides(origin: Origin, switch: str, over: Source = Source.FILE) -> bool:
    """Return whether the user has set a switch, or chosen its preset. A file's top level decides only `over` files."""
    layer = origin.merged.layer(switch)
    is_deleted = origin.groups.get(switch.partition(".")[0]) == NO_CHOICE
    if layer is None or is_deleted:
        return is_deleted
    is_set = bool(_own_layer(origin.merged, switch)) or layer.is_deletion or layer.group in origin.groups
    is_typed = layer.source >= Source.ARGUMENT or layer.group in origin.typed_groups
    return is_set and (is_typed or layer.is_for_stage or over is Source.FILE)

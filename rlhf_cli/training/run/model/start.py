"""Load the model that a training stage starts from: full weights, or an adapter and its base.

With lora.enabled=true an adapter is trained further, so the result is again a single adapter on the same base.
Otherwise it is merged into the base, whose weights are then trained. Either way the reference is base plus adapter.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Literal, NamedTuple

import torch
from torch import nn
from transformers import PretrainedConfig, PreTrainedModel

from rlhf_cli.distributed.engine import sharded_loading
from rlhf_cli.distributed.zero_state import saved_shapes
from rlhf_cli.errors import ModelError
from rlhf_cli.models import lora
from rlhf_cli.models.architecture import is_trained_vision, vocab_size
from rlhf_cli.models.classes import is_classifier
from rlhf_cli.models.heads.reward_head import load_reward_model
from rlhf_cli.models.load import grow_embeddings, has_text_only_names, load_config, load_policy, meta_model, read_config
from rlhf_cli.models.lora.merge import merge_adapter
from rlhf_cli.models.lora.plan import describe_targets, resumed_plan
from rlhf_cli.models.lora.rounding import KeptChange, warn_of_lost_change
from rlhf_cli.models.lora.stored import PREFIX, adapter_settings, adapter_shapes, changes_base
from rlhf_cli.models.quantized import is_dequantizable
from rlhf_cli.models.trainable import apply_trainable, matching_patterns
from rlhf_cli.options.automatic.composed import PlannedCommand, planned_command
from rlhf_cli.options.schema import LoadedModelConfig, LoraConfig, RlConfig, SupervisedConfig
from rlhf_cli.store.artifacts import find_readable
from rlhf_cli.store.layout import has_checkpoint


class Start(NamedTuple):
    """What a model is built from.

    Attributes:
        path: The directory or Hub id of full weights.
        revision: Of a Hub id.
        adapter: The directory of an adapter on them.
        trained: The shapes of the parameters in the checkpoint of a resumed run, by their names in the plain model.
            They decide the model's class and which layers train, so that no trained weight is lost.
    """

    path: str
    revision: str | None = None
    adapter: str | None = None
    trained: Mapping[str, Sequence[int]] = {}

    def resuming(self, checkpoint: Path | None, part: str) -> Start:
        """Add the parameters in a part of a checkpoint, if there is one."""
        shapes = {} if checkpoint is None else saved_shapes(checkpoint / part)
        return self._replace(trained={name.removeprefix(PREFIX): shape for name, shape in shapes.items()})


def find_start(path: str | None, revision: str | None, *kinds: str) -> Start:
    """Resolve a run, model or adapter of one of these kinds (by default a policy). Raises ModelError."""
    found = find_readable(str(path), *(kinds or ("policy",)), weights=False)
    return Start(*found.weights(revision), found.path if found.is_adapter else None)


def policy_config(start: Start, settings: LoadedModelConfig) -> PretrainedConfig:
    """The config of the causal LM at `start`."""
    return load_config(start.path, start.revision, settings.trust_remote_code)


def loads_unsharded(start: Start, architecture: PretrainedConfig, settings: LoraConfig) -> bool:
    """Whether the stored weights change before training: they are dequantized, or the start's adapter changes them.

    Under ZeRO-3, each rank then loads all of them into its CPU memory, and the engine shards them.
    """
    by_adapter = start.adapter is not None and (not settings.enabled or changes_base(Path(start.adapter)))
    return by_adapter or is_dequantizable(architecture)


def load_base(
    config: SupervisedConfig | RlConfig,
    start: Start,
    dtype: torch.dtype,
    device: torch.device,
    num_tokens: int | None,
    classifier: bool = False,
    labels: Sequence[str] | None = None,
) -> PreTrainedModel:
    """The plain model for `make_trainable`. Without LoRA, the start's adapter is merged into it. All ranks call it.

    Args:
        config: The stage's config.
        start: What to load.
        dtype: Precision of the weights.
        device: Where they will be trained.
        num_tokens: Size of the tokenizer, to which the embeddings grow.
        classifier: Load a sequence classifier instead of a causal LM.
        labels: The classifier's labels; None for one score.
    """
    settings = replace(config.model, revision=start.revision)
    merges = start.adapter is not None and not config.lora.enabled
    architecture = read_config(start.path, start.revision, settings.trust_remote_code)
    is_unsharded = loads_unsharded(start, architecture, config.lora)
    place = None if is_unsharded and config.deepspeed.zero_stage == 3 else device
    is_text_only = not classifier and has_text_only_names(architecture, start.trained)
    with nullcontext() if is_unsharded else sharded_loading(config.deepspeed, dtype):
        if classifier:
            model = load_reward_model(settings, start.path, dtype, labels, config.train.seed, place, num_tokens)
        else:
            model = load_policy(settings, start.path, dtype, place, num_tokens, is_text_only)
    return _merged(model, str(start.adapter), num_tokens) if merges else model


def make_trainable(
    base: PreTrainedModel,
    config: SupervisedConfig | RlConfig,
    start: Start,
    say: Callable[[str], None],
    num_tokens: int = 0,
    has_new_tokens: bool = False,
    skips_unmatched_patterns: bool = False,
) -> nn.Module:
    """Continue the start's adapter, add a new one, or select the weights to train, and report which.

    Args:
        base: The result of `load_base`, or a classifier on its weights.
        config: The stage's config.
        start: What `base` was loaded from.
        say: Takes the report.
        num_tokens: Size of the tokenizer.
        has_new_tokens: Whether this run adds tokens whose embeddings must be learned; see `train_new_tokens`.
        skips_unmatched_patterns: For a critic, which shares `model.trainable` with the policy but lacks its head.
    """
    settings = config.model
    if not config.lora.enabled:
        trainable = settings.trainable
        if skips_unmatched_patterns:
            trainable = replace(trainable, patterns=matching_patterns(base, trainable.patterns))
        apply_trainable(base, trainable, config.train.seed, settings.train_vision, start.trained)
        return base
    say(f"LoRA: {describe_adapter(base, config, start)}")
    sharding = sharded_loading(config.deepspeed, base.dtype)  # DoRA's initialization then gathers the base's weights
    if start.adapter is None:
        task: Literal["CAUSAL_LM", "SEQ_CLS"] = "SEQ_CLS" if is_classifier(base.config) else "CAUSAL_LM"
        copies = has_new_tokens and lora.needs_embedding_copies(base, config.lora, settings.train_vision, start.trained)
        with sharding:
            return lora.add_lora(
                base, config.lora, task, copies, config.train.seed, settings.train_vision, start.trained
            )
    with sharding:
        model = lora.load_adapter(
            base,
            start.adapter,
            trainable=True,
            trained=start.trained,
            train_vision=settings.train_vision,
            is_start=True,
        )
    if has_new_tokens or vocab_size(model) < num_tokens:
        raise ModelError(
            f"model.path: this run adds tokens, which the adapter {start.adapter} cannot learn. Merge it first"
            f" (rlhf merge-lora merge.adapter={start.adapter}), or set lora.enabled=false"
        )
    lora.set_dropout(model, config.lora.dropout)
    say(f"LoRA: adapts {describe_targets(lora.adapted_names(model))}")
    return model


def describe_adapter(
    base: PreTrainedModel | PretrainedConfig, config: SupervisedConfig | RlConfig, start: Start
) -> str:
    """One line on the adapter that a run with lora.enabled=true trains."""
    if start.adapter is not None:
        _check_adapts_vision(start.adapter, config.model.train_vision)
        stored = adapter_settings(Path(start.adapter))
        size = f"rank {stored.r}, alpha {stored.lora_alpha:g}" if hasattr(stored, "lora_alpha") else "size"
        return f"continues {start.adapter} with its own targets and {size}; of the lora options only dropout applies"
    resumed = planned_command.get(PlannedCommand(resumed=Path(config.run_dir or "").expanduser())).resumed
    if isinstance(base, PretrainedConfig) and resumed and has_checkpoint(resumed):
        return "continues the adapter of its checkpoint"
    settings = config.lora
    model = meta_model(base) if isinstance(base, PretrainedConfig) else base
    plan = resumed_plan(model, settings, config.model.train_vision, start.trained)
    variants = [name for name, is_on in (("rsLoRA", settings.use_rslora), ("DoRA", settings.use_dora)) if is_on]
    line = ", ".join([f"rank {settings.r}", f"alpha {settings.alpha:g}", *variants]) + f" on {plan.summary()}"
    if settings.dropout and plan.parameters:
        line += f"; lora.dropout does not apply to {describe_targets(plan.parameters)}"
    return line


def _check_adapts_vision(adapter: str, train_vision: str) -> None:
    """Raise ModelError if an adapter that is continued lacks the layers that model.train_vision asks for."""
    names = [name for name in adapter_shapes(Path(adapter)) if is_trained_vision(name, train_vision)]
    if train_vision == "all":
        names = [name for name in names if not is_trained_vision(name, "connector")]
    if train_vision != "none" and not names:
        raise ModelError(
            f"model.train_vision: got {train_vision}, but the adapter {adapter}, which this run continues, lacks those"
            f" layers. Merge it first (rlhf merge-lora merge.adapter={adapter}), or set lora.enabled=false"
        )


def load_reference(
    start: Start,
    settings: LoadedModelConfig,
    dtype: torch.dtype,
    device: torch.device | None,
    num_tokens: int,
    merge: bool = True,
) -> nn.Module:
    """A causal LM that is not trained, with the start's adapter.

    Args:
        start: What to load.
        settings: How to load it.
        dtype: Precision of the weights.
        device: None for the CPU.
        num_tokens: Size of the tokenizer.
        merge: False keeps the adapter separate, so that the model rounds exactly as a policy that continues it.
    """
    settings = replace(settings, revision=start.revision)
    model = load_policy(settings, start.path, dtype, device, num_tokens)
    if start.adapter is None:
        return model
    if merge and settings.quantization == "none":
        return _merged(model, start.adapter, num_tokens)
    return lora.load_adapter(model, start.adapter)


def _merged(base: PreTrainedModel, adapter: str, num_tokens: int | None) -> PreTrainedModel:
    kept = KeptChange()
    merged = merge_adapter(lora.load_adapter(base, adapter, full_precision=True, is_start=True), kept=kept)
    warn_of_lost_change(kept.fraction, adapter, "model.dtype=fp32 keeps it")
    grow_embeddings(merged, num_tokens or 0)  # the adapter may have brought embeddings without this run's new tokens
    return merged

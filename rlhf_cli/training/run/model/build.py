"""What the model of a supervised stage starts from, and what the stage changes in it."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import nn
from transformers import PretrainedConfig, PreTrainedModel

from rlhf_cli.common.presence import is_dir
from rlhf_cli.data.arrays import ComparisonRows, TokenRows
from rlhf_cli.errors import ModelError
from rlhf_cli.models.architecture import context_length, grow_vocab_size
from rlhf_cli.models.heads import reward_head
from rlhf_cli.models.internals.of_transformers import set_commit_hash
from rlhf_cli.models.load import make_config, new_model, resolve_dtype
from rlhf_cli.models.router import router_loss_coef
from rlhf_cli.options.schema import SupervisedConfig
from rlhf_cli.options.schema.data import TokenSourceConfig
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.prepare import ModelSpec
from rlhf_cli.training.run.model.start import Start, find_start, load_base, policy_config
from rlhf_cli.training.run.model.stored_head import check_start, keep_score_scale
from rlhf_cli.training.run.model.untrained_tokens import train_new_tokens, train_untrained_tokens
from rlhf_cli.training.run.session import Run

OPTIMIZER = "optimizer"  # a checkpoint's directory of trained parameters
WEIGHTS = "weights"  # a checkpoint's directory of whole weights (LISA)


def model_config(
    config: SupervisedConfig, bundle: TokenizerBundle, labels: tuple[str, ...] | None = None
) -> PretrainedConfig:
    """The transformers config of the model to be trained. labels: of a classifier; None = one score (rm)."""
    settings = config.model
    if settings.init == "scratch":
        architecture = make_config(settings.arch, bundle.tokenizer, config.data.max_length)
    else:
        start = model_start(config)
        if config.HAS_SCORE_HEAD:
            path = str(settings.path)
            reward_head.check_head_kind(config.has_pooled_head, path, settings.revision, settings.trust_remote_code)
            architecture = reward_head.load_reward_config(start.path, start.revision, settings.trust_remote_code)
            check_start(settings, architecture)
        else:
            architecture = policy_config(start, settings)
        grow_vocab_size(architecture, len(bundle.tokenizer))
    router_loss_coef(architecture, settings.router_aux_loss_coef)  # so that a dry run rejects what the run would
    return reward_head.reward_config(architecture, labels) if config.HAS_SCORE_HEAD else architecture


def model_start(config: SupervisedConfig) -> Start:
    """The weights, and perhaps the adapter, that model.path names."""
    return find_start(config.model.path, config.model.revision, *config.start_kinds)


def model_spec(
    config: SupervisedConfig,
    bundle: TokenizerBundle,
    rows: TokenRows | ComparisonRows | None,
    labels: tuple[str, ...] | None,
    run: Run,
    checkpoint: Path | None,
) -> ModelSpec:
    """Describe the stage's model for `prepare_trained`.

    Args:
        rows: The training data; None if the model is only saved.
        labels: The labels of a classifier; None for any other model.
        checkpoint: The checkpoint to resume from. With LISA it has the full model, whose frozen blocks were trained.
    """
    settings = config.model
    device = run.ranks.device
    dtype = resolve_dtype(settings.dtype, device)
    is_in_checkpoint = checkpoint is not None and is_dir(checkpoint / WEIGHTS)
    if checkpoint is not None and is_in_checkpoint:
        start = Start(str(checkpoint / WEIGHTS / "model")).resuming(checkpoint, OPTIMIZER)
    else:
        start = Start("") if settings.init == "scratch" else model_start(config).resuming(checkpoint, OPTIMIZER)

    def load() -> PreTrainedModel:
        if is_in_checkpoint:
            model = load_base(config, start, dtype, device, None, config.HAS_SCORE_HEAD, labels)
            _point_to_base(model.config, config)
        elif settings.init == "scratch":
            model = _random_model(config, bundle, labels, dtype)
        else:
            model = load_base(config, start, dtype, device, len(bundle.tokenizer), config.HAS_SCORE_HEAD, labels)
        if config.HAS_SCORE_HEAD and settings.init != "scratch":
            if checkpoint is None and (
                about := reward_head.describe_stored_head(str(settings.path), settings.revision)
            ):
                run.say(f"head: {about}")
            if rows is not None:
                check_start(settings, model.config)  # the files of a Hub model show its head only now
            keep_score_scale(settings, model.config, run)
        if config.has_pooled_head:
            reward_head.use_pooled_head(model, config.train.seed)
        if rows is not None:
            check_rows(model.config, config.data)
        return model

    def train_token_rows(model: nn.Module) -> None:
        if config.lora.enabled and bundle.new_tokens:
            train_new_tokens(model, settings.tokenizer.extra_tokens, bundle.tokenizer)
        if not config.HAS_SCORE_HEAD:
            train_untrained_tokens(model, config, rows, bundle.tokenizer, run, resumes=checkpoint is not None)

    resumed = checkpoint and checkpoint / OPTIMIZER
    return ModelSpec("model", start, load, train_token_rows, resumed, config.HAS_SCORE_HEAD, bundle.new_tokens > 0)


def _random_model(
    config: SupervisedConfig, bundle: TokenizerBundle, labels: tuple[str, ...] | None, dtype: torch.dtype
) -> PreTrainedModel:
    """Create the model of model.init=scratch."""
    attention = config.model.attn_implementation
    kernel = None if attention == "auto" else attention
    architecture = model_config(config, bundle, labels)
    if config.HAS_SCORE_HEAD:
        return reward_head.new_reward_model(architecture, labels, dtype, config.train.seed, kernel)
    return new_model(architecture, dtype, config.train.seed, kernel)


def _point_to_base(architecture: PretrainedConfig, config: SupervisedConfig) -> None:
    """Make a model from a checkpoint inherit the files of the run's base, which outlives the checkpoint."""
    base = Start("") if config.model.init == "scratch" else model_start(config)
    architecture.name_or_path = base.path
    set_commit_hash(architecture, base.revision)


def check_rows(architecture: PretrainedConfig, data: TokenSourceConfig, key: str = "data") -> None:
    """Raise ModelError if rows may exceed the context length. key: the section of the options `data`."""
    positions, longest = context_length(architecture), data.max_length
    if longest > positions:
        raise ModelError(f"{key}.max_length: {longest} exceeds the model's context length of {positions}; lower it")

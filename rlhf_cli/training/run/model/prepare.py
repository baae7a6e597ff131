"""Take a model from its files to its first forward pass. Every trained model and every reference is prepared here."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import torch
from torch import nn
from transformers import PreTrainedModel

from rlhf_cli.distributed import zero_state
from rlhf_cli.distributed.engine import Engine, make_engine, param_groups
from rlhf_cli.distributed.frozen import FrozenModel, Placement, load_frozen
from rlhf_cli.distributed.ranks import LOADING, first_problem, memory_phase
from rlhf_cli.distributed.tiled_mlp import enable_tiled_mlp
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.compiled.probe import compile_model, compile_sampling, wants_compiling
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.heads.reward_head import enable_scores
from rlhf_cli.models.layout.documents import documents_min_length, use_documents
from rlhf_cli.models.load import resolve_dtype, turn_off_dropout
from rlhf_cli.models.lora import set_dropout
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.models.router import enable_router_loss
from rlhf_cli.models.trainable import count_parameters
from rlhf_cli.models.vision.inputs import enable_images
from rlhf_cli.options.schema import OptimConfig, RlConfig
from rlhf_cli.training.run.data.images import check_image_inputs
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.attention import prepare_attention
from rlhf_cli.training.run.model.expert_adapters import factor_if_all_agree, prepare_expert_adapters, why_not_factored
from rlhf_cli.training.run.model.start import Start, make_trainable
from rlhf_cli.training.run.model.writer import ModelWriter
from rlhf_cli.training.run.session import Run, TrainingConfig


class ModelSpec(NamedTuple):
    """What distinguishes one trained model from another.

    Attributes:
        name: Its role, for messages.
        load: Returns the plain model of `start`, without adapters.
        adjust: The stage's own changes to the weights that are trained.
        resumed: The directory of its optimizer state in the checkpoint that the caller will load.
        origin: What the user is told that it starts from.
    """

    name: str
    start: Start
    load: Callable[[], PreTrainedModel]
    adjust: Callable[[nn.Module], None]
    resumed: Path | None
    has_score_head: bool = False
    has_new_tokens: bool = False
    is_critic: bool = False
    origin: str = ""


class TrainedModel(NamedTuple):
    engine: Engine
    writer: ModelWriter
    is_compiled: bool


@memory_phase(LOADING)
def prepare_trained(spec: ModelSpec, bundle: TokenizerBundle, run: Run[TrainingConfig]) -> TrainedModel:
    """Load a model and make it ready to train. All ranks call it. Raises ModelError."""
    config = run.config
    settings = config.model
    device = run.ranks.device
    is_rl = isinstance(config, RlConfig)

    # 1. Weights and adapters. They come first, since a reference that copies them must not inherit the later steps.
    model = load_trainable(spec, bundle, run)
    prepare_expert_adapters(model, run)
    trainable, total = count_parameters(model)
    precision = str(resolve_dtype(settings.dtype, device)).removeprefix("torch.")
    counts = f"{trainable:,} of {total:,} parameters are trained ({trainable / total:.2%}), {precision}"
    run.say(f"{spec.name}: {spec.origin}; {counts}" if spec.origin else f"{spec.name}: {counts}")

    # 2. Recomputation. It gives a vision tower hooks, which step 3 removes.
    if settings.gradient_checkpointing:
        enable_gradient_checkpointing(plain_model(model), settings.recomputed_fraction)
    if settings.tiled_mlp:
        enable_tiled_mlp(model)

    # 3. The inputs and outputs of the forward pass, and its dropout, which decides what step 5 can fuse.
    if not spec.is_critic:
        enable_router_loss(model, settings.router_aux_loss_coef, run.say)
    (enable_scores if spec.has_score_head else enable_loss)(model)
    enable_images(model, bundle.used_processor, settings.train_vision != "none", is_sampled=is_rl)
    saved_config = turn_off_dropout(model) if isinstance(config, RlConfig) or config.disables_dropout else None
    if saved_config is not None and config.lora.enabled and not is_rl:  # PPO's ratio needs the adapter's off too
        set_dropout(model, config.lora.dropout)

    # 4. DeepSpeed. It fixes which parameters train, and only now are they all on the device, where the rest is probed.
    optim = config.optim
    if isinstance(config, RlConfig) and spec.is_critic:
        optim = replace(optim, lr=config.models.critic_lr or optim.lr)
    engine = new_engine(model, optim, None if spec.resumed is None else zero_state.saved_steps(spec.resumed), run)

    # 5. Compiled kernels, for the layers as they are by now.
    is_compiled = wants_compiling(settings.compile, device) and compile_model(
        model, engine.forward, device, run.say, spec.name, engine.unhooked, first_problem
    )
    if is_compiled and isinstance(config, RlConfig) and config.generation.engine == "own" and not spec.is_critic:
        compile_sampling(engine.unhooked, device, first_problem)

    # 6. Attention, last, so that its probes run the code that will train.
    if not spec.is_critic:
        run.update_manifest(compiled=is_compiled)
        check_image_inputs(model, engine.forward, run.ranks)
    packing_key = "ppo.ptx.data.packing" if is_rl else "data.packing"
    prepare_attention(model, engine.forward, run, spec.name, config.packs_rows and not spec.is_critic, packing_key)

    base = spec.start.path if config.lora.enabled else None
    writer = ModelWriter(bundle, base, saved_config, is_reward_model=spec.has_score_head and not spec.is_critic)
    return TrainedModel(engine, writer.with_base_digests(run.ranks), is_compiled)


def prepare_frozen(
    name: str,
    load: Callable[[torch.device], nn.Module],
    placement: Placement,
    compiles: bool,
    bundle: TokenizerBundle,
    run: Run[TrainingConfig],
    copy_of: nn.Module | None = None,
) -> FrozenModel:
    """Take a reference or a teacher through steps 1, 3, 5 and 6 of `prepare_trained`. All ranks call it.

    Args:
        load, placement: See `load_frozen`.
        copy_of: A prepared policy of the same weights. Its layouts are taken over, so that both round alike.
    """
    obstacles: list[str | None] = []

    def load_extended(device: torch.device) -> nn.Module:
        model = load(device)
        obstacles.append(why_not_factored(model, run))  # while its parameters have their shapes
        enable_loss(model)
        enable_images(model, bundle.used_processor, is_sampled=isinstance(run.config, RlConfig))
        return model

    frozen = load_frozen(load_extended, placement, run.ranks)
    factor_if_all_agree(frozen.module, obstacles[0], run)
    with frozen.gathered() as model:
        if compiles:
            compile_model(model, model, run.ranks.device, run.say, name, agree=first_problem)
        if copy_of is None:
            prepare_attention(model, model, run, name)
        else:
            use_documents(model, documents_min_length(copy_of))
    return frozen


def load_trainable(spec: ModelSpec, bundle: TokenizerBundle, run: Run[TrainingConfig]) -> nn.Module:
    """Return the model with its adapters and with `requires_grad` set, which is all that saving it needs."""

    def say(line: str) -> None:
        run.say(f"{spec.name}: {line}" if spec.is_critic else line)

    num_tokens = 0 if spec.is_critic else len(bundle.tokenizer)  # a critic may lack rows; see models/sampled_ids.py
    model = make_trainable(spec.load(), run.config, spec.start, say, num_tokens, spec.has_new_tokens, spec.is_critic)
    spec.adjust(model)
    return model


def new_engine(
    model: nn.Module, optim: OptimConfig, steps: Mapping[str, int] | None, run: Run[TrainingConfig]
) -> Engine:
    """Put a model under DeepSpeed, in training mode, without which it would recompute nothing.

    Args:
        steps: See `param_groups`.
    """
    config = run.config
    groups = param_groups(model, optim.weight_decay, steps)
    dtype = resolve_dtype(config.model.dtype, run.ranks.device)
    engine = make_engine(model, groups, optim, config.deepspeed, dtype, run.ranks, run.recomputation)
    model.train()
    return engine

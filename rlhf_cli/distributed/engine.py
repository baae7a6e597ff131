"""Models under training with DeepSpeed ZeRO.

Only files in this directory know DeepSpeed. When an upgrade breaks what they assume about its private parts,
tests/distributed/test_engine.py and tests/distributed/test_zero_state.py fail.
"""

from __future__ import annotations

import gc
import importlib
import logging
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import deepspeed as ds
import torch
from deepspeed.accelerator import cuda_accelerator, get_accelerator
from deepspeed.runtime import compiler
from deepspeed.runtime.keep_in_fp32 import keep_in_fp32_pattern
from deepspeed.runtime.zero.config import DeepSpeedZeroConfig
from deepspeed.runtime.zero.offload_config import OffloadStateTypeEnum
from deepspeed.runtime.zero.partition_parameters import ZeroParamStatus
from pydantic import ValidationError
from torch import nn
from torch.profiler import record_function

from rlhf_cli.distributed import in_place
from rlhf_cli.distributed.gradient_buffers import GradientBuffers
from rlhf_cli.distributed.ranks import SAVING, Ranks, any_rank, memory_phase, sum_over_ranks
from rlhf_cli.distributed.recomputation import Recomputation
from rlhf_cli.distributed.tiled_mlp import gather_once_for_all_tiles
from rlhf_cli.errors import ConfigError, ModelError, Problem
from rlhf_cli.models.architecture import hidden_size, tower_parameters
from rlhf_cli.models.compiled.forwards import using_kernels
from rlhf_cli.models.expert_weights import ExpertWeights
from rlhf_cli.models.internals.of_transformers import transposing_by_shape
from rlhf_cli.models.lora import shared_copy
from rlhf_cli.models.memory.estimate import SPARE, shares_master_weights, steps_in_place
from rlhf_cli.models.recomputation import PlannedRecomputation
from rlhf_cli.models.token_rows import ROWS
from rlhf_cli.models.vision.inputs import FEATURES, IMAGES, vision_of
from rlhf_cli.node.host_memory import release_freed_memory
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.options.schema import DeepspeedConfig, OptimConfig
from rlhf_cli.options.schema.options import AUTO

# Trained parameters from which returning freed memory at each optimizer step costs little time beside the step itself.
LARGE_ON_CPU = 64_000_000
LEFTOVERS = ("pre_bwd_fn", "post_bwd_fn", "_z3_optimizer")  # what ZeRO-3 leaves on modules and parameters


class Engine:
    """A model under training, sharded as its ZeRO stage says. Made by make_engine.

    Every rank must call forward, backward and step equally often, or all of them wait for each other.
    """

    def __init__(self, inner: Any, unhooked: nn.Module, ranks: Ranks, shares_masters: bool, is_in_place: bool):
        self.inner = inner
        self.unhooked = unhooked  # the same parameters in modules without DeepSpeed's hooks
        self.ranks = ranks
        self.shares_masters = shares_masters  # the weights are their own master weights
        self.is_in_place = is_in_place  # a step copies no gradients
        self.recomputation: Recomputation | None = None  # None if all passes recompute the same blocks
        self._experts = ExpertWeights(inner.module)
        self._gradient_buffers = GradientBuffers(inner.optimizer) if self.zero_stage == 3 else None
        self._has_gradients = False
        self.skipped = False  # whether the last step left the weights alone, because its gradient was not finite

    @property
    def module(self) -> nn.Module:
        """The model that was passed in. Under ZeRO-3 its parameters are placeholders outside of a forward pass."""
        return self.inner.module

    @property
    def zero_stage(self) -> int:
        """The ZeRO stage that runs: 1, 2 or 3."""
        return int(self.inner.zero_optimization_stage())

    @property
    def scales_loss(self) -> bool:
        """Whether a step with an infinite gradient is the fp16 loss scaler at work, and no failure."""
        return bool(self.inner.fp16_enabled())

    @record_function("forward")
    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Call the model. The ranks of a sequence-parallel group pass the same inputs, and get the same output."""
        if self.ranks.sequence is not None:
            kwargs.setdefault("sequence_group", self.ranks.sequence)
        if self.recomputation is not None and torch.is_grad_enabled():
            self.recomputation.prepare(kwargs)
        vision = vision_of(self.module)
        if self.zero_stage == 3 and vision is not None and vision.frozen is not None:
            # Ranks have different numbers of new images, so the tower runs without DeepSpeed's hooks.
            images = kwargs.pop(IMAGES, ())
            is_needed = any_rank(not vision.frozen.has_all(images))
            with gathered(tower_parameters(self.unhooked).values() if is_needed else ()):
                kwargs[FEATURES] = vision.features(self.unhooked, images)
        with self._experts.saving_references():
            output = self.inner(*args, **kwargs)
        if self.zero_stage == 3 and not torch.is_grad_enabled():
            self._release_gathered()
        return output

    def _release_gathered(self) -> None:
        """Free the weights that ZeRO-3 has kept or begun to gather for a backward pass that does not come."""
        self.inner.optimizer.parameter_offload.get_param_coordinator()._clean_inflight_param_registry()
        parameter: Any
        for parameter in self.module.parameters():
            is_needed = parameter.ds_persist or parameter.ds_active_sub_modules
            if parameter.ds_status == ZeroParamStatus.AVAILABLE and not is_needed:
                parameter.partition()

    @record_function("backward")
    def backward(self, loss: torch.Tensor) -> None:
        """Add the gradient of loss () to what has gathered since the last step.

        loss: this rank's share of a sum over the global batch (token losses / number of tokens of ALL ranks). Any
        number of backward calls may come before a step, as long as it is the same on every rank. Every trainable
        parameter has to take part in the first one.
        """
        if self._gradient_buffers is not None and not self._has_gradients:
            self._gradient_buffers.allocate()
        # DeepSpeed averages over ranks, and a share of a sum wants adding up.
        self.inner.backward(loss * self.ranks.world_size, scale_wrt_gas=False)
        if not self._has_gradients:  # they were just allocated between the freed activations, which fragments those
            self._release_cpu_memory()
        self._has_gradients = True

    @record_function("optimizer step")
    def step(self, lr: float) -> torch.Tensor:
        """Clip, update every parameter with this learning rate, and clear the gradient.

        Returns the norm of the global gradient before clipping, for `read_step`. It is infinite if `skipped` is set,
        and nothing was changed. With fp16 that is the loss scaler at work; otherwise something broke.
        """
        for group in self.inner.optimizer.param_groups:
            group["lr"] = lr
        self._release_cpu_memory()
        self.inner.step()
        if self._gradient_buffers is not None:
            self._gradient_buffers.release()
        self._has_gradients = False
        self._release_cpu_memory()
        self.skipped = not self.inner.was_step_applied()
        norm = torch.as_tensor(torch.inf if self.skipped else self.inner.get_global_grad_norm(), dtype=torch.float64)
        return norm.detach().reshape(()).to(self.ranks.device, non_blocking=True)

    def _release_cpu_memory(self) -> None:
        """A step's model-sized buffers and the activations rarely fit into each other's freed memory."""
        if self.ranks.device.type == "cpu" and not self.is_in_place:
            trained = sum(full_shape(p).numel() for p in self.module.parameters() if p.requires_grad)
            if trained >= LARGE_ON_CPU:
                release_freed_memory()

    def destroy(self) -> None:
        """Take DeepSpeed off the model, which can be passed to make_engine again (with ZeRO-3 it stays sharded).

        Frees master weights and Adam's moments, even while somebody still holds this engine. Nothing else may be called
        afterwards.
        """
        inner, model = self.inner, self.module
        self.inner = self.unhooked = None  # type: ignore[assignment]
        self._gradient_buffers = None
        self.recomputation = None
        inner.destroy()
        # What it leaves on the model would keep all of it alive, and have the next engine's backward pass run by it.
        for owner in [*model.modules(), *model.parameters()]:
            for name in LEFTOVERS:
                vars(owner).pop(name, None)
        del inner
        gc.collect()
        if self.ranks.device.type == "cuda":
            torch.cuda.empty_cache()


def read_step(
    sums: Mapping[str, torch.Tensor], norms: Mapping[str, torch.Tensor]
) -> tuple[dict[str, float], dict[str, float]]:
    """Add up the scalars of all ranks, and read them with the gradient norms, in one wait."""
    totals = sum_over_ranks(torch.stack(list(sums.values())))
    values = torch.cat([totals.double(), torch.stack(list(norms.values()))]).tolist()
    return dict(zip(sums, values[: len(sums)], strict=True)), dict(zip(norms, values[len(sums) :], strict=True))


def make_engine(
    model: nn.Module,
    groups: list[dict[str, Any]],
    optim: OptimConfig,
    deepspeed: DeepspeedConfig,
    dtype: torch.dtype,
    ranks: Ranks,
    recomputation: PlannedRecomputation | None = None,
) -> Engine:
    """Put a model under DeepSpeed with AdamW over groups (from param_groups).

    Weights are the same on every rank afterwards (rank 0's count). A model made at random should be made in full on
    every rank, without deepspeed.zero.Init: that shards modules while they are being built, before the model's own
    initialisation reaches them. In low precision the optimizer keeps fp32 master weights and accumulates gradients in
    fp32. The ranks sum them in the model's dtype, unless DeepSpeed's `communication_data_type` names another.
    Raises ModelError for fp16 where the device has none (most CPUs).
    """
    assert groups, "no parameter is trainable"
    if dtype == torch.float16 and not get_accelerator().is_fp16_supported():
        raise ModelError(f"model.dtype: fp16 does not run on this {ranks.device.type}; use bf16 or fp32")
    prepare_deepspeed()
    config = ds_config(deepspeed, dtype, optim.max_grad_norm)
    if automatic := [key for key, value in config["zero_optimization"].items() if value == AUTO]:
        sized = deepspeed.sized_zero(hidden_size(model))
        config["zero_optimization"] |= {key: sized[key] for key in automatic}
    # By default ZeRO-3 gathers some MoE blocks as a whole, which fails in the backward pass if their input needs no
    # gradient. Stacked experts do not need it: every rank calls the same modules.
    config["zero_optimization"].setdefault("leaf_module", {"classes": []})
    is_in_place = steps_in_place(deepspeed, dtype, ranks.world_size)
    _tune_zero(config["zero_optimization"], groups, is_in_place)
    unhooked = model
    if config["zero_optimization"]["stage"] == 3:
        _shard(model, config, dtype, ranks.device)
        unhooked = shared_copy(model)
    optimizer = torch.optim.AdamW(
        groups, lr=optim.lr, betas=(optim.betas[0], optim.betas[1]), eps=optim.eps, fused=True
    )
    inner, *_ = ds.initialize(model=model, optimizer=optimizer, config=config)
    if config["zero_optimization"]["stage"] == 3:
        gather_once_for_all_tiles(model)
    shares_masters = shares_master_weights(deepspeed, dtype)
    if shares_masters:
        in_place.share_master_weights(inner.optimizer)
    if is_in_place:
        in_place.step_in_place(inner)
        release_freed_memory()  # DeepSpeed's start leaves three times the weights, more than a step ever reuses
    engine = Engine(inner, unhooked, ranks, shares_masters, is_in_place)
    if recomputation is not None:
        engine.recomputation = Recomputation(inner, recomputation)
    return engine


def _shard(model: nn.Module, config: dict[str, Any], dtype: torch.dtype, device: torch.device) -> None:
    """Shard a model as it moves to the device, one parameter at a time. `ds.initialize` would first move all of it.

    That takes a model with one sharded parameter for a finished one. It shards those that were added after loading
    (adapters, heads), but neither casts them nor moves buffers.
    """
    offload = DeepSpeedZeroConfig(**config["zero_optimization"]).offload_param
    is_offloaded = offload is not None and offload.device != "none"  # then all parameters must have one dtype
    in_fp32 = None if is_offloaded else keep_in_fp32_pattern(model, None, dtype)
    for name, parameter in model.named_parameters():
        if not hasattr(parameter, "ds_id") and parameter.is_floating_point() and not (in_fp32 and in_fp32.search(name)):
            parameter.data = parameter.data.to(dtype)
    move_buffers(model, device)
    if not any(hasattr(parameter, "ds_id") for parameter in model.parameters()):
        ds.zero.Init(module=model, config_dict_or_path=config, dtype=dtype)


def param_groups(model: nn.Module, weight_decay: float, steps: Mapping[str, int] | None = None) -> list[dict[str, Any]]:
    """The trainable parameters as AdamW groups: matrices decay; biases and norms (fewer than two dimensions) do not.
    Nor do replaced token rows, which would shrink while the frozen rows around them stay.

    steps: Adam steps that parameters bring along by name (see zero_state); others count from 0. DeepSpeed keeps one
    step count per group, so each count gets groups of its own.
    """
    groups: dict[tuple[bool, int], list[nn.Parameter]] = {}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            is_exempt = len(full_shape(parameter)) < 2 or name.rpartition(".")[2] == ROWS
            groups.setdefault((is_exempt, (steps or {}).get(name, 0)), []).append(parameter)
    return [
        {"params": parameters, "weight_decay": 0.0 if is_exempt else weight_decay}
        for (is_exempt, _), parameters in sorted(groups.items())
    ]


def full_shape(parameter: Any) -> torch.Size:
    """The shape of the whole parameter, also where this rank has an empty placeholder (ZeRO-3)."""
    return getattr(parameter, "ds_shape", parameter.shape)


@contextmanager
def sharded_loading(deepspeed: DeepspeedConfig, dtype: torch.dtype) -> Iterator[None]:
    """Around from_pretrained and resize_token_embeddings: under ZeRO-3 each rank keeps only its share of the weights.

    transformers looks for a living HfDeepSpeedConfig. With other stages this does nothing.
    """
    if deepspeed.zero_stage != 3:
        yield
        return
    prepare_deepspeed()
    from transformers.integrations import HfDeepSpeedConfig
    from transformers.integrations.deepspeed import unset_hf_deepspeed_config

    alive = HfDeepSpeedConfig(ds_config(deepspeed, dtype, max_grad_norm=0.0))
    try:
        with transposing_by_shape(full_shape):
            yield
    finally:
        unset_hf_deepspeed_config()
        del alive


# --- gathered weights


def has_room_to_gather(engine: Engine) -> bool:
    """Whether every GPU can hold all weights of a sharded model beside what it holds now. All ranks call it."""
    sharded: list[Any] = [p for p in engine.module.parameters() if hasattr(p, "ds_id")]
    if not sharded or engine.ranks.device.type != "cuda":
        return True
    torch.cuda.empty_cache()
    free, total = torch.cuda.mem_get_info(engine.ranks.device)
    return not any_rank(sum(p.ds_numel * p.itemsize for p in sharded) > free - SPARE * total)


@contextmanager
def gathered(parameters: Iterable[torch.Tensor]) -> Iterator[None]:
    """Under ZeRO-3 these parameters have all of their elements inside; elsewhere this does nothing.

    All ranks enter and leave. It may be entered again inside; nothing may be changed there, and no engine called.
    """
    sharded = [p for p in parameters if getattr(p, "ds_status", ZeroParamStatus.AVAILABLE) != ZeroParamStatus.AVAILABLE]
    with ds.zero.GatheredParameters(sharded, modifier_rank=None):
        yield


@memory_phase(SAVING)
def gathered_state_dict(engine: Engine, only_trainable: bool = False) -> dict[str, torch.Tensor]:
    """Gathered weights and persistent buffers by name, on the CPU of rank 0; nothing on the others. All ranks call it.

    Names that share a weight (tied embeddings) have the very same tensor.
    """
    found: dict[str, torch.Tensor] = {}
    first_names: dict[int, str] = {}  # by the identity of a parameter or buffer
    for name, value in engine.module.state_dict(keep_vars=True).items():
        if not isinstance(value, torch.Tensor) or (only_trainable and not value.requires_grad):
            continue
        first = first_names.setdefault(id(value), name)
        if first == name:
            with gathered([value]):  # one after the other: no GPU has room for all
                if engine.ranks.is_main:
                    found[name] = value.detach().to("cpu", copy=True).contiguous()
        elif engine.ranks.is_main:
            found[name] = found[first]
    return found


@contextmanager
def gathered_for_generation(engine: Engine) -> Iterator[nn.Module]:
    """The model in evaluation mode with gathered weights, for many forward passes that ranks need not make in step.

    Under ZeRO-3 the weights are gathered once, and the yielded modules carry none of DeepSpeed's hooks: those would
    gather layer by layer, and ranks that stop at different lengths would hang. Weights must not be changed inside.
    """
    module = engine.unhooked
    was_training = module.training
    module.eval()
    try:
        with gathered(module.parameters()), using_kernels(compiled=False):
            yield module
    finally:
        module.train(was_training)


@contextmanager
def offloaded(engine: Engine) -> Iterator[None]:
    """Inside, the optimizer state is in CPU memory, and under ZeRO-2 also the trained weights.

    The engine must not be used inside. Views of its state (`zero_state.fragments`) are invalid afterwards.
    """
    states = set(OffloadStateTypeEnum)
    if engine.zero_stage == 3:
        # They are only 1/N of the model, and DeepSpeed's layout for them assumes one group that has all parameters.
        states.remove(OffloadStateTypeEnum.lp_params)
        states -= {OffloadStateTypeEnum.lp_grads, OffloadStateTypeEnum.contiguous_grad_buffer}  # see GradientBuffers
    if engine.shares_masters:  # DeepSpeed would move them apart from the weights, as a second copy
        states.remove(OffloadStateTypeEnum.hp_params)
        in_place.unshare_master_weights(engine.inner.optimizer)
    # ZeRO-3 accepts only its own Adam, although it relies on nothing but the names of the moments.
    fused_adam = ds.ops.adam.fused_adam
    own_class = fused_adam.FusedAdam
    fused_adam.FusedAdam = torch.optim.AdamW
    try:
        pins = engine.ranks.device.type == "cuda" and fast_paths.are_on
        engine.inner.offload_states(include=states, pin_memory=pins)
    finally:
        fused_adam.FusedAdam = own_class
    try:
        yield
    finally:
        engine.inner.reload_states()
        if engine.shares_masters:
            in_place.share_master_weights(engine.inner.optimizer)


def move_buffers(model: nn.Module, device: torch.device) -> None:
    """Move a model's buffers, and nothing else, to a device."""
    for buffer in model.buffers():
        buffer.data = buffer.data.to(device)


# --- settings


def ds_config(deepspeed: DeepspeedConfig, dtype: torch.dtype, max_grad_norm: float) -> dict[str, Any]:
    """DeepSpeed's JSON: the user's, plus what this program owns (schema: DeepspeedConfig.OWNED).

    Raises ConfigError for settings that DeepSpeed does not take.
    """
    config = {
        # DeepSpeed's own speed figure makes the host wait for the GPU before every forward pass.
        "timers": {"throughput": {"enabled": False}},
        **deepspeed.json,
        # Plain data parallelism gives no gradient norm in fp32 and keeps no master weights in bf16. Stage 1 does the
        # same arithmetic with both, and costs no more communication.
        "zero_optimization": deepspeed.zero | {"stage": max(1, deepspeed.zero_stage)},
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": 1,
        # The number of micro-batches differs from step to step, and `step` alone says when one is complete.
        "managed_gradient_accumulation": False,
        "gradient_clipping": max_grad_norm,
        "bf16": {"enabled": dtype == torch.bfloat16},
        "fp16": {"enabled": dtype == torch.float16},
        "data_types": {"grad_accum_dtype": "fp32"},
        "zero_allow_untested_optimizer": True,
        # torch's AdamW steps on the CPU too, without compiling an operator first.
        "zero_force_ds_cpu_optimizer": False,
    }
    try:
        ds.DeepSpeedConfig(config)
    except ValidationError as error:  # of one section; the places in it do not say which
        problems = []
        for wrong in error.errors():
            section = next(
                key for key, values in config.items() if isinstance(values, dict) and wrong["loc"][0] in values
            )
            key = ".".join(map(str, ("deepspeed.json", section, *wrong["loc"])))
            problems.append(Problem(key, f"got {wrong['input']!r}; DeepSpeed reports: {wrong['msg']}"))
        raise ConfigError(problems) from error
    except Exception as error:  # older sections go off wherever it first computes with them
        message = f"DeepSpeed cannot use these settings ({type(error).__name__}: {error})"
        raise ConfigError(Problem("deepspeed.json", message)) from error
    return config


def _tune_zero(zero: dict[str, Any], groups: list[dict[str, Any]], is_in_place: bool) -> None:
    """Change ZeRO settings where others give the same numbers for less."""
    if is_in_place:  # with these settings DeepSpeed leaves the gradients to autograd, and allocates no bucket
        zero |= {"stage": 1, "overlap_comm": False, "contiguous_gradients": False}
    # DeepSpeed allocates the whole bucket at once, by default a gigabyte in bf16, for an adapter of some megabytes too.
    num_trained = sum(full_shape(p).numel() for group in groups for p in group["params"])
    zero["reduce_bucket_size"] = min(DeepSpeedZeroConfig(**zero).reduce_bucket_size, num_trained)


def prepare_deepspeed() -> None:
    """Keep it quiet, and from compiling an operator."""
    ds.utils.logger.setLevel(logging.WARNING)
    # On CPU it would build a shared-memory all-reduce for inference, which nothing here calls: a minute of compiling,
    # and a lock file that makes every later run wait for ever when a process is killed in between.
    ds.ops.__compatible_ops__ = {}
    # With pynvml it reads CUDA_VISIBLE_DEVICES as numbers and fails over UUIDs (GPU-..., MIG-...); torch knows as well
    # how much memory is free.
    cuda_accelerator.pynvml = None
    # Whatever the optimizer is, it imports Muon, whose decorators start torch's compiler: a fifth of a rank's start.
    usual, compiler.compile = compiler.compile, lambda *_, **__: lambda function: function
    with suppress(ImportError):
        importlib.import_module("deepspeed.runtime.zero.muon.original_muon")
    compiler.compile = usual
    # DeepSpeed calls collectives by names that torch has begun to rename, and is warned for each call.
    warnings.filterwarnings("ignore", message="`torch.distributed.*` is deprecated", category=FutureWarning)

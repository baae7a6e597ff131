"""Translate the content of a DeepSpeed JSON file into option values.

Each step takes out the settings that it understands. Whatever remains is reported, so no setting is lost silently.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from rlhf_cli.options.schema import flatten
from rlhf_cli.options.schema.options import AUTO
from rlhf_cli.options.schema.sections import mapping

OPTIONS = {
    "train_batch_size": "train.global_batch_size",
    "train_micro_batch_size_per_gpu": "train.micro_batch_size",
    "gradient_clipping": "optim.max_grad_norm",
    "optimizer.params.lr": "optim.lr",
    "optimizer.params.betas": "optim.betas",
    "optimizer.params.eps": "optim.eps",
    "optimizer.params.weight_decay": "optim.weight_decay",
    "scheduler.params.warmup_max_lr": "optim.lr",  # DeepSpeed's scheduler replaces the optimizer's rate
    "scheduler.params.warmup_num_steps": "optim.min_warmup_steps",
    "scheduler.params.cos_min_ratio": "optim.min_lr_ratio",
}
SCHEDULES = {"WarmupLR": "constant", "WarmupDecayLR": "linear", "WarmupCosineLR": "cosine"}
COSINE_END = 1e-4  # DeepSpeed's default of cos_min_ratio
SMALLEST_WARMUP_RATIO = 1e-9  # leaves the length to optim.min_warmup_steps, whereas 0 turns warmup off
PASSED_THROUGH = (
    "steps_per_print",
    "wall_clock_breakdown",
    "memory_breakdown",
    "dump_state",
    "comms_logger",
    "timers",
    "communication_data_type",
)
# Every run has these values.
FIXED = {
    "zero_allow_untested_optimizer": True,
    "zero_force_ds_cpu_optimizer": False,
    "prescale_gradients": False,
    "gradient_predivide_factor": 1,
    "data_types.grad_accum_dtype": "fp32",
    "optimizer.params.torch_adam": True,
    "optimizer.params.adam_w_mode": True,
    "scheduler.params.warmup_min_lr": 0,
    "scheduler.params.warmup_min_ratio": 0,
    "scheduler.params.warmup_type": "linear",
    "fp16.auto_cast": False,
    "fp16.loss_scale": 0,
    "fp16.initial_scale_power": 16,
    "fp16.loss_scale_window": 1000,
    "fp16.hysteresis": 2,
    "fp16.min_loss_scale": 1,
}
# Why a setting, or any setting of a section, is not applied.
REASONS = {
    "gradient_accumulation_steps": "accumulation follows from the batch size of a step, so set that instead",
    "scheduler.params.total_num_steps": "the schedule spans the whole run",
    "scheduler": "warmup is linear and starts at 0",
    "optimizer": "the optimizer is PyTorch's AdamW",
    "zero_force_ds_cpu_optimizer": "the optimizer is PyTorch's AdamW",
    "fp16": "runs in fp16 use DeepSpeed's default loss scaling",
    "activation_checkpointing": "use model.gradient_checkpointing",
    "compile": "use model.compile",
    "tensor_parallel": "training has no tensor parallelism; ZeRO-3 shards the weights",
    "sequence_parallel_size": "use train.sequence_parallel",
    "tensorboard": "use logging.tensorboard",
    "wandb": "use logging.wandb",
}
# DeepSpeed accepts these with or without `stage3_`. The memory plan reads them with it.
STAGE3_NAMES = (
    "prefetch_bucket_size",
    "param_persistence_threshold",
    "max_live_parameters",
    "max_reuse_distance",
    "gather_16bit_weights_on_model_save",
)
OLD_OFFLOAD_NAMES = {"cpu_offload": "offload_optimizer", "cpu_offload_param": "offload_param"}


@dataclass
class Translation:
    """The meaning of a DeepSpeed file for a run.

    Attributes:
        json: The value of `deepspeed.json`.
        options: The values of other options, by full key.
        unapplied: The reason for each setting that the run does without.
        errors: Settings without which the run would be another than the file describes.
    """

    json: dict[str, Any] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)
    unapplied: dict[str, str] = field(default_factory=dict)
    errors: list[str] = field(default_factory=list)


def translate(content: Mapping[str, Any]) -> Translation:
    """Return the option values of a file. A setting that is "auto" leaves its option as it is."""
    result = Translation({key: content[key] for key in PASSED_THROUGH if content.get(key, AUTO) != AUTO})
    zero = content.get("zero_optimization", {})
    result.json["zero_optimization"] = _zero(zero, result) if isinstance(zero, dict) else zero
    settings = _other_settings(content)
    _take_precision(settings, result)
    _take_optimizer(settings, result)
    _take_schedule(settings, result)
    if {"train_batch_size", "train_micro_batch_size_per_gpu"} <= settings.keys():  # which determine it
        settings.pop("gradient_accumulation_steps", None)
    result.options |= {option: settings.pop(key) for key, option in OPTIONS.items() if key in settings}
    for key, value in settings.items():
        section = key.partition(".")[0]
        is_switched_off = mapping(content.get(section)).get("enabled") is False
        if not is_switched_off and value != FIXED.get(key):
            result.unapplied[key] = REASONS.get(key) or REASONS.get(section, "not supported")
    return result


def _other_settings(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that DeepSpeed does not get, by full key, without comments and automatic values."""
    sections = {key: value for key, value in content.items() if key not in (*PASSED_THROUGH, "zero_optimization")}
    if "bfloat16" in sections and "bf16" not in sections:  # DeepSpeed's older name
        sections["bf16"] = sections.pop("bfloat16")
    return {key: value for key, value in flatten(sections) if value not in (AUTO, None, {}) and not key.startswith("_")}


def _zero(given: dict[str, Any], result: Translation) -> dict[str, Any]:
    zero = {f"stage3_{key}" if key in STAGE3_NAMES else key: value for key, value in given.items()}
    stage = zero.setdefault("stage", 0)
    for old, name in OLD_OFFLOAD_NAMES.items():
        if zero.pop(old, False):
            zero.setdefault(name, {"device": "cpu"})
        if isinstance(zero.get(name), dict) and zero[name].get("device", "none") == "none":
            del zero[name]
    if stage != 3 and zero.pop("offload_param", None):
        result.unapplied["zero_optimization.offload_param"] = "it needs stage 3"
    if stage in (0, 1) and zero.pop("overlap_comm", False):
        result.unapplied["zero_optimization.overlap_comm"] = "it needs stage 2 or 3"
    if zero.pop("stage3_gather_16bit_weights_on_model_save", True) is False:
        result.unapplied["zero_optimization.stage3_gather_16bit_weights_on_model_save"] = "models are saved unsharded"
    return zero


def _take_precision(settings: dict[str, Any], result: Translation) -> None:
    switches = {name: settings.pop(f"{name}.enabled", None) for name in ("bf16", "fp16")}
    for name, value in switches.items():
        if value not in (True, False, None):
            result.errors.append(f'{name}.enabled is {value!r}; allowed: true, false, "auto"')
    enabled = [name for name, value in switches.items() if value]
    if len(enabled) > 1:
        result.errors.append("bf16.enabled and fp16.enabled are both true; keep one")
    elif enabled:
        result.options["model.dtype"] = enabled[0]
    elif switches["bf16"] is not None:
        result.options["model.dtype"] = "fp32"


def _take_optimizer(settings: dict[str, Any], result: Translation) -> None:
    kind = settings.pop("optimizer.type", "AdamW")
    if str(kind).lower() not in ("adam", "adamw"):  # DeepSpeed's Adam also decouples weight decay by default
        result.errors.append(f"optimizer.type is {kind!r}; allowed: AdamW, Adam")


def _take_schedule(settings: dict[str, Any], result: Translation) -> None:
    kind = settings.pop("scheduler.type", None)
    if kind is None:
        return
    if str(kind) not in SCHEDULES:
        result.errors.append(f"scheduler.type is {kind!r}; allowed: {', '.join(SCHEDULES)}")
        return
    result.options["optim.schedule"] = SCHEDULES[kind]
    settings.setdefault("scheduler.params.warmup_type", "log")  # DeepSpeed's default
    if kind == "WarmupCosineLR":
        settings.setdefault("scheduler.params.cos_min_ratio", COSINE_END)
    if "scheduler.params.warmup_num_steps" in settings:
        result.options["optim.warmup_ratio"] = SMALLEST_WARMUP_RATIO

"""Predict the speed and memory of a run on this node, for `rlhf check-gpu`.

Speeds follow from two measurements of the device, its matrix throughput and its memory bandwidth. Training is limited
by the first and decoding by the second. The efficiencies are assumptions that no GPU has confirmed yet.
"""

from __future__ import annotations

import math
import time
from typing import NamedTuple

import torch

from rlhf_cli.distributed.device import open_device
from rlhf_cli.models.load import load_config, meta_model, resolve_dtype
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.models.trainable import multiplied_parameters
from rlhf_cli.options.schema import PpoConfig, SftConfig
from rlhf_cli.reporting.metrics import flops_per_token, measured_peak_flops
from rlhf_cli.training.plan.rl.memory import Estimate
from rlhf_cli.training.plan.shells import planned_dtype
from rlhf_cli.training.run.data.inputs import load_policy_bundle

TRAINING_EFFICIENCY = 0.55  # of the matrix throughput, with the recomputation of gradient checkpointing counted
DECODING_EFFICIENCY = {"own": 0.5, "vllm": 0.7}  # of the memory bandwidth


class Device(NamedTuple):
    """One GPU of this node, or its CPU. `num_bytes` is None for a CPU; the speeds are per second."""

    name: str
    num_bytes: int | None
    flops: float
    bandwidth: float


class Prediction(NamedTuple):
    """Bytes of one rank at most, and tokens per second of the whole job. None where it does not apply."""

    trainer_bytes: int
    gpu_bytes: int | None
    training_speed: float
    generation_speed: float | None


def measure_device() -> Device:
    """Measure the first GPU, or the CPU. This leaves a CUDA context behind, so call it in a process of its own."""
    device = open_device(local_rank=0)
    on_gpu = device.type == "cuda"
    source = torch.ones(2**30 if on_gpu else 2**26, dtype=torch.uint8, device=device)
    target = torch.empty_like(source)
    fastest = math.inf
    for _ in range(4):
        began = time.perf_counter()
        target.copy_(source)
        int(target[-1])  # waits for the device
        fastest = min(fastest, time.perf_counter() - began)
    flops = measured_peak_flops(device, resolve_dtype("auto", device))
    bandwidth = 2 * source.nbytes / fastest
    if not on_gpu:
        return Device("CPU", None, flops, bandwidth)
    return Device(torch.cuda.get_device_properties(device).name, torch.cuda.mem_get_info(device)[1], flops, bandwidth)


def predict_sft(config: SftConfig, length: int, world_size: int, device: Device) -> Prediction:
    """For rows of `length` tokens."""
    on_gpu = device.num_bytes is not None
    architecture = load_config(str(config.model.path))
    dtype = planned_dtype(config.model, on_gpu)
    training = memory.TrainingMemory(
        architecture,
        config.model,
        config.lora,
        config.deepspeed,
        dtype,
        world_size,
        length,
        on_cpu=not on_gpu,
        sequence_parallel=config.train.sequence_parallel,
        is_packed=config.data.packing,
    )
    needs = training.estimate(config.train.micro_batch_size, config.model.recomputed_fraction)
    peak = sum(needs.device.values())
    whole_gpu = peak + memory.CUDA_CONTEXT if on_gpu else None
    return Prediction(peak, whole_gpu, _training_speed(config, world_size, device), None)


def predict_grpo(config: PpoConfig, prompt_length: int, world_size: int, device: Device) -> Prediction:
    """For prompts of `prompt_length` tokens and responses of the maximum length."""
    on_gpu = device.num_bytes is not None
    bundle = load_policy_bundle(config)
    plan = Estimate(config, bundle, prompt_length, world_size, on_gpu, device.num_bytes)
    in_trainer = plan.most
    if plan.vllm is not None:  # torch's counter does not see the other process
        in_trainer = max(plan.total("score"), plan.total("train")) - plan.at_rest.get("sleeping vLLM", 0)
    return Prediction(
        in_trainer,
        plan.most + memory.CUDA_CONTEXT if on_gpu else None,
        _training_speed(config, world_size, device),
        _generation_speed(config, plan, prompt_length, device),
    )


def _training_speed(config: SftConfig | PpoConfig, world_size: int, device: Device) -> float:
    total = multiplied_parameters(meta_model(load_config(str(config.model.path)))).total
    work = flops_per_token(0 if config.lora.enabled else total, total)
    work += 2 * total * config.model.recomputed_fraction
    return TRAINING_EFFICIENCY * device.flops * world_size / work


def _generation_speed(config: PpoConfig, plan: Estimate, prompt_length: int, device: Device) -> float:
    """Each decoding step reads the weights once, and the KV cache of every running response."""
    architecture = load_config(str(config.model.path))
    group_size = 1 if plan.vllm is None else plan.vllm.settings.tensor_parallel
    rows = plan.concurrent_responses
    multiplied = multiplied_parameters(meta_model(architecture)).total
    mean_length = prompt_length + config.generation.max_new_tokens // 2
    read = plan.dtype.itemsize * multiplied / group_size + memory.cache_bytes(
        architecture, plan.dtype, rows, mean_length
    )
    seconds = max(read / device.bandwidth, 2 * multiplied * rows / device.flops)
    return DECODING_EFFICIENCY[config.generation.engine] * rows * plan.world_size / seconds

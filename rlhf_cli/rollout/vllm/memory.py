"""How much of each GPU vLLM gets, and the least that it needs. The run and the dry run use the same arithmetic."""

from __future__ import annotations

import gc
import math
import shutil
from collections import Counter
from dataclasses import replace
from typing import Any

import torch
from transformers import PretrainedConfig, PreTrainedModel

from rlhf_cli.distributed.ranks import Ranks, gather_objects
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.models import architecture
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.models.memory.tower_sizes import block_widths, patches_per_token
from rlhf_cli.options.schema.generation import VllmConfig
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.rollout.vllm.split import layers_per_gpu, usable_sizes, why_indivisible

GPU_ROWS = 256  # concurrent responses per GPU with batch_size=auto; vLLM runs fewer if its KV cache is full
RESIDENT = 2 * 2**30  # vLLM's CUDA context, graphs and NCCL buffers, which it keeps while it sleeps
WORKSPACE = 3 * 2**29  # activations and logits of one step
STEP_TOKENS = 8192  # in a run with images, of one step; vLLM reserves the tower's activations for as many image tokens
LARGEST_IMAGE_PATCHES = 2**16  # or for the largest image, if that has more: this is Qwen3-VL's default limit


class VllmNeeds:
    """What vLLM needs of each of its GPUs, in bytes.

    Args:
        length: The limit for a prompt with its response, in tokens.
        longest: The longest that will occur, if that is known to be less.
        has_images: Whether it also holds the vision tower.
        shell: The model without weights, if it is built already.

    Attributes:
        weights: Its shard of the language model, whose head is never tied. With images, also the whole vision tower.
        workspace: The activations of one step.
        sequence: Its shard of the KV cache for the longest sequence that will occur.
        recurrent_state: The part of that which does not grow with the length; 0 unless the model is a hybrid.
        minimum: What it needs to start: also a KV cache for one sequence of the length limit.

    Raises:
        ConfigError: The attention heads cannot be divided among the GPUs.
    """

    def __init__(
        self,
        settings: VllmConfig,
        config: PretrainedConfig,
        dtype: torch.dtype,
        length: int,
        longest: int | None = None,
        has_images: bool = False,
        shell: PreTrainedModel | None = None,
    ):
        self.settings = settings
        size = settings.tensor_parallel
        if problem := why_indivisible(config, size):
            raise ConfigError(Problem("generation.vllm.tensor_parallel", problem))
        shell = shell or meta_model(config)
        layers = architecture.text_modules(shell).values()
        self.weights = dtype.itemsize * sum(p.numel() for layer in layers for p in layer.parameters(False)) // size
        self.workspace = WORKSPACE
        if has_images:  # vLLM does not split every tower, and builds none for audio
            towers = architecture.tower_parameters(shell)
            self.weights += dtype.itemsize * sum(p.numel() for name, p in towers.items() if "audio" not in name)
            self.workspace += dtype.itemsize * _tower_activations(config)
        # Each GPU samples the rows of its whole group.
        self._logits = memory.logit_bytes(config, (size - 1) * GPU_ROWS)
        self._token_bytes: Counter[int] = Counter()  # by window
        for layer in layers_per_gpu(config, size):
            self._token_bytes[layer.window] += dtype.itemsize * layer.kv_heads * layer.head_width
        self.recurrent_state = memory.cache_bytes(config, dtype, 1, 0) // size
        self.sequence = self.cache_bytes(longest or length)
        # A prefill holds more tokens than a sliding window.
        self.minimum = self.weights + self.workspace + self.recurrent_state + length * self._token_bytes.total()

    def cache_bytes(self, length: int) -> int:
        """Return its shard of the KV cache for a sequence of `length` tokens, while that is decoded."""
        return self.recurrent_state + sum(size * min(length, window) for window, size in self._token_bytes.items())

    def share(self, free: int, total: int) -> float:
        """generation.vllm.memory as a number, for a GPU of `total` bytes of which the trainer leaves `free`."""
        return _automatic_share(free, total) if self.settings.memory == "auto" else self.settings.memory

    def num_sequences(self, num_bytes: int) -> int:
        """How many sequences of full length the KV cache holds if vLLM gets `num_bytes` of each GPU."""
        return max(0, num_bytes - self.weights - self.workspace - self._logits) // max(1, self.sequence)

    def num_states(self, num_bytes: int) -> int:
        """As `num_sequences`, for the recurrent states alone; at least 1."""
        return max(1, (num_bytes - self.weights - self.workspace - self._logits) // self.recurrent_state)

    def describe(self, taken: int, total: int) -> tuple[str, str]:
        """Return the dry run's line for GPUs of `total` bytes, of which the trainer takes `taken`."""
        return f"vLLM on {total / 2**30:.0f} GiB", self._describe(total - taken, total)

    def _describe(self, free: int, total: int) -> str:
        if problem := self.problem(free, total):
            return f"does not fit. {problem}"
        share = self.share(free, total)
        sequences = self.num_sequences(round(share * total))
        size = self.settings.tensor_parallel
        group = f" of {size} GPUs" if size > 1 else ""
        return (
            f"{share:.0%} of each GPU ({share * total / 2**30:.1f} GiB): {self.weights / 2**30:.1f} GiB of weights, and"
            f" a KV cache for {sequences:,} full-length sequences per engine{group}"
        )

    def problem(self, free: int, total: int) -> Problem | None:
        """Why vLLM cannot run on such a GPU, or None if it can."""
        share = self.share(free, total)
        given = f"{share * total / 2**30:.1f} GiB"
        if share * total > max(0, free):
            message = f"{share} is {given}, but only {max(0, free) / 2**30:.1f} GiB of the GPU are free; set it to auto"
            return Problem("generation.vllm.memory", message)
        if share * total >= self.minimum:
            return None
        needs = f"vLLM needs at least {self.minimum / 2**30:.1f} GiB per GPU ({self.weights / 2**30:.1f} for weights)"
        if self.settings.memory != "auto" and self.minimum <= free - memory.SPARE * total:
            return Problem("generation.vllm.memory", f"{share} is {given}, but {needs}; set it to auto")
        advice = "raise it to split vLLM over more GPUs"
        if hasattr(self.settings, "offload_trainer"):
            advice += ", or free memory with deepspeed=zero3, lora=r16 or generation.vllm.offload_trainer=true"
        size = self.settings.tensor_parallel
        return Problem("generation.vllm.tensor_parallel", f"is {size}; {needs} but would get {given}; {advice}")


def plan_vllm(
    settings: VllmConfig,
    shell: PreTrainedModel,
    dtype: torch.dtype,
    length: int,
    world_size: int,
    node_ranks: int,
    longest: int | None = None,
    has_images: bool = False,
) -> list[VllmNeeds]:
    """Return the needs of a job that has not started, for each tensor parallelism that it can have, ascending.

    Args:
        node_ranks: An automatic tensor parallelism has to divide this number.

    Raises:
        ConfigError: The ranks cannot be grouped as the settings say.
    """
    size = settings.tensor_parallel
    if world_size % size:
        problem = f"{size} does not divide the number of ranks, which is {world_size}"
        raise ConfigError(Problem("generation.vllm.tensor_parallel", problem))
    sizes = usable_sizes(shell.config, node_ranks, has_images) if isinstance(size, Unset) else [size]
    splits = [replace(settings, tensor_parallel=each) for each in sizes]
    return [VllmNeeds(split, shell.config, dtype, length, longest, has_images, shell) for split in splits]


def gpu_arguments(
    settings: VllmConfig,
    config: PretrainedConfig,
    dtype: torch.dtype,
    length: int,
    max_num_seqs: int,
    ranks: Ranks,
    has_images: bool = False,
    is_planned: bool = False,
) -> dict[str, Any]:
    """The arguments of vLLM that depend on the memory that is free now on the fullest GPU. All ranks call it.

    Args:
        is_planned: A fraction in `settings` is the memory plan's, so it can only lower what `auto` gives.

    Raises:
        ConfigError: vLLM does not fit. It counts as running out of memory, so a training run takes a smaller plan.
    """
    gc.collect()
    torch.cuda.empty_cache()
    free, total = min(gather_objects(torch.cuda.mem_get_info(ranks.device)), key=lambda gpu: gpu[0] / gpu[1])
    if is_planned and settings.memory != "auto" and settings.memory > _automatic_share(free, total):
        settings = replace(settings, memory="auto")
    needs = VllmNeeds(settings, config, dtype, length, has_images=has_images)
    if problem := needs.problem(free, total):
        raise ConfigError(problem) from torch.OutOfMemoryError(str(problem))
    share = needs.share(free, total)
    arguments: dict[str, Any] = {"gpu_memory_utilization": share}
    if has_images:
        arguments["max_num_batched_tokens"] = max(STEP_TOKENS, max_num_seqs)
    if needs.recurrent_state:
        # vLLM does not start unless its cache has a recurrent state for every concurrent sequence.
        arguments["max_num_seqs"] = min(max_num_seqs, needs.num_states(round(share * total)))
        if not shutil.which("nvcc"):  # which FlashInfer needs to compile its kernel
            arguments["gdn_prefill_backend"] = "triton"
    return arguments


def _automatic_share(free: int, total: int) -> float:
    return max(0.0, math.floor(1000 * (free / total - memory.SPARE)) / 1000)


def _tower_activations(config: Any) -> int:
    """The values that a block of the vision tower holds at once for the images of one step, and their features."""
    width, mlp_width = block_widths(config.vision_config)
    patches = max(STEP_TOKENS * patches_per_token(config), LARGEST_IMAGE_PATCHES)
    per_patch = 4 * width + 2 * mlp_width
    return int(patches * per_patch + STEP_TOKENS * architecture.hidden_size(config))

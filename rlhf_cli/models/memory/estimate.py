"""Bytes that a run will need per rank, from a config alone: nothing is loaded.

P parameters, T of them trained, N ranks, w bytes of a weight (2 in bf16 and fp16, 4 in fp32).

    weights     w·P, a share of 1/N under ZeRO-3
    gathered    ZeRO-3: w·(the larger of embeddings and head + the blocks that DeepSpeed keeps for reuse)
    gradients   4·T (summed in fp32), 1/N from ZeRO-2 on; ZeRO-1 in bf16 has two more copies of 2·T while it steps
    optimizer   12·T/N: fp32 master weights and Adam's two moments; 8·T/N where `shares_master_weights`
    buckets     w·min(T, reduce_bucket_size), gradients on their way; none where `steps_in_place`
    activations see block_sizes.py; dropout before adapters adds an input and a mask for each adapted layer,
                where otherwise neighbors share one input. Within about 20% of what autograd saves. A recomputed
                block keeps h per position. Plus as much as exceeds the head of what one block needs in the backward
                pass: gradients, one more copy of its trained or adapted experts, and if it is recomputed its
                activations.
    head        logits of one chunk three times in fp32, hidden states of the trained positions twice, and the fp32
                gradient of the head's weight if it is trained; of a reward model (whose micro-batch is one of
                sequences) the hidden states and their gradient alone, the rest is a few rows
    vision tower see models/memory/tower_sizes.py
    libraries   on a CPU, where they count as the run's memory

Without a backward: `ReadingMemory` (one block's activations, and what the head makes), `cache_bytes` (keys and values,
2·blocks·kv·d·w of a token), `logit_bytes` (of one token a sequence). `rows_at_once` makes generation.batch_size=auto of
them.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import nn
from transformers import PretrainedConfig, PreTrainedModel

from rlhf_cli.errors import ModelError
from rlhf_cli.models import architecture
from rlhf_cli.models.classes import is_classifier
from rlhf_cli.models.dense_mlps import dense_mlps
from rlhf_cli.models.heads.lm_head import logit_transform
from rlhf_cli.models.layout.documents import why_no_documents
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.lora import adapter_size
from rlhf_cli.models.lora.plan import ALL_LINEAR, expert_parameters, linear_modules, plan_lora
from rlhf_cli.models.memory import block_sizes
from rlhf_cli.models.memory.tower_sizes import tower_bytes
from rlhf_cli.models.recomputation import check_gradient_checkpointing, num_recomputed_blocks
from rlhf_cli.models.trainable import apply_trainable, count_parameters, find_blocks
from rlhf_cli.ops.logprobs import chunk_rows
from rlhf_cli.options.schema import DeepspeedConfig, LoadedModelConfig, LoraConfig

DEFAULT_BUCKET = 500_000_000  # DeepSpeed's reduce_bucket_size, in elements
DEFAULT_LIVE = 1_000_000_000  # its stage3_max_reuse_distance: so many parameters stay gathered
LIBRARIES = 560 * 2**20  # resident in a rank that trains a tiny model
NF4_BYTES = 4.127 / 8  # per weight of a linear layer, with double quantisation (arXiv 2305.14314, section 3)
# Of a GPU's memory, what generation leaves alone: buffers of NCCL and other libraries, the keys of one layer where
# attention needs a copy, and gaps between tensors.
SPARE = 0.1
PAGE_TOKENS = 64  # of a page of the built-in engine's KV cache


CUDA_CONTEXT = 2**30  # taken of a GPU before anything is loaded


class MemoryEstimate(NamedTuple):
    """Parameters, and bytes of one rank: on the training device by purpose, and what offloading puts into the machine's
    memory."""

    total_params: int
    trainable_params: int
    device: dict[str, int]
    host: int


class TrainingMemory:
    """What one rank needs for rows of `length` tokens; formulas at the top of this file.

    One pass over the model serves any micro-batch size and fraction of recomputed blocks.
    image_tokens: the most in a row.
    shell: a result of `training_shell`, which estimates may share if they train the same parameters.
    """

    def __init__(
        self,
        config: PretrainedConfig,
        model: LoadedModelConfig,
        lora: LoraConfig,
        deepspeed: DeepspeedConfig,
        dtype: torch.dtype,
        world_size: int,
        length: int,
        on_cpu: bool,
        sequence_parallel: int = 1,
        is_packed: bool = False,
        image_tokens: int = 0,
        shell: PreTrainedModel | None = None,
    ):
        # The config holds the attention implementation, and any other shell may have reset it to the automatic one.
        if shell is None or model.attn_implementation != "auto":
            shell = training_shell(config, model.attn_implementation)
        try:
            if lora.enabled:
                plan_lora(shell, lora)
        except ModelError:  # a resumed run has the layers of its checkpoint; `describe_adapter` rejects a new one
            lora = replace(lora, target_modules=ALL_LINEAR)
        self.shell = shell
        self._config = config
        self._model = model
        self._dtype = dtype
        self._on_cpu = on_cpu
        self._has_lora = lora.enabled
        self.image_tokens = image_tokens
        self._positions_per_row = -(-length // sequence_parallel)
        self._state = _state(shell, model, lora, deepspeed, dtype, world_size, on_cpu)
        tiled = dense_mlps(shell) if model.tiled_mlp else []
        # The mask of a dropout has the dtype of its input on a CPU, and a byte for each number on a GPU.
        adapters = _adapter_activations(shell, lora, 1 if on_cpu else 1 / dtype.itemsize, tiled)
        by_document = model.varlen_attention and not image_tokens and why_no_documents(shell) is None
        lacks_flash = not on_cpu and dtype != torch.bfloat16  # fp16 is the default of older GPUs
        per_position = block_sizes.activations_per_position(
            shell, dtype, length, tiled, sequence_parallel, is_packed, by_document, lacks_flash
        )
        self._per_block = [size + adapters for size in per_position]
        holds_logits = not is_classifier(config) and logit_transform(shell) is None
        # All logits, those with a target, and the gradients of both.
        self._logit_bytes = 4 * dtype.itemsize * architecture.vocab_size(shell) if holds_logits else 0
        scores = block_sizes.scores_per_position(shell, dtype, length)
        self._gradients = max(scores, block_sizes.gradients_per_position(shell, tiled))
        self._experts = _expert_sizes(shell, lora)
        self._hidden_size = architecture.hidden_size(shell)
        self.num_blocks = len(per_position)

    def estimate(self, num_rows: float, recomputed_fraction: float, image_rows: float | None = None) -> MemoryEstimate:
        """What one rank needs for micro-batches with the tokens of `num_rows` rows of full length.

        Args:
            image_rows: How many rows with images they can hold, if that is not `num_rows`.
        """
        if recomputed_fraction:
            check_gradient_checkpointing(self.shell)
        positions = math.ceil(num_rows * self._positions_per_row)
        head = _head(self.shell, self._dtype.itemsize, positions, self._on_cpu, not self._has_lora)
        head += positions * self._logit_bytes
        num_recomputed = num_recomputed_blocks(recomputed_fraction, self.num_blocks)
        sizes = self._state.device | {"activations": self._activations(positions, num_recomputed, head), "head": head}
        if self.image_tokens:
            model = replace(self._model, gradient_checkpointing=bool(num_recomputed))
            rows = image_rows or num_rows
            sizes["vision tower"] = tower_bytes(self._config, model, self._dtype, rows, self.image_tokens)
        return self._state._replace(device=sizes)

    def _activations(self, positions: int, num_recomputed: int, head: int) -> int:
        """Bytes at the peak, beyond the `head`, which has finished before the blocks' backward pass."""
        experts = self._experts
        recomputed = self._per_block[:num_recomputed]
        others = self._per_block[num_recomputed:]
        gradients = positions * self._gradients
        inputs = positions * num_recomputed * self._hidden_size
        phases = []  # the elements that are kept, and those that one block's backward pass adds
        if others:
            kept = inputs + positions * sum(others) + experts.adapters * len(others) // self.num_blocks
            phases.append((kept, max(gradients, experts.block + experts.largest)))
        if recomputed:
            phases.append((inputs, positions * max(recomputed) + experts.block + max(gradients, experts.largest)))
        width = self._dtype.itemsize
        return max(width * kept + max(0, width * working - head) for kept, working in phases)


def training_shell(config: PretrainedConfig, attention: str) -> PreTrainedModel:
    """Return the model without weights, for this value of model.attn_implementation."""
    return meta_model(config, attn_implementation=None if attention == "auto" else attention)


def _state(
    shell: PreTrainedModel,
    model: LoadedModelConfig,
    lora: LoraConfig,
    deepspeed: DeepspeedConfig,
    dtype: torch.dtype,
    world_size: int,
    on_cpu: bool,
) -> MemoryEstimate:
    """The part of an estimate that does not depend on the micro-batch. It also sets the shell's `requires_grad`."""
    if lora.enabled:
        trained = adapter_size(shell, lora, model.path, model.train_vision)
        total = count_parameters(shell).total + trained
    else:
        apply_trainable(shell, model.trainable, train_vision=model.train_vision)
        trained, total = count_parameters(shell)
    w = torch.finfo(dtype).bits // 8
    stage = max(1, deepspeed.zero_stage)  # zero0 is run as stage 1

    def share(count: int) -> int:
        return -(-count // world_size)

    bucket = deepspeed.sized_zero(architecture.hidden_size(shell)).get("reduce_bucket_size", DEFAULT_BUCKET)
    weights = w * total
    if model.quantization == "nf4":
        weights -= nf4_saving(shell, dtype)
    sizes = {
        "weights": share(weights) if stage == 3 else weights,
        "gathered": w * largest_live(shell, deepspeed) if stage == 3 and world_size > 1 else 0,
        "gradients": share(4 * trained) if stage >= 2 else (8 if dtype == torch.bfloat16 else 4) * trained,
        "optimizer": share((8 if shares_master_weights(deepspeed, dtype) else 12) * trained),
        "buckets": w * min(trained, int(bucket) if isinstance(bucket, int | float) else DEFAULT_BUCKET),
        "activations": 0,
        "head": 0,
        "libraries": LIBRARIES if on_cpu else 0,
    }
    if steps_in_place(deepspeed, dtype, world_size):
        sizes["buckets"] = 0
    host = 0
    if deepspeed.offloads("optimizer"):
        largest = 0 if lora.enabled else max(p.numel() for p in shell.parameters() if p.requires_grad)
        host += _offloaded_optimizer(deepspeed, w, share(trained), largest)
        sizes |= {"optimizer": 0} | ({"gradients": 0} if stage == 3 else {})  # ZeRO-2 sums them up on the device
        if stage < 3:  # DeepSpeed keeps a buffer there for the largest gradient
            sizes["optimizer"] = w * largest
    if deepspeed.offloads("param"):
        host += sizes["weights"]
        sizes["weights"] = 0
    return MemoryEstimate(total, trained, sizes, host)


def _offloaded_optimizer(deepspeed: DeepspeedConfig, width: int, num_own: int, largest: int) -> int:
    """Return the bytes that DeepSpeed allocates in a rank's CPU memory for an offloaded optimizer.

    Args:
        width: The bytes of a weight.
        num_own: The trained parameters that this rank updates.
        largest: The elements of the largest trained tensor.
    """
    buffers = [4 * num_own, 4 * num_own]  # master weights and their gradient
    if deepspeed.zero_stage == 3:
        buffers.append(4 * num_own)  # the gradient's running sum
    else:
        buffers += [width * num_own, width * largest]  # weights and a gradient in transit
        if width == 4:  # in 16 bits, the running sum stays on the device
            buffers.append(width * num_own)
    moments = 8 * num_own
    return moments + sum(buffers)


def nf4_saving(shell: PreTrainedModel, dtype: torch.dtype) -> int:
    """The bytes that quantizing a model's linear layers saves."""
    linear = sum(shell.get_submodule(name).weight.numel() for name in linear_modules(shell))
    return round((dtype.itemsize - NF4_BYTES) * linear)


def shares_master_weights(deepspeed: DeepspeedConfig, dtype: torch.dtype) -> bool:
    """Whether the optimizer updates the model's weights themselves instead of a copy (distributed/in_place.py)."""
    offloads = deepspeed.offloads("optimizer") or deepspeed.zero.get("cpu_offload")  # DeepSpeed's older name
    return dtype == torch.float32 and deepspeed.zero_stage < 3 and not offloads


def steps_in_place(deepspeed: DeepspeedConfig, dtype: torch.dtype, world_size: int) -> bool:
    """Whether it also uses the gradients where autograd left them: a single rank has nobody to exchange them with."""
    return world_size == 1 and shares_master_weights(deepspeed, dtype)


def largest_live(shell: PreTrainedModel, deepspeed: DeepspeedConfig) -> int:
    """Parameters that ZeRO-3 holds unsharded at a time in a forward or backward pass."""
    edges = [m for m in (shell.get_input_embeddings(), shell.get_output_embeddings()) if m is not None]
    blocks = [count_parameters(block).total for block in find_blocks(shell)]
    limit = deepspeed.zero.get("stage3_max_reuse_distance", DEFAULT_LIVE)
    kept = min(sum(blocks), int(limit) if isinstance(limit, int | float) else DEFAULT_LIVE)
    return max(*blocks, kept) + max(count_parameters(edge).total for edge in edges)


def frozen_live(shell: PreTrainedModel) -> int:
    """Parameters of a sharded frozen model that are gathered at a time: one block, and all outside the blocks."""
    blocks = [count_parameters(block).total for block in find_blocks(shell)]
    return count_parameters(shell).total - sum(blocks) + max(blocks)


def cache_bytes(config: PretrainedConfig, dtype: torch.dtype, sequences: int, length: int) -> int:
    """The KV cache and the recurrent states of so many sequences of `length` tokens."""
    per_sequence = dtype.itemsize * length * block_sizes.cache_per_token(config) + 4 * block_sizes.recurrent_state(
        config
    )
    return sequences * per_sequence


def logit_bytes(config: PretrainedConfig, sequences: int, top_p: float = 1.0) -> int:
    """Logits of the next token, what sampling makes of them, and its noise, all in fp32. top_p adds probabilities."""
    return (3 if top_p == 1 else 5) * 4 * sequences * config.get_text_config().vocab_size


def block_bytes(model: PreTrainedModel, dtype: torch.dtype, sequences: int, length: int) -> int:
    """One block's activations in a forward pass that nothing is kept of."""
    per_position = max(block_sizes.activations_per_position(model, dtype, length)) + 2 * architecture.hidden_size(model)
    per_position = max(per_position, block_sizes.scores_per_position(model, dtype, length))
    return sequences * length * dtype.itemsize * per_position


class ReadingMemory:
    """A forward pass that keeps nothing: the larger of one block's activations and the head's logits or scores."""

    def __init__(
        self, config: PretrainedConfig, dtype: torch.dtype, length: int, on_cpu: bool, sequence_parallel: int = 1
    ):
        self._shell = meta_model(config)
        self._dtype = dtype
        self._on_cpu = on_cpu
        self._positions_per_row = -(-length // sequence_parallel)
        self._per_row = block_bytes(self._shell, dtype, 1, self._positions_per_row) / 2  # about half are alive at once

    def estimate(self, num_rows: float) -> int:
        """Return the bytes for the tokens of `num_rows` rows of full length."""
        positions = math.ceil(num_rows * self._positions_per_row)
        head = _head(self._shell, self._dtype.itemsize, positions, self._on_cpu, False)
        return max(int(num_rows * self._per_row), head)


def paged_columns(columns: int, has_turns: bool = False) -> int:
    """The tokens in the pages of a row. With tools, as many again are for the episodes that wait for theirs."""
    return -(-columns // PAGE_TOKENS) * PAGE_TOKENS * (1 + has_turns)


def rows_at_once(
    config: PretrainedConfig,
    dtype: torch.dtype,
    free: int,
    columns: int,
    top_p: float,
    reading: int = 0,
    most_reading: int | None = None,
) -> int:
    """Return how many rows of `columns` tokens fit in `free` bytes, with their logits; at least 1.

    Args:
        reading: The bytes that each takes besides, while its prompt is read.
        most_reading: What that takes for many, which are read part by part; None if all are read at once.
    """
    size = cache_bytes(config, dtype, 1, columns) + logit_bytes(config, 1, top_p)
    return max(1, free // (size + reading), 0 if most_reading is None else (free - most_reading) // size)


class _ExpertSizes(NamedTuple):
    """Elements of the stacked experts that are trained or adapted.

    Attributes:
        block: Those of one block, which exist once more as W + delta or as a gradient while the block runs.
        largest: The largest stack, of which that takes a temporary copy.
        adapters: The adapters of all blocks, of which autograd keeps unsharded copies.
    """

    block: int
    largest: int
    adapters: int


def _expert_sizes(shell: PreTrainedModel, lora: LoraConfig) -> _ExpertSizes:
    stacks = {name: shell.get_parameter(name) for name in expert_parameters(dict(shell.named_modules()))}
    if stacks and lora.enabled:
        changed = set(plan_lora(shell, lora).parameters)
    else:
        changed = {name for name, stack in stacks.items() if stack.requires_grad}
    shapes = {name: stack.shape for name, stack in stacks.items() if name in changed}
    by_block: Counter[str] = Counter()
    for name, shape in shapes.items():
        by_block[name.rpartition(".")[0]] += shape.numel()
    largest = max((shape.numel() for shape in shapes.values()), default=0)
    adapters = sum(lora.r * count * (rows + columns) for count, rows, columns in shapes.values())
    return _ExpertSizes(max(by_block.values(), default=0), largest, adapters if lora.enabled else 0)


def _adapter_activations(shell: PreTrainedModel, lora: LoraConfig, mask: float, tiled: Sequence[nn.Module]) -> int:
    """Elements that dropout and DoRA add to one position of a block; mask: what one of dropout's takes, in elements."""
    if not lora.enabled or not (lora.dropout or lora.use_dora):
        return 0
    own, shared = 0, {}
    outputs = 0
    recomputed = {module for mlp in tiled for module in mlp.modules()}
    for name in plan_lora(shell, lora).modules:
        module = shell.get_submodule(name)
        if module in recomputed:
            continue
        width = module.in_features if isinstance(module, nn.Linear) else module.weight.shape[0]  # GPT-2's Conv1D
        own += width
        shared[name.rpartition(".")[0], width] = width
        outputs += module.weight.numel() // width
    of_dropout = round(own * (1 + mask) - sum(shared.values())) if lora.dropout else 0
    of_dora = 2 * outputs if lora.use_dora else 0  # it scales the layer's output and the adapter's
    return (of_dropout + of_dora) // len(find_blocks(shell))


def _head(shell: PreTrainedModel, w: int, positions: int, on_cpu: bool, full: bool) -> int:
    """Bytes of the fused loss or of scores; full: the model's own weights train, as far as their requires_grad says."""
    config = shell.config.get_text_config()
    if is_classifier(shell.config):
        return 2 * w * positions * config.hidden_size
    rows = min(positions, chunk_rows(config.vocab_size, on_cpu))
    head = shell.get_output_embeddings()
    trained = full and head is not None and head.weight.requires_grad
    gradient = 4 * config.vocab_size * config.hidden_size if trained else 0
    return 3 * 4 * rows * config.vocab_size + 2 * w * positions * config.hidden_size + gradient

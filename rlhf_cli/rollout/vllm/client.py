"""Generation by vLLM, which runs in a process and a Python environment of its own.

The trainer's torch and transformers therefore never meet vLLM's. process.py starts the process, and
weights.py prepares the weights for it.
"""

from __future__ import annotations

import gc
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from transformers import PretrainedConfig

from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import GENERATION, Ranks, barrier, broadcast_object, long_work, memory_phase
from rlhf_cli.errors import RlhfError
from rlhf_cli.models import architecture
from rlhf_cli.models.load import meta_model, num_positions
from rlhf_cli.models.memory import block_sizes
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.models.save import write_processor_files
from rlhf_cli.models.vision.processor import Processor
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.options.schema import RolloutConfig, WritingConfig
from rlhf_cli.rollout.builtin.capacity import CPU_ROWS
from rlhf_cli.rollout.generation import Demand, Generation
from rlhf_cli.rollout.stops import find_stops
from rlhf_cli.rollout.vllm.generation import VllmGeneration, sampling_parameters
from rlhf_cli.rollout.vllm.images import adapt_config, check_images, image_arguments
from rlhf_cli.rollout.vllm.memory import GPU_ROWS, gpu_arguments
from rlhf_cli.rollout.vllm.process import VllmProcess
from rlhf_cli.rollout.vllm.weights import WeightFiles, served_model, tied_head_name, weight_files

CPU_BLOCK_TOKENS = 32  # the prefix cache holds only full blocks, which by default have 128 tokens on a CPU
CPU_CACHE_BYTES = 4 * 2**30  # the most for a KV cache on a CPU, where vLLM allocates all of it at once


class VllmClient:
    """A RolloutEngine that generates with vLLM. It starts with random weights; see `load_weights`.

    Args:
        model: The causal LM. Its weights are not read.
        folder: A directory that all ranks can see. It exists only while vLLM starts.
        length: Tokens of the longest prompt with its response.
        seed: What the sampling noise depends on, besides the rank.
        processor: The policy's, if the prompts have images. vLLM then also gets the vision tower.
        sleeps: Whether vLLM releases its GPU memory while it is not `awake`.
        is_planned: See `gpu_arguments`.
    """

    def __init__(
        self,
        model: nn.Module,
        tokenizer: Any,
        config: WritingConfig,
        ranks: Ranks,
        folder: Path,
        length: int,
        seed: Sequence[int],
        processor: Processor | None = None,
        sleeps: bool = False,
        is_planned: bool = False,
    ):
        on_cpu = ranks.device.type == "cpu"
        check_images(config.vllm, processor, not on_cpu)
        self.has_images = processor is not None
        self.base = architecture.plain_model(model)
        self.tokenizer = tokenizer
        self.ranks = ranks
        self.tied_head = tied_head_name(model, self.has_images)
        self._is_awake = False
        self._is_generating = False
        self._weight_loads = 0
        served = served_model(model, self.has_images).config
        group_size = config.vllm.tensor_parallel
        dtype = self.base.get_input_embeddings().weight.dtype
        rows = config.batch_size
        if rows == "auto":
            rows = CPU_ROWS if on_cpu else GPU_ROWS
        self._window = rows if self.has_images else None
        arguments = {
            "model": str(folder),
            "load_format": "dummy",
            "dtype": str(dtype).removeprefix("torch."),
            "max_model_len": min(length, num_positions(self.base.config)),
            "max_num_seqs": rows * group_size,
            "tensor_parallel_size": group_size,
            "logprobs_mode": "processed_logprobs",  # of the distribution that tokens are sampled from
            "generation_config": "vllm",  # only the request says where a response ends
            "language_model_only": architecture.is_wrapper(served),
            "enforce_eager": on_cpu or not fast_paths.are_on,  # on a CPU, compiling takes longer than it saves
            "enable_sleep_mode": sleeps,
            "scheduling_policy": "priority",
            "seed": int(np.random.SeedSequence([*seed, ranks.rank]).generate_state(1)[0]),
        }
        adapt_config(served, processor)
        if processor is not None:
            arguments |= image_arguments(processor, length, on_cpu)
        settings = {}
        if on_cpu:
            sequence = memory.cache_bytes(self.base.config, dtype, 1, length)
            cache = max(sequence, min(rows * sequence, CPU_CACHE_BYTES))
            if not block_sizes.recurrent_state(self.base.config):  # vLLM derives a hybrid's from its state
                arguments["block_size"] = CPU_BLOCK_TOKENS
            settings = {"VLLM_CPU_KVCACHE_SPACE": str(cache // 2**30 + 1), "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
        else:
            arguments |= gpu_arguments(
                config.vllm, self.base.config, dtype, length, rows * group_size, ranks, self.has_images, is_planned
            )
        self.process = VllmProcess(config.vllm.python_path, ranks, group_size, settings)
        with _model_folder(folder, served, tokenizer, processor, ranks):
            self.process.call("start", **arguments | config.vllm.arguments)

    def load_weights(self, files: list[str]) -> None:
        """Generate with the weights in `files` (see `WeightFiles`) from now on. A vLLM that sleeps reads them whenever
        it wakes."""
        self.process.call("set_weights", files=files, tied_head=self.tied_head)
        barrier()

    def sync_weights(self) -> None:
        """The weights of a policy that is not trained never change."""

    @contextmanager
    def awake(self) -> Iterator[None]:
        if self._is_awake:
            yield
            return
        with memory_phase(GENERATION), self._make_room():
            if self.ranks.device.type == "cuda":
                torch.cuda.empty_cache()  # vLLM needs the memory that torch keeps for reuse
            self.process.call("wake")
            self._is_awake = True
            try:
                yield
            except StopRequested, RlhfError:  # on all ranks, which may now need the memory to save a checkpoint
                self._sleep()
                raise
            self._sleep()

    @contextmanager
    def open(self, sampling: RolloutConfig, stop: Sequence[str], demand: Demand) -> Iterator[Generation]:
        """See RolloutEngine. A response also depends on the others in its batch, and on earlier ones."""
        stops = find_stops(self.base, self.tokenizer, stop, sampling.stop)
        with self.awake():
            self.process.send("generate", sampling=sampling_parameters(sampling, stops, self.tokenizer))
            context_length = num_positions(self.base.config)
            generation = VllmGeneration(self.process, stops, context_length, demand.version, self._window)
            self._is_generating = True
            yield generation
            generation.counts.weight_loads = generation.total_weight_loads - self._weight_loads
            self._weight_loads = generation.total_weight_loads
            self._is_generating = False

    def close(self) -> None:
        self.process.close()

    def _make_room(self) -> AbstractContextManager[None]:
        return nullcontext()

    def _sleep(self) -> None:
        self._is_awake = False
        if not (self._is_generating or self.process.has_failed):  # otherwise the job is ending
            self.process.call("sleep")


class LearnerClient(VllmClient):
    """vLLM with the weights of a policy under training. On a GPU it holds memory only while it is awake.

    Args:
        make_room: A context in which the trainer holds as much GPU memory as it will whenever vLLM generates.
    """

    def __init__(
        self,
        policy: Engine,
        tokenizer: Any,
        config: WritingConfig,
        folder: Path,
        length: int,
        seed: Sequence[int],
        make_room: Callable[[], AbstractContextManager[None]] = nullcontext,
        processor: Processor | None = None,
        is_planned: bool = False,
    ):
        self.policy = policy
        self.make_room = make_room
        self._files = WeightFiles()
        self._synced_step: int | None = None
        ranks = policy.ranks
        sleeps = ranks.device.type != "cpu"
        with make_room():
            super().__init__(
                policy.module, tokenizer, config, ranks, folder, length, seed, processor, sleeps, is_planned
            )

    @memory_phase(GENERATION)
    def sync_weights(self) -> None:
        step = self.policy.inner.global_steps
        if step == self._synced_step:
            return
        self.load_weights(self._files.write(self.policy.unhooked, self.ranks, self.has_images))
        self._synced_step = step

    def close(self) -> None:
        super().close()
        self._files.close()

    def _make_room(self) -> AbstractContextManager[None]:
        return self.make_room()


@contextmanager
def open_vllm(
    load: Callable[[], nn.Module],
    tokenizer: Any,
    config: WritingConfig,
    ranks: Ranks,
    folder: Path,
    length: int,
    seed: Sequence[int],
    processor: Processor | None = None,
) -> Iterator[VllmClient]:
    """Yield vLLM with the weights of a policy that is not trained. All ranks enter; see VllmClient for the arguments.

    Args:
        load: Loads the policy into CPU memory. Called on one rank per node.
    """
    check_images(config.vllm, processor, ranks.device.type != "cpu")
    with long_work():
        model = load() if ranks.local_rank == 0 else None
    shell, tied_head = _shared_shell(model, processor is not None)
    with weight_files(model, ranks, processor is not None) as files:
        del model
        gc.collect()
        length = min(length, architecture.context_length(shell))
        client = VllmClient(shell, tokenizer, config, ranks, folder, length, seed, processor)
        client.tied_head = tied_head
        client.load_weights(files)
    with closing(client):
        yield client


def _shared_shell(model: nn.Module | None, with_towers: bool) -> tuple[nn.Module, str | None]:
    """Rank 0's model without its weights, and its `tied_head_name`, on every rank."""
    description = None
    if model is not None:
        plain = architecture.plain_model(model)
        dtype = plain.get_input_embeddings().weight.dtype
        description = (plain.config, plain.generation_config, dtype, tied_head_name(model, with_towers))
    description = broadcast_object(description)
    assert description is not None
    config, generation_config, dtype, tied_head = description
    shell = meta_model(config, dtype=dtype)
    shell.generation_config = generation_config
    return shell, tied_head


@contextmanager
def _model_folder(
    folder: Path, config: PretrainedConfig, tokenizer: Any, processor: Processor | None, ranks: Ranks
) -> Iterator[None]:
    """Inside, `folder` holds the config, the tokenizer and the processor from which vLLM builds its model."""
    if ranks.is_main:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        for part in (config, architecture.text_config(config)):
            part.tie_word_embeddings = False  # vLLM does not reload a tied head
        config.save_pretrained(folder)
        tokenizer.save_pretrained(folder)
        write_processor_files(processor, config, folder)
    barrier()
    with long_work():  # vLLM compiles its kernels, which can take much longer on one GPU than on the others
        yield
    if ranks.is_main:
        shutil.rmtree(folder)

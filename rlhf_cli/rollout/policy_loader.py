"""Load the policy of `rlhf generate` and `rlhf evaluate` where it is needed: on the GPU, in CPU memory, or sharded."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from typing import Any

import torch
from torch import nn

from rlhf_cli.data.render.templates import TemplateChoice
from rlhf_cli.distributed.frozen import FrozenModel, load_frozen, with_resolved_dtype
from rlhf_cli.distributed.ranks import Ranks, gather_objects
from rlhf_cli.models.compiled.forwards import using_kernels
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.load import load_config, meta_model, resolve_dtype
from rlhf_cli.models.policy import open_policy, open_processor, open_tokenizer
from rlhf_cli.models.sampled_ids import accept_sampled_ids
from rlhf_cli.models.trainable import count_parameters
from rlhf_cli.models.vision.inputs import enable_images
from rlhf_cli.options.schema import ReadModelConfig, WritingConfig
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.store.artifacts import find_readable


class PolicyLoader:
    """A policy that is not trained. Nothing is loaded before it is needed.

    Args:
        generation: If vLLM is split over several GPUs, the policy may not fit on one, so `reader` shards it.
        has_images: Whether any prompt has some.
    """

    def __init__(
        self,
        settings: ReadModelConfig,
        template: TemplateChoice,
        generation: WritingConfig,
        ranks: Ranks,
        has_images: bool = False,
    ):
        self.settings = with_resolved_dtype(settings, ranks.device)
        self.template_choice = template
        self.ranks = ranks
        self._vllm_size = generation.vllm.tensor_parallel if generation.engine == "vllm" else 1
        self.processor = open_processor(settings) if has_images else None
        self._model: nn.Module | None = None
        self._reader: FrozenModel | None = None

    @cached_property
    def is_sharded(self) -> bool:
        """Whether `reader` shards the model: if the user has split vLLM, or else if it takes over half of a GPU."""
        if not isinstance(self._vllm_size, Unset) or self.ranks.device.type != "cuda" or self.ranks.world_size == 1:
            return self._vllm_size > 1
        settings = self.settings
        found = find_readable(str(settings.path), "policy", weights=False)
        shell = meta_model(load_config(*found.weights(settings.revision), settings.trust_remote_code))
        num_bytes = resolve_dtype(settings.dtype, self.ranks.device).itemsize * count_parameters(shell).total
        return 2 * num_bytes > min(gather_objects(torch.cuda.mem_get_info(self.ranks.device)[1]))

    @cached_property
    def _tokenizer_and_template(self) -> tuple[Any, Any]:
        return open_tokenizer(self.settings, self.template_choice, self.processor is not None)

    @property
    def tokenizer(self) -> Any:
        return self._tokenizer_and_template[0]

    @property
    def stop(self) -> list[str]:
        """The stop strings of the chat template."""
        return list(self._tokenizer_and_template[1].stop)

    def on_device(self) -> nn.Module:
        """The unsharded model on this rank's device. It is kept until `release`."""
        if self._model is None:
            self._model = self._load(self.ranks.device)
        return self._model

    @contextmanager
    def for_generation(self) -> Iterator[nn.Module]:
        with using_kernels(compiled=False):  # as in training, only CUDA graphs switch them on
            yield self.on_device()

    def on_cpu(self) -> nn.Module:
        """A new copy of the model in CPU memory."""
        return self._load(torch.device("cpu"))

    def reader(self) -> AbstractContextManager[nn.Module]:
        """A context with the model ready to compute log-probabilities; see `FrozenModel.gathered`."""

        def load(device: torch.device) -> nn.Module:
            model = self._load(device) if self.is_sharded else self.on_device()
            enable_loss(model)
            accept_sampled_ids(model, self.processor)
            return model

        if self._reader is None:
            self._reader = load_frozen(load, "shard" if self.is_sharded else "keep", self.ranks)
        return self._reader.gathered()

    def release(self) -> None:
        """Free the memory of whatever was loaded."""
        self._model = None
        self._reader = None
        gc.collect()
        if self.ranks.device.type == "cuda":
            torch.cuda.empty_cache()

    def _load(self, device: torch.device) -> nn.Module:
        model = open_policy(self.settings, self.template_choice, device, self.processor is not None).model
        enable_images(model, self.processor, is_sampled=True)
        return model

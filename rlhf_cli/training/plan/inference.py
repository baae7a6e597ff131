"""The dry run of `rlhf generate` and `rlhf evaluate`, and the GPU memory of a policy that only generates."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import torch

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.prompts.sequence import image_prompts, longest_prompt
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.models.architecture import context_length
from rlhf_cli.models.load import load_config, meta_model
from rlhf_cli.models.memory.estimate import CUDA_CONTEXT, NF4_BYTES, cache_bytes, paged_columns
from rlhf_cli.models.policy import open_processor
from rlhf_cli.models.trainable import count_parameters
from rlhf_cli.options import schema
from rlhf_cli.options.automatic.lengths import MAX_REASONING_LENGTH
from rlhf_cli.options.schema.options import AutoLength
from rlhf_cli.rollout.engine import choose_engine
from rlhf_cli.rollout.vllm.images import check_images
from rlhf_cli.rollout.vllm.memory import VllmNeeds, plan_vllm
from rlhf_cli.store.artifacts import find_readable
from rlhf_cli.training.plan import cost, fit
from rlhf_cli.training.plan.fit import gib
from rlhf_cli.training.plan.shells import planned_dtype
from rlhf_cli.training.plan.tables import Rows, num_ranks
from rlhf_cli.training.plan.tensor_parallel import VllmWork, count_node_ranks, planned_node_ranks

WritingStageConfig = schema.GenerateConfig | schema.EvaluateConfig


def describe_plan(
    prompts: Sequence[Prompt], config: WritingStageConfig, models: list[schema.ReadModelConfig], ranks: int
) -> Rows:
    """The dry run's lines about the responses of these policies. No weights are read.

    Raises:
        ConfigError: A policy cannot fit on this node's GPUs.
    """
    count = len(prompts)
    sampling = config.generation
    per_prompt = config.responses.samples_per_prompt
    for_gpu = torch.cuda.is_available() or ranks > 1  # several ranks are several GPUs, also when planned without any
    gpu_bytes = fit.gpu_bytes()
    longest = longest_prompt(prompts)
    responses = (
        f"{count * per_prompt:,} per policy, {per_prompt} per prompt, of at most {sampling.max_new_tokens} tokens"
    )
    if isinstance(sampling.max_new_tokens, AutoLength):
        responses += f" (up to {MAX_REASONING_LENGTH} if the policy reasons)"
    rows = [
        ("prompts", f"{count}, the longest has {longest} tokens"),
        ("responses", f"{responses}, shared by {num_ranks(ranks)}"),
    ]
    has_images = bool(image_prompts(prompts))
    if sampling.engine == "auto":
        engine, why = choose_engine(config, for_gpu, [open_processor(model) for model in models if has_images])
        sampling = replace(sampling, engine=engine)
        rows.append(("generation.engine=auto", f"{engine}, since {why}"))
    node_ranks = planned_node_ranks(config.launch, ranks) if for_gpu else 1
    for model in models:
        length = longest + config.environment.num_extra_tokens + sampling.max_new_tokens
        plan = PolicyPlan(model, sampling, length, ranks, for_gpu, has_images, count * per_prompt, node_ranks)
        rows.append((f"policy {model.path}", plan.description))
        if sampling.engine == "vllm" and for_gpu:
            sizes = fit.PLANNED_GPUS if gpu_bytes is None else [gpu_bytes]
            rows += [plan.vllm(size).describe(CUDA_CONTEXT, size) for size in sizes]
        if gpu_bytes is not None:
            plan.check_fit(gpu_bytes)
    return rows


def plan_generation(
    model: schema.ReadModelConfig,
    sampling: schema.WritingConfig,
    length: int,
    ranks: Ranks,
    has_images: bool,
    num_responses: int,
) -> schema.WritingConfig:
    """Return `sampling` with vLLM's tensor parallelism; see `PolicyPlan`. Must be called on all ranks.

    Raises:
        ConfigError: The policy does not fit on the GPUs.
    """
    node_ranks = count_node_ranks()

    def choose(gpu_bytes: int) -> int | None:
        plan = PolicyPlan(model, sampling, length, ranks.world_size, True, has_images, num_responses, node_ranks)
        plan.check_fit(gpu_bytes)
        return plan.vllm(gpu_bytes).settings.tensor_parallel if sampling.engine == "vllm" else None

    size = fit.check_on_all_ranks(choose, ranks)
    return sampling if size is None else replace(sampling, vllm=replace(sampling.vllm, tensor_parallel=size))


def holds_sequence(
    model: schema.ReadModelConfig, sampling: schema.WritingConfig, length: int, ranks: Ranks, has_images: bool
) -> bool:
    """Whether the GPUs, if there are any, hold a policy and one sequence of this length. All ranks call it."""
    node_ranks = count_node_ranks()

    def holds(gpu_bytes: int) -> bool:
        return PolicyPlan(model, sampling, length, ranks.world_size, True, has_images, 1, node_ranks).holds(gpu_bytes)

    return fit.check_on_all_ranks(holds, ranks) is not False


class PolicyPlan:
    """The GPU memory that a policy needs to generate sequences of up to `length` tokens.

    Args:
        num_responses: Those of all ranks.
        node_ranks: See `plan_vllm`.
    """

    def __init__(
        self,
        model: schema.ReadModelConfig,
        sampling: schema.WritingConfig,
        length: int,
        ranks: int,
        for_gpu: bool,
        has_images: bool = False,
        num_responses: int = 1,
        node_ranks: int = 1,
    ):
        found = find_readable(str(model.path), "policy", weights=False)
        architecture = load_config(*found.weights(model.revision), model.trust_remote_code)
        shell = meta_model(architecture)
        parameters = count_parameters(shell).total
        dtype = planned_dtype(model, for_gpu)
        self.weights = int(parameters * (NF4_BYTES if model.quantization == "nf4" else dtype.itemsize))
        length = min(length, context_length(architecture))
        self._cache_bytes = partial(cache_bytes, architecture, dtype, 1, paged_columns(length))
        self._splits: list[VllmNeeds] = []
        if sampling.engine == "vllm":
            check_images(sampling.vllm, open_processor(model) if has_images else None, for_gpu)
            self._splits = plan_vllm(sampling.vllm, shell, dtype, length, ranks, node_ranks, None, has_images)
            per_rank = -(-num_responses // ranks)
            self._work = VllmWork(cost.model_size(architecture), sampling, per_rank, per_rank, length)
            self.weights = self.vllm(fit.gpu_bytes() or fit.PLANNED_GPUS[-1]).weights
        self.description = f"{parameters:,} parameters, {gib(self.weights)} on each rank"
        if found.is_adapter:
            self.description += ", with an adapter"

    def vllm(self, gpu_bytes: int) -> VllmNeeds:
        """Return vLLM's needs on GPUs of this size, with the fastest tensor parallelism if that is unset."""
        return self._work.fastest(self._splits, gpu_bytes - CUDA_CONTEXT, gpu_bytes)

    def holds(self, gpu_bytes: int) -> bool:
        """Whether GPUs of this size have room for a sequence of full length."""
        if self._splits:
            return self.vllm(gpu_bytes).problem(gpu_bytes - CUDA_CONTEXT, gpu_bytes) is None
        return self.weights + self._cache_bytes() <= fit.usable_bytes(gpu_bytes)

    def check_fit(self, gpu_bytes: int) -> None:
        """Raise ConfigError if the policy cannot generate on GPUs of this size."""
        if self._splits:
            if problem := self.vllm(gpu_bytes).problem(gpu_bytes - CUDA_CONTEXT, gpu_bytes):
                raise ConfigError(problem)
        elif self.weights > gpu_bytes:
            needs = (
                f"the built-in engine needs {gib(self.weights)} for weights on every GPU, which has {gib(gpu_bytes)}"
            )
            advice = "use generation.engine=vllm with generation.vllm.tensor_parallel, or model.quantization=nf4"
            raise ConfigError(Problem("generation.engine", f"{needs}; {advice}"))

"""The stages that generate responses, as training/plan/search.py sees them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rlhf_cli.data.token_budget import TokenBudget
from rlhf_cli.distributed.ranks import GENERATION, SCORING
from rlhf_cli.models.kernels import warn_of_missing_kernels
from rlhf_cli.models.memory.estimate import cache_bytes, training_shell
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.options.schema.options import AUTO, Unset
from rlhf_cli.training.plan import cost
from rlhf_cli.training.plan.disk import DiskNeeds
from rlhf_cli.training.plan.overrides import (
    GENERATION_BATCH,
    OFFLOAD_TRAINER,
    REWARD_BATCH,
    ROWS,
    TENSOR_PARALLEL,
    Overrides,
    larger_groups,
)
from rlhf_cli.training.plan.recomputation import LargestPass
from rlhf_cli.training.plan.rl.memory import Estimate
from rlhf_cli.training.plan.rl.models import find_models
from rlhf_cli.training.plan.search import Needs, PassOptions
from rlhf_cli.training.plan.shells import planned_dtype, why_unsplittable
from rlhf_cli.training.plan.tensor_parallel import MIN_SPLIT_GAIN
from rlhf_cli.training.run.data.inputs import TokenizerBundle

MONITORED = 1 / 16  # about this fraction of the responses is read by a reference that only monitors the KL
EARLIER_POLICIES = 2  # the most that a run keeps besides the current one


class RlWorkload:
    """See `Workload`, and `Estimate` for the arguments. Raises ModelError as loading the models would."""

    def __init__(
        self,
        config: RlConfig,
        bundle: TokenizerBundle,
        longest_prompt: int,
        world_size: int,
        for_gpu: bool,
        node_ranks: int | None = None,
    ):
        self.bundle = bundle
        self.longest_prompt = longest_prompt
        self.world_size = world_size
        self.for_gpu = for_gpu
        self.node_ranks = node_ranks
        self.models = models = find_models(config, bundle, planned_dtype(config.model, for_gpu))
        self.sizes = [models.memo.call(cost.model_size, model.config) for model in models.trained]
        self.num_blocks = self.sizes[0].num_blocks if all(size.can_recompute for size in self.sizes) else 0
        self.row_tokens = longest_prompt + config.generation.max_new_tokens
        self._mean_length = self.row_tokens - max(0, longest_prompt) / 2
        if for_gpu:
            shell = models.memo.call(training_shell, models.trained[0].config, config.model.attn_implementation)
            warn_of_missing_kernels(shell)

    def placements(self, config: RlConfig) -> Mapping[str, Sequence[Any]]:
        values: dict[str, Sequence[Any]] = {}
        if not all(model.on_base for model in (self.models.reference, *self.models.rewards)):
            values[f"{config.stage}.frozen"] = (AUTO, "shard", "offload") if self.world_size > 1 else (AUTO, "offload")
        if config.generation.engine == "vllm":
            values[OFFLOAD_TRAINER] = (False, True)
        return values

    def with_config(self, config: RlConfig) -> RlWorkload:
        return RlWorkload(config, self.bundle, self.longest_prompt, self.world_size, self.for_gpu, self.node_ranks)

    def estimate(self, config: RlConfig, gpu_bytes: int | None) -> Estimate:
        return Estimate(
            config,
            self.bundle,
            self.longest_prompt,
            self.world_size,
            self.for_gpu,
            gpu_bytes,
            self.models,
            self.node_ranks,
        )

    def needs(self, config: RlConfig, gpu_bytes: int | None) -> Needs:
        estimate = self.estimate(config, gpu_bytes)
        batches = {SCORING: (REWARD_BATCH, estimate.reward_batch_size)}
        options = {}
        if estimate.vllm is None:
            batches[GENERATION] = (GENERATION_BATCH, estimate.concurrent_responses)
        elif self.for_gpu and isinstance(config.generation.vllm.tensor_parallel, Unset):
            options[TENSOR_PARALLEL] = estimate.vllm.settings.tensor_parallel
        seconds = self._iteration_seconds(config, estimate)
        split_penalty = MIN_SPLIT_GAIN - 1 if options.get(TENSOR_PARALLEL, 1) > 1 else 0.0
        return Needs(
            estimate.checked_phases,
            estimate.host + estimate.loading_bytes,
            seconds,
            batches,
            estimate.vllm_problem(),
            estimate.vllm_fractions(),
            options,
            split_penalty * (estimate.vllm_seconds() or 0.0),
            self._common_seconds(config, estimate),
            (estimate.concurrent_responses, estimate.num_in_flight) if config.iterations.is_generated else None,
        )

    def largest_passes(self, config: RlConfig) -> list[LargestPass]:
        return self.estimate(config, None).largest_passes

    def disk_needs(self, config: RlConfig) -> DiskNeeds:
        estimate = self.estimate(config, None)
        width = estimate.dtype.itemsize
        counts = [needs for _, needs in estimate.trained]
        policy, *others = (width * (m.trainable_params if config.lora.enabled else m.total_params) for m in counts)
        num_iterations = config.iterations.num_iterations
        if config.models.ema_decay is not None:
            others.append(policy)
        if config.models.saves_every_policy:
            others.append(num_iterations * policy)
        keeps_best = config.selection is not None and config.selection.keeps_best
        return DiskNeeds(
            model=policy,
            checkpoint=estimate.checkpoint,
            num_steps=num_iterations,
            other_models=sum(others),
            alternative_models=EARLIER_POLICIES * policy if keeps_best else 0,
            kept_weights=width * counts[0].trainable_params if keeps_best else 0,
            num_kept=EARLIER_POLICIES,
            keeps_final_state=config.models.keeps_final_state,
        )

    def _iteration_seconds(self, config: RlConfig, estimate: Estimate) -> float:
        """Estimate an iteration.

        It assumes responses of full length to prompts of half the longest one's.
        """
        train = config.train
        world_size = self.world_size
        length = self._mean_length
        rows_per_pass: float = train.micro_batch_size
        if train.token_budget is not None:
            rows_per_pass = max(1.0, train.token_budget / length)
        rows_per_pass /= train.sequence_parallel

        seconds = cost.COPY * estimate.offloaded  # to CPU memory and back
        rows = config.batch.rows_per_step / world_size
        for size, (_, needs) in zip(self.sizes, estimate.trained, strict=True):
            work = (rows * length, rows / rows_per_pass)
            step = cost.step_seconds(size, needs.trainable_params, config, world_size, *work)
            seconds += config.iterations.num_steps * step
        num_responses = config.iterations.num_responses / world_size
        for model in estimate.frozen:
            is_reference = model is estimate.frozen[0]
            rows = num_responses * (MONITORED if is_reference and config.models.only_monitors_kl else 1)
            num_passes = rows / (rows_per_pass if is_reference else config.reward.batch_size)
            size = self.models.memo.call(cost.model_size, model.config)
            seconds += cost.reading_seconds(size, model.placement, world_size, rows * length, num_passes)
        if config.iterations.is_generated:
            num_batches = num_responses / estimate.concurrent_responses
            builtin = cost.generation_seconds(self.sizes[0], config.generation.max_new_tokens, num_batches)
            seconds += estimate.vllm_seconds() or builtin
        return seconds

    def _common_seconds(self, config: RlConfig, estimate: Estimate) -> float:
        """Estimate the attention, the sampling and the host's work of the same iteration."""
        call = self.models.memo.call
        plan = config.iterations
        num_tokens = config.generation.max_new_tokens
        trained = sum(call(cost.attention_seconds, model.config, self._mean_length) for model in self.models.trained)
        frozen = [call(cost.attention_seconds, model.config, self._mean_length) for model in estimate.frozen]
        response = sum(frozen[1:]) + frozen[0] * (MONITORED if config.models.only_monitors_kl else 1)
        if plan.is_generated:
            response += cost.sampling_seconds(self.sizes[0], config, num_tokens)
        if plan.is_generated and estimate.vllm is None:  # vLLM's steps include their reads of the KV cache
            context = round(self._mean_length - num_tokens / 2)
            num_bytes = call(cache_bytes, self.models.trained[0].config, estimate.dtype, 1, context)
            response += cost.CACHE_BYTE * num_bytes * num_tokens
        step = config.batch.rows_per_step * trained * cost.attention_passes(config)
        device = (plan.num_steps * step + plan.num_responses * response) / self.world_size
        return device + cost.host_seconds(config, plan.num_responses, num_tokens)

    def pass_options(self, config: RlConfig, unset: frozenset[str], on_cpu: bool) -> PassOptions:
        train = config.train
        tokens = train.token_budget
        if tokens is None:
            return None, {}
        fixed_tokens = cost.pass_tokens(self.sizes[0], on_cpu) * train.sequence_parallel
        options: Overrides = {}
        if ROWS in unset:  # the text of ppo.ptx and of the alignment tax is still divided by rows
            length = self.row_tokens if config.ptx is None else config.ptx.data.max_length
            options[ROWS] = max(1, min(train.micro_batch_size, tokens // length))
        return TokenBudget(tokens, fixed_tokens), options

    def further_changes(self, config: RlConfig) -> list[Overrides]:
        changes: list[Overrides] = []
        if config.generation.engine == "vllm" and config.generation.vllm.memory != AUTO:
            changes.append({"generation.vllm.memory": AUTO})
        obstacles = (why_unsplittable(model, config.model) for model in self.models.split.values())
        if not (self.bundle.has_images or any(obstacles)):
            changes += larger_groups("train.sequence_parallel", config.train.sequence_parallel, self.world_size)
        return changes

"""The memory that a PPO or RAFT run needs, from the models' configs alone: no weights are loaded.

The plan counts the bytes of one rank; models/memory/estimate.py has the formulas. At rest are weights, optimizer state,
the weight average, what the device keeps of frozen models, and what vLLM keeps while it sleeps. Each phase adds to
that:

    generate    vLLM: its share of the GPU, less the trainer state that is offloaded meanwhile. Built-in engine: under
                ZeRO-3 the unsharded policy; the prefill, KV cache and logits of generation.batch_size sequences. Where
                a size is `auto` and the GPU is unknown, the least that works is counted.
    score       the largest of: the reward models with one of their batches; the reference; a trained model. Sharded
                models are gathered block by block.
    train       for one trained model at a time: gradients and buckets (those of all models under ZeRO-1), gathered
                blocks, activations and head
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cached_property

import torch
from transformers import PretrainedConfig, PreTrainedModel

from rlhf_cli.distributed.frozen import Placement
from rlhf_cli.distributed.ranks import GENERATION, LOADING, REFERENCE, SCORING, TRAINING
from rlhf_cli.errors import Problem
from rlhf_cli.models.architecture import context_length, hidden_size, vocab_size
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.models.trainable import matching_patterns
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.rollout.builtin.capacity import CPU_ROWS, prefill_bytes
from rlhf_cli.rollout.engine import EngineName
from rlhf_cli.rollout.vllm.images import check_images
from rlhf_cli.rollout.vllm.memory import RESIDENT, VllmNeeds, plan_vllm
from rlhf_cli.training.plan import cost, fit
from rlhf_cli.training.plan.fit import gib
from rlhf_cli.training.plan.recomputation import LargestPass
from rlhf_cli.training.plan.rl.models import PlannedFrozen, PlannedModels, PlannedTrained, find_models
from rlhf_cli.training.plan.rl.sources import AT_REST, frozen_placement, reference_placement
from rlhf_cli.training.plan.search import VllmFractions
from rlhf_cli.training.plan.shells import frozen_parameters, planned_dtype
from rlhf_cli.training.plan.tables import Rows, describe_sizes, describe_storage
from rlhf_cli.training.plan.tensor_parallel import VllmWork, planned_node_ranks
from rlhf_cli.training.run.data.inputs import TokenizerBundle

# These are keys of `MemoryEstimate.device`.
GRADIENT_PARTS = ("gradients", "buckets")
PASS_PARTS = ("gathered", "activations", "head", "vision tower")


class Estimate:
    """The memory plan of one rank.

    Args:
        for_gpu: Plan for GPUs, which decides what model.dtype=auto means.
        gpu_bytes: The size of the GPUs, if it is known.
        planned: The result of `find_models`, which plans share if they differ only in batch sizes and placement.
        node_ranks: The result of `count_node_ranks`, if the job has started.

    Attributes:
        vllm: With the fastest tensor parallelism, if that is unset; None if another engine generates.
        at_rest: Bytes on the device between the phases, by purpose.
        phases: What each phase adds to that, by purpose.
        host: Bytes that are offloaded to CPU memory.
        trained, frozen: The estimates of the policy and the critic, and of the reference and the reward models.
        largest_passes: Those of the trained models.
        models: A line of the dry run for each model.

    Raises:
        ModelError: As loading the models would.
    """

    def __init__(
        self,
        config: RlConfig,
        bundle: TokenizerBundle,
        longest_prompt: int,
        world_size: int,
        for_gpu: bool,
        gpu_bytes: int | None = None,
        planned: PlannedModels | None = None,
        node_ranks: int | None = None,
    ):
        self.config = config
        self.image_tokens = bundle.image_tokens
        self.world_size = world_size
        self.on_cpu = not for_gpu
        self.gpu_bytes = gpu_bytes
        self.length = longest_prompt + config.generation.max_new_tokens
        self._pass_rows = pass_rows(config, self.length)
        self.dtype = planned_dtype(config.model, for_gpu)
        self.is_sharded = config.deepspeed.zero_stage == 3 and world_size > 1
        self.at_rest: dict[str, int] = {}
        self.models: Rows = []
        self.trained: list[tuple[PretrainedConfig, memory.MemoryEstimate]] = []
        self.frozen: list[PlannedFrozen] = []
        self.largest_passes: list[LargestPass] = []
        self.planned = planned or find_models(config, bundle, self.dtype)
        for trained in self.planned.trained:
            self._add_trained(trained)
        self._add_frozen(self.planned.reference, reference_placement(config, world_size, for_gpu))
        for reward in self.planned.rewards:
            self._add_frozen(reward, frozen_placement(config, world_size))
        self._vllm_splits = self._plan_vllm(bundle, node_ranks or planned_node_ranks(config.launch, world_size))

        self.at_rest["optimizers"] = sum(needs.device["optimizer"] for _, needs in self.trained)
        self.at_rest["frozen"] = sum(self._resident(model) for model in self.frozen)
        if self.on_cpu:
            self.at_rest["libraries"] = memory.LIBRARIES
        self.host = self._host_bytes()
        # A checkpoint has the fp32 weights, with Adam's two moments if the run keeps them.
        num_trained = [needs.trainable_params for _, needs in self.trained]
        self.checkpoint = (4 if config.models.resets_optimizer else 12) * sum(num_trained)
        if config.models.ema_decay is not None:  # the fp32 average of the policy is sharded, and saved in checkpoints
            self.at_rest["average"] = self._share(4 * num_trained[0])
            self.checkpoint += 4 * num_trained[0]
        self._beside_vllm = sum(self.at_rest.values()) - self.offloaded + memory.CUDA_CONTEXT
        size = gpu_bytes or fit.PLANNED_GPUS[-1]
        splits = self._vllm_splits
        self.vllm = self._vllm_work.fastest(splits, size - self._beside_vllm, size) if splits else None
        if self.vllm is not None and for_gpu:
            self.at_rest["sleeping vLLM"] = RESIDENT

        self.phases = {"generate": self._generate()} if config.generates else {}
        self._readings = self._reading_passes()
        self.phases |= {"score": max(self._readings.values(), key=_total), "train": self._training_pass()}
        if config.models.has_teacher:
            self._add_teacher_states(config)

    def total(self, phase: str) -> int:
        """Bytes on a rank's device in a phase."""
        return sum(self.at_rest.values()) + sum(self.phases[phase].values())

    @property
    def loading_bytes(self) -> int:
        """CPU memory for the largest model that ZeRO-3 cannot shard while it loads."""
        pairs = zip(self.planned.trained, self.trained, strict=True)
        sizes = [needs.total_params for model, (_, needs) in pairs if model.is_unsharded]
        return self.dtype.itemsize * max(sizes, default=0) if self.config.deepspeed.zero_stage == 3 else 0

    @property
    def most(self) -> int:
        """Bytes on a rank's device in the phase that needs most."""
        return max(self.total(phase) for phase in self.phases)

    @property
    def checked_phases(self) -> dict[str, dict[str, int]]:
        """The bytes of each phase, as `Needs.phases`. vLLM's own are left to `vllm_problem`."""
        at_rest = {"at rest": sum(self.at_rest.values())}
        added = {GENERATION: self.phases["generate"]} if self.config.generates and self.vllm is None else {}
        added |= {**self._readings, TRAINING: self.phases["train"], LOADING: {}}
        if self.vllm is not None:
            added[GENERATION] = {"offloaded": -self.offloaded}
        return {phase: at_rest | sizes for phase, sizes in added.items()}

    def vllm_problem(self) -> Problem | None:
        """Why vLLM does not fit beside the trainer; None if it does, is not used, or the GPUs are unknown."""
        if self.vllm is None or self.gpu_bytes is None:
            return None
        return self.vllm.problem(self.gpu_bytes - self._beside_vllm, self.gpu_bytes)

    def vllm_fractions(self) -> VllmFractions | None:
        """Return vLLM's part of a GPU; None if vLLM is not used, or the GPUs are unknown."""
        if self.vllm is None or self.gpu_bytes is None:
            return None
        planned = self.vllm.share(self.gpu_bytes - self._beside_vllm, self.gpu_bytes)
        return VllmFractions(planned, self.vllm.minimum / self.gpu_bytes)

    def describe_memory(self) -> Rows:
        """The dry run's lines about memory."""
        rows = [("at rest", f"{gib(sum(self.at_rest.values()))} ({describe_sizes(self.at_rest)})")]
        for phase, added in self.phases.items():
            rows.append((phase, f"{gib(self.total(phase))} (at rest, {describe_sizes(added) or 'nothing else'})"))
        rows.append(("memory per rank", f"{gib(self.most)} at most"))
        per_node = 0 if self.vllm is None else self.vllm.weights * self.vllm.settings.tensor_parallel
        rows += describe_storage(self.host, self.loading_bytes, self.checkpoint, self.config.train, per_node)
        if self.config.models.resets_optimizer:
            rows.append(("stop during training", f"{gib(3 * self.checkpoint)}, a checkpoint with Adam's moments"))
        if self.config.models.keeps_final_state:
            rows.append(("final state", f"{gib(self.checkpoint)}, kept if it fits twice (ppo.keep_final_state)"))
        return rows

    def rows_at_once(self, gpu_bytes: int) -> int:
        """generation.batch_size=auto on GPUs of this size; rollout/builtin/capacity.py asks the GPU itself."""
        sampling, policy = self.config.generation, self.trained[0][0]
        free = round((1 - memory.SPARE) * gpu_bytes) - memory.CUDA_CONTEXT
        free -= sum(self.at_rest.values()) + self._gathered_policy
        demand = (self._cache_columns, sampling.top_p, *self._prefill)
        return min(self.num_in_flight, self.planned.memo.call(memory.rows_at_once, policy, self.dtype, free, *demand))

    @property
    def _cache_columns(self) -> int:
        return memory.paged_columns(self.length, self.config.environment.is_enabled)

    @cached_property
    def concurrent_responses(self) -> int:
        """How many full-length responses are generated at a time, per rank."""
        sampling = self.config.generation
        if self.gpu_bytes is None:
            return self._num_sequences
        if self.vllm is None:
            return self.rows_at_once(self.gpu_bytes) if sampling.batch_size == "auto" else self._num_sequences
        rows = self._vllm_work.rows(self.vllm, self.gpu_bytes - self._beside_vllm, self.gpu_bytes)
        return max(1, rows // self.vllm.settings.tensor_parallel)

    def vllm_seconds(self) -> float | None:
        """Estimate vLLM's part of an iteration; None if it is not used, or the GPUs are unknown."""
        if self.vllm is None or self.gpu_bytes is None:
            return None
        return self._vllm_work.seconds(self.vllm, self.gpu_bytes - self._beside_vllm, self.gpu_bytes)

    def describe_generation(self) -> Rows:
        """The dry run's lines about how many responses are generated concurrently."""
        if not self.config.generates:
            return []
        sizes = fit.PLANNED_GPUS if self.gpu_bytes is None else [self.gpu_bytes]
        responses = f"{self.num_in_flight:,} responses per rank"
        if self.vllm is not None:
            trainer = max(self.total("score"), self.total("train"))
            large_enough = [size for size in sizes if trainer < size] or sizes[-1:]
            plans = [] if self.on_cpu else [self.vllm.describe(self._beside_vllm, size) for size in large_enough]
            return [("generation", f"{responses}, by vLLM"), *plans]
        if self.config.generation.batch_size != "auto" or self.on_cpu:
            return [("generation", f"{responses}, {self._num_sequences:,} at a time")]
        planned = [f"{self.rows_at_once(size):,} on {size / 2**30:.0f} GiB" for size in sizes if self.most < size]
        at_a_time = ", ".join(planned) or "as many as fit"
        return [("generation", f"{responses}; at a time {at_a_time} at full length (generation.batch_size=auto)")]

    def _plan_vllm(self, bundle: TokenizerBundle, node_ranks: int) -> list[VllmNeeds]:
        """Return the result of `plan_vllm`; empty if another engine generates."""
        config = self.config
        if config.generation.engine != "vllm":
            return []
        node_ranks = 1 if self.on_cpu else node_ranks
        length = config.data.max_prompt_length + config.generation.max_new_tokens + config.environment.num_extra_tokens
        settings = replace(config.generation.vllm, offload_trainer=False)  # which does not affect vLLM's own needs
        check_images(settings, bundle.used_processor, not self.on_cpu)
        policy = self._shell(self.trained[0][0])
        return self.planned.memo.call(
            plan_vllm, settings, policy, self.dtype, length, self.world_size, node_ranks, self.length, bundle.has_images
        )

    @cached_property
    def _vllm_work(self) -> VllmWork:
        size = self.planned.memo.call(cost.model_size, self.trained[0][0])
        return VllmWork(size, self.config.generation, self._num_responses, self.num_in_flight, self.length)

    def _training_pass(self) -> dict[str, int]:
        """Return the bytes that the training phase adds, by purpose."""

        def largest(*names: str) -> dict[str, int]:
            passes = [{name: needs.device[name] for name in names if name in needs.device} for _, needs in self.trained]
            return max(passes, key=_total)

        # From ZeRO-2 on, a model's gradients are freed at its step, before the next model's pass.
        if self.config.deepspeed.zero_stage >= 2:
            return largest(*GRADIENT_PARTS, *PASS_PARTS)
        gradients = {name: sum(needs.device[name] for _, needs in self.trained) for name in GRADIENT_PARTS}
        return gradients | largest(*PASS_PARTS)

    def _host_bytes(self) -> int:
        """Return the bytes that the trained and the frozen models keep in CPU memory."""
        trained = sum(needs.host for _, needs in self.trained) + self.offloaded
        offloaded = [model for model in self.frozen if model.placement in ("offload", "stream")]
        return trained + sum(self._share(model.num_bytes) for model in offloaded)

    def _resident(self, model: PlannedFrozen) -> int:
        """Bytes of a frozen model that stay on the device."""
        return {"keep": model.num_bytes, "shard": self._share(model.num_bytes)}.get(model.placement, 0)

    @property
    def offloaded(self) -> int:
        """Bytes that generation.vllm.offload_trainer moves off the device."""
        if not self._vllm_splits or self.on_cpu or not self.config.generation.vllm.offload_trainer:
            return 0
        if self.config.deepspeed.zero_stage == 3:
            return self.at_rest["optimizers"]
        return self.at_rest["optimizers"] + self.dtype.itemsize * sum(m.trainable_params for _, m in self.trained)

    @property
    def _prefill(self) -> tuple[int, int]:
        """Bytes that the built-in engine needs to read one context, and at most for many."""
        config = self.config
        reads_responses = config.environment.is_enabled or config.iterations.lag
        longest = self.length if reads_responses else self.length - config.generation.max_new_tokens
        return self.planned.memo.call(_prefill_bytes, self.trained[0][0], self.dtype, longest)

    @property
    def _gathered_policy(self) -> int:
        return self.dtype.itemsize * self.trained[0][1].total_params if self.is_sharded else 0

    def _shell(self, architecture: PretrainedConfig) -> PreTrainedModel:
        return self.planned.memo.call(memory.training_shell, architecture, self.config.model.attn_implementation)

    def _share(self, count: int) -> int:
        """One rank's part of `count`, rounded up."""
        return -(-count // self.world_size)

    def _add_teacher_states(self, config: RlConfig) -> None:
        """The hidden states of an iteration wait in CPU memory, and a sharded teacher's head is copied."""
        teacher = self.frozen[0]
        row_bytes = teacher.dtype.itemsize * hidden_size(teacher.config)
        length = config.generation.max_new_tokens if config.iterations.is_generated else self.length
        self.host += row_bytes * self._num_responses * length
        self.phases["train"]["head"] += round(row_bytes * self._pass_rows * self.length)
        if teacher.placement != "keep":
            for sizes in (*self._readings.values(), self.phases["train"]):
                sizes["teacher's head"] = row_bytes * vocab_size(teacher.config)

    def _add_trained(self, model: PlannedTrained) -> None:
        config = self.config
        sequences, length = largest_pass(config, self.length)
        is_ptx = (sequences, length) != (self._pass_rows, self.length)
        is_packed = is_ptx and config.packs_rows
        is_policy = model.name == "policy"
        path = config.model.path if is_policy else None  # the policy's adapter is its own
        trainable = config.model.trainable
        if trainable.patterns and not is_policy:  # the critic lacks the policy's head
            patterns = self.planned.memo.call(_matching_patterns, model.config, trainable.patterns)
            trainable = replace(trainable, patterns=patterns)
        training = self.planned.memo.call(
            memory.TrainingMemory,
            model.config,
            # All values of gradient_checkpointing share the result.
            replace(config.model, path=path, trainable=trainable, gradient_checkpointing=False),
            config.lora,
            config.deepspeed,
            self.dtype,
            self.world_size,
            length,
            self.on_cpu,
            sequence_parallel=config.train.sequence_parallel,
            is_packed=is_packed,
            image_tokens=self.image_tokens,
            shell=self._shell(model.config),
        )
        self.largest_passes.append(LargestPass(training, sequences, length))
        needs = training.estimate(sequences, config.model.recomputed_fraction)
        own = self.dtype.itemsize * needs.trainable_params
        own = self._share(own) if self.is_sharded else own
        self.at_rest[model.name] = own if model.on_base else needs.device["weights"]
        counted = f"{needs.total_params:,} parameters, {needs.trainable_params:,} trained"
        self.models.append((model.name, f"{model.about}; {counted}" + ", on the policy's base" * model.on_base))
        if is_policy and self.planned.adapter is not None:
            self.models.append(("LoRA", self.planned.adapter))
        self.trained.append((model.config, needs))

    def _add_frozen(self, model: PlannedFrozen, placement: Placement) -> None:
        about = f"{gib(model.num_bytes)}, {AT_REST[placement]}"
        if model.on_base:
            placement = "keep"
            about = "on the policy's base" + (f", {gib(model.num_bytes)} of its own" if model.num_bytes else "")
        self.models.append((model.name, about))
        self.frozen.append(model._replace(placement=placement))

    def _generate(self) -> dict[str, int]:
        sampling = self.config.generation
        policy = self.trained[0][0]
        if self.vllm is not None:
            taken = self.vllm.minimum
            if self.gpu_bytes is not None:
                share = self.vllm.share(self.gpu_bytes - self._beside_vllm, self.gpu_bytes)
                taken = max(taken, round(share * self.gpu_bytes))
            return {"vLLM": taken, "offloaded": -self.offloaded}
        sequences = self.concurrent_responses
        num_requests = self.num_in_flight
        is_fixed = sampling.batch_size != "auto" or self.on_cpu  # a plan makes room for the user's number
        if self.config.generates_ahead and is_fixed:
            num_requests += self._share(self.config.eval.num_responses)
            sequences = min(num_requests, CPU_ROWS if sampling.batch_size == "auto" else sampling.batch_size)
        per_context, most = self._prefill
        row_bytes = self.planned.memo.call(memory.cache_bytes, policy, self.dtype, 1, self._cache_columns)
        return {
            "gathered": self._gathered_policy,
            "prefill": 0 if self.on_cpu else min(sequences * per_context, most),
            "KV cache": sequences * row_bytes,
            "logits": memory.logit_bytes(policy, sequences, sampling.top_p),
        }

    @property
    def reward_batch_size(self) -> int:
        """The most sequences in a pass of a reward model."""
        num_held_out = self._share(self.config.eval.num_responses) if self.config.has_held_out else 0
        return min(int(self.config.reward.batch_size), max(self._num_responses, num_held_out))

    @property
    def _num_responses(self) -> int:
        """The responses of an iteration that one rank generates."""
        return self._share(self.config.iterations.num_responses)

    @property
    def num_in_flight(self) -> int:
        count = self._num_responses * (1 + self.config.iterations.lag)
        environment = self.config.environment
        return min(count, environment.max_concurrent) if environment.is_enabled else count

    @property
    def _num_sequences(self) -> int:
        """Those that the phase `generate` counts."""
        batch_size = self.config.generation.batch_size
        if batch_size == "auto":
            batch_size = CPU_ROWS if self.on_cpu else 1
        return min(batch_size, self.num_in_flight)

    def _reading_passes(self) -> dict[str, dict[str, int]]:
        """The passes without gradients, by phase. Those of the trained models have the reference's micro-batches."""
        call = self.planned.memo.call
        split = self.config.train.sequence_parallel

        def reading(model: PretrainedConfig, dtype: torch.dtype, rows: float, parts: int) -> int:
            length = min(self.length, context_length(model))  # a reward model truncates
            return call(memory.ReadingMemory, model, dtype, length, self.on_cpu, parts).estimate(rows)

        def frozen_pass(group: list[PlannedFrozen], rows: float, parts: int) -> dict[str, int]:
            most = max((reading(model.config, model.dtype, rows, parts) for model in group), default=0)
            return {"gathered": sum(map(self._gathered_frozen, group)), "activations": most}

        passes = [frozen_pass(self.frozen[:1], self._pass_rows, split)]
        for architecture, _ in self.trained:
            live = 0
            if self.is_sharded:
                live = self.dtype.itemsize * call(memory.largest_live, self._shell(architecture), self.config.deepspeed)
            passes.append({"gathered": live, "activations": reading(architecture, self.dtype, self._pass_rows, split)})
        return {REFERENCE: max(passes, key=_total), SCORING: frozen_pass(self.frozen[1:], self.reward_batch_size, 1)}

    def _gathered_frozen(self, model: PlannedFrozen) -> int:
        """Bytes that a frozen model adds to the device while it is used."""
        moved = self._share(model.num_bytes) if model.placement == "offload" else 0
        is_sharded = self.is_sharded if model.on_base else model.placement != "keep" and self.world_size > 1
        if is_sharded or model.placement == "stream":
            _, live = self.planned.memo.call(frozen_parameters, model.config)
            return moved + model.dtype.itemsize * live
        return moved


def pass_rows(config: RlConfig, length: int) -> float:
    """Return the tokens of the largest micro-batch of responses, in sequences of the full `length`."""
    budget = config.train.token_budget
    return config.train.micro_batch_size if budget is None else max(1.0, budget / length)


def largest_pass(config: RlConfig, length: int) -> tuple[float, int]:
    """Return the sequences and the length of the largest training pass, on responses or on the text of ppo.ptx."""
    shapes = [(pass_rows(config, length), length)]
    if config.ptx is not None:
        shapes.append((config.train.micro_batch_size, config.ptx.data.max_length))
    return max(shapes, key=math.prod)


def _total(sizes: dict[str, int]) -> int:
    return sum(sizes.values())


def _matching_patterns(architecture: PretrainedConfig, patterns: list[str]) -> list[str]:
    return matching_patterns(meta_model(architecture), patterns)


def _prefill_bytes(policy: PretrainedConfig, dtype: torch.dtype, longest: int) -> tuple[int, int]:
    return prefill_bytes(meta_model(policy), dtype, longest)


def with_engine[ConfigT: RlConfig](config: ConfigT, engine: EngineName) -> ConfigT:
    """A copy of the config in which generation.engine is resolved."""
    return replace(config, generation=replace(config.generation, engine=engine))

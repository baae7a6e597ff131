"""The models of a run that generates responses: the policy, its reference, the reward models, and any critic.

With sharing=separate, each model has its own weights, except that a LoRA policy's reference is its own base. With
sharing=hydra, all are adapters on one frozen base; see models/lora/adapter.py.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import cast

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed import engine as engines
from rlhf_cli.distributed import zero_state
from rlhf_cli.distributed.checkpoint import CheckpointPart
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.frozen import FrozenModel, Placement, load_frozen, with_resolved_dtype
from rlhf_cli.distributed.ranks import GENERATION, LOADING, SCORING, memory_phase
from rlhf_cli.distributed.zero_state import Ema
from rlhf_cli.models import long_rope
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.heads import reward_head
from rlhf_cli.models.heads.reward_head import ScoreScale
from rlhf_cli.models.load import num_positions, resolve_dtype
from rlhf_cli.models.lora import frozen_snapshot, load_adapter, shared_copy
from rlhf_cli.models.sampled_ids import accept_sampled_ids
from rlhf_cli.models.trainable import multiplied_parameters
from rlhf_cli.options.schema import RewardSourceConfig, RlConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.reward.model.info import RewardModelInfo
from rlhf_cli.reward.model.source import ModelSource, load_classifier
from rlhf_cli.reward.rewards import Rewards, open_rewards
from rlhf_cli.reward.source import response_format
from rlhf_cli.rollout.engine import BuiltinEngine, EngineName, RolloutEngine
from rlhf_cli.rollout.vllm.client import LearnerClient
from rlhf_cli.training.plan.rl.sources import (
    AT_REST,
    CriticSource,
    check_lengths,
    find_critic,
    find_paths,
    frozen_placement,
    reference_placement,
)
from rlhf_cli.training.rl.sharing import choose_batching
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.data.shown_inputs import EXAMPLE, rl_inputs, show_inputs
from rlhf_cli.training.run.model.end_tokens import find_end_tokens
from rlhf_cli.training.run.model.prepare import ModelSpec, TrainedModel, prepare_frozen, prepare_trained
from rlhf_cli.training.run.model.start import Start, find_start, load_base, load_reference, make_trainable
from rlhf_cli.training.run.model.teacher_prompts import TeacherPrompts
from rlhf_cli.training.run.model.untrained_tokens import check_untrained_tokens
from rlhf_cli.training.run.revisions import pinned
from rlhf_cli.training.run.saving.contents import (
    Output,
    Weights,
    WeightSource,
    engine_part,
    engine_weights,
    with_replaced,
)
from rlhf_cli.training.run.session import Run

# Directories in a checkpoint, and in a run beside model/.
POLICY = "policy"
CRITIC = "critic"
AVERAGE = "ema"


class Models:
    """The models of a run, which exist after `prepare`. All ranks use it together.

    Args:
        checkpoint: The directory from which the caller will load `parts`.

    Attributes:
        bundle: The policy's tokenizer and template, which the reference and the critic share.
        format: What the policy's tokens mean.
        reference: Frozen; call it inside its `gathered()`.
        ends: The end tokens to reconcile when the policy is compared with the reference.
        rewards: The reward sources; use them inside `scoring()`.
        average: The moving average of the policy's weights, if there is one.
        positions: The shortest context length of the policy, the critic and the reference.
        num_read: The parameters of the reference and the reward models that each token is multiplied with.
        writers: Save the policy and the critic, by name.
    """

    def __init__(
        self,
        run: Run[RlConfig],
        bundle: TokenizerBundle,
        checkpoint: Path | None = None,
        teacher_prompts: TeacherPrompts | None = None,
    ):
        self.bundle = bundle
        self.format = response_format(bundle.tokenizer, bundle.template)
        self.run = run
        self.num_read = 0
        self._has_logged_inputs = False
        self.processor = bundle.used_processor
        self._handed_over = run.run_dir / ".vllm"
        self.engine_name = cast(EngineName, run.config.generation.engine)  # the memory plan has replaced `auto`
        self.dtype = resolve_dtype(run.config.model.dtype, run.ranks.device)
        self._start = find_start(run.config.model.path, run.config.model.revision)
        self.teacher_prompts = teacher_prompts
        self._base: PreTrainedModel | None = None  # with LoRA the policy's, without the adapter; others may read it
        self._initial_policy: nn.Module | None = None  # with LoRA: `_base`, and the adapter to start from
        self._checkpoint = checkpoint
        self.is_resumed = checkpoint is not None
        self.frozen_rewards: list[FrozenModel] = []

    @memory_phase(LOADING)
    def prepare(self) -> None:
        """Load and prepare all models. Raises ModelError if one is missing or does not fit the others."""
        run = self.run
        config = self.config
        if run.ranks.is_main:  # a start that was killed may have left it
            shutil.rmtree(self._handed_over, ignore_errors=True)
        policy_path, reference = find_paths(config, self.bundle)
        self.ends = find_end_tokens(config, self.bundle, run.say)
        critic = find_critic(config, self.bundle, policy_path)
        trained = {POLICY: self._prepare_policy()}
        if critic is not None:
            trained[CRITIC] = self._prepare_critic(critic)
        self.writers = {name: model.writer for name, model in trained.items()}
        self.policy = trained[POLICY].engine
        self.critic = trained[CRITIC].engine if CRITIC in trained else None
        self.reference = self._prepare_reference(reference, trained[POLICY])
        self.rewards = open_rewards(config.reward, run.ranks.device, self._load_reward_model)
        for source in self.rewards.sources:
            if isinstance(source, ModelSource) and config.train.share_prompts == "never":
                source.may_share = False
        modules = [model.module for model in (self.policy, self.critic, self.reference) if model is not None]
        self.positions = min(num_positions(plain_model(module).config) for module in modules)
        check_lengths(config, plain_model(self.policy.module).config, self.positions)
        if self.engine_name == "vllm":
            long_rope.follow_vllm(self.policy.module, self._max_length)
            if not config.models.has_teacher:
                long_rope.follow_vllm(self.reference.module, self._max_length)
        self.batching = choose_batching(run, {name: model.engine for name, model in trained.items()}, self.reference)
        self.average = None if config.models.ema_decay is None else Ema(self.policy, config.models.ema_decay)

    @property
    def config(self) -> RlConfig:
        return self.run.config

    @cached_property
    @memory_phase(GENERATION)
    def rollout_engine(self) -> RolloutEngine:
        """The engine that generates the policy's responses, started on first use. All ranks ask for it together."""
        config = self.config
        tokenizer = self.bundle.tokenizer
        if self.engine_name == "own":
            return BuiltinEngine(partial(engines.gathered_for_generation, self.policy), tokenizer, config.train.seed)
        self.run.say("starting vLLM; runs with it are not bitwise reproducible")
        for engine in self.trained:
            zero_state.allocate_moments(engine)
        length = self._max_length
        # A resumed run must not replay the sampling noise of the first iterations.
        seed = [config.train.seed, *(self._checkpoint.name.encode() if self._checkpoint else ())]
        is_planned = self.run.requested.generation.vllm.memory == "auto"
        folder = self._handed_over
        return LearnerClient(
            self.policy, tokenizer, config.generation, folder, length, seed, self._offloaded, self.processor, is_planned
        )

    @property
    def _max_length(self) -> int:
        config = self.config
        return config.data.max_prompt_length + config.environment.num_extra_tokens + config.generation.max_new_tokens

    @property
    def trained(self) -> list[Engine]:
        return [engine for engine in (self.policy, self.critic) if engine is not None]

    @contextmanager
    def _offloaded(self) -> Iterator[None]:
        """Inside, the trainer's state is in CPU memory if generation.vllm.offload_trainer is set."""
        with ExitStack() as stack:
            if self.config.generation.vllm.offload_trainer:
                for engine in self.trained:
                    stack.enter_context(engines.offloaded(engine))
            yield

    @property
    def pad_id(self) -> int:
        return int(self.bundle.tokenizer.pad_token_id)

    @property
    def vocab_size(self) -> int:
        """Rows of the policy's embeddings, which may be more than the tokenizer has tokens."""
        return int(plain_model(self.policy.module).config.get_text_config().vocab_size)

    @contextmanager
    def scoring(self, is_held_out: bool = False) -> Iterator[Rewards]:
        """`rewards`, their models with gathered weights. All ranks enter and leave; inside, the engines must
        not be called. Models that are held_out_only are gathered only if `is_held_out`."""
        sources = [source for source in self.config.reward.sources if source.is_model]
        with memory_phase(SCORING), ExitStack() as stack:
            for source, model in zip(sources, self.frozen_rewards, strict=True):
                if is_held_out or not source.held_out_only:
                    stack.enter_context(model.gathered())
            yield self.rewards

    def for_teacher(self, sample: Sample) -> Sample:
        """Return the sample as a teacher reads it."""
        sample = self.ends.for_reference(sample)
        return self.teacher_prompts.rendered(sample) if self.teacher_prompts else sample

    def log_inputs(self, samples: Sequence[Sample]) -> None:
        """Log an example of what each model has read, once after each start."""
        if samples and not self._has_logged_inputs:
            self._has_logged_inputs = True
            rows = rl_inputs(self.config, self.format, self.rewards.sources, samples, self.for_teacher(samples[0]))
            show_inputs(self.run.display, EXAMPLE, rows, is_detail=True)

    def source_weights(self) -> dict[str, float]:
        """Return the weight of each source's raw score, after any normalization by a model's stored statistics."""
        settings = self.config.reward.sources
        weights = {}
        for name, options, source in zip(source_names(settings), settings, self.rewards.sources, strict=True):
            moments = source.info.moments if isinstance(source, ModelSource) else None
            weights[name] = options.weight / (moments[1] if moments else 1.0)
        return weights

    @property
    def value_scale(self) -> ScoreScale:
        """How the critic head's output becomes a value, in this run and in the critic/ that it saves."""
        assert self.critic is not None
        return reward_head.score_scale(plain_model(self.critic.module).config)

    @value_scale.setter
    def value_scale(self, scale: ScoreScale) -> None:
        assert self.critic is not None
        reward_head.set_score_scale(plain_model(self.critic.module).config, scale)
        reward_head.set_score_scale(self.writers[CRITIC].config, scale)

    def parts(self, with_moments: bool = True) -> dict[str, CheckpointPart]:
        """What a checkpoint holds of the models, by directory."""
        parts = {POLICY: engine_part(self.policy, with_moments)}
        if self.critic is not None:
            parts[CRITIC] = engine_part(self.critic)
        if self.average is not None:
            parts[AVERAGE] = CheckpointPart(
                self.average.export_state, self.average.import_state, self.average.num_bytes
            )
        return parts

    def outputs(self, policies: Mapping[str, Mapping[str, Tensor] | None]) -> dict[str, Output]:
        """Return the models to save by directory: these policies, and the critic if there is one.

        Args:
            policies: Trained weights by directory, or None for the current ones. Only rank 0 needs the tensors.
        """
        write = partial(self.writers[POLICY].write, model=self.policy.module)
        outputs = {name: Output(partial(self._gather_policy, trained), write) for name, trained in policies.items()}
        if self.critic is not None:
            outputs[CRITIC] = Output(self._gather_critic, partial(self.writers[CRITIC].write, model=self.critic.module))
        return outputs

    def output_bytes(self, num_policies: int) -> int:
        """Return the disk space for this many policies, and the critic if there is one."""
        critic_bytes = 0 if self.critic is None else self._saved_weights(CRITIC).num_bytes
        return num_policies * self._saved_weights(POLICY).num_bytes + critic_bytes

    def _saved_weights(self, role: str) -> WeightSource:
        engine = self.critic if role == CRITIC else self.policy
        assert engine is not None
        return engine_weights(engine, only_trainable=self.writers[role].base is not None)

    def _gather_policy(self, trained: Mapping[str, Tensor] | None) -> Weights:
        return with_replaced(self._saved_weights(POLICY).gather(), trained or {})

    def _gather_critic(self) -> Weights:
        weights = self._saved_weights(CRITIC).gather()
        if self.writers[CRITIC].base is None:
            return weights
        # PEFT reads no scale, so the head itself is scaled. The writer stores the shift beside it.
        factor = self.value_scale.factor
        return {n: t * factor if reward_head.HEAD in n.split(".") else t for n, t in weights.items()}

    def _prepare_policy(self) -> TrainedModel:
        config = self.config
        start = self._start
        num_tokens = len(self.bundle.tokenizer)
        continued = config.models.continued_run
        if continued is not None:
            delivered = find_start(continued, None)
            start = start._replace(adapter=delivered.adapter) if config.lora.enabled else delivered
        start = start.resuming(self._checkpoint, POLICY)

        def load() -> PreTrainedModel:
            model = load_base(config, start, self.dtype, self.run.ranks.device, num_tokens)
            if config.lora.enabled:
                self._base = shared_copy(model)
            return model

        def adjust(model: nn.Module) -> None:
            check_untrained_tokens(model, config, self.bundle, self.ends.policy, self.is_resumed)
            # A copy, because reward models are built on the base and must not inherit the reference's kernels.
            self._initial_policy = None if self._base is None else shared_copy(self._base)
            if config.lora.enabled and self._start.adapter is not None:
                if continued is not None:
                    model = make_trainable(shared_copy(self._base), config, self._start, lambda _: None, num_tokens)
                self._initial_policy = frozen_snapshot(model)

        resumed = self._checkpoint and self._checkpoint / POLICY
        spec = ModelSpec(POLICY, start, load, adjust, resumed, origin=str(continued or config.model.path))
        return prepare_trained(spec, self.bundle, self.run)

    def _prepare_critic(self, source: CriticSource) -> TrainedModel:
        config = self.config
        start = Start(source.path, source.revision, source.adapter).resuming(self._checkpoint, CRITIC)

        def load() -> PreTrainedModel:
            if config.models.shares_base:
                assert self._base is not None, "checked by the schema"
                return reward_head.shared_classifier(self._base, None, config.train.seed)
            num_tokens = len(self.bundle.tokenizer)
            return load_base(config, start, self.dtype, self.run.ranks.device, num_tokens, classifier=True)

        def adjust(model: nn.Module) -> None:
            accept_sampled_ids(model, self.processor)
            if source.scale is None:
                reward_head.zero_score_head(model)
            else:
                reward_head.set_score_scale(plain_model(model).config, source.scale)

        resumed = self._checkpoint and self._checkpoint / CRITIC
        spec = ModelSpec(CRITIC, start, load, adjust, resumed, has_score_head=True, is_critic=True, origin=source.about)
        return prepare_trained(spec, self.bundle, self.run)

    def _prepare_reference(self, path: str | None, policy: TrainedModel) -> FrozenModel:
        """path: None = the policy's base, with the adapter that the policy starts from if there is one."""
        models = self.config.models
        settings = self.config.model
        start = self._start
        ranks = self.run.ranks
        if models.reference is not None and path is not None:
            start = find_start(models.reference, None)
            settings = pinned(replace(settings, path=start.path, revision=start.revision), self.run.run_dir, ranks)
            start = start._replace(revision=settings.revision)

        def load(device: torch.device) -> nn.Module:
            if path is None:
                assert self._initial_policy is not None
                model = self._initial_policy
            else:
                model = load_reference(start, settings, self.dtype, device, len(self.bundle.tokenizer))
                accept_sampled_ids(model, self.processor)
            self.num_read += multiplied_parameters(model).total
            return model

        placement: Placement = "keep"
        if path is None:
            adapter = "without the adapter" if start.adapter is None else f"with the adapter {start.adapter}"
            self.run.say(f"reference: the policy's base, {adapter}")
        else:
            placement = reference_placement(self.config, ranks.world_size, ranks.device.type == "cuda")
            self.run.say(f"{models.reference_role}: {start.adapter or path}, {AT_REST[placement]}")
        copy_of = policy.engine.module if models.reference is None else None
        return prepare_frozen(
            models.reference_role, load, placement, policy.is_compiled, self.bundle, self.run, copy_of
        )

    def _load_reward_model(self, source: RewardSourceConfig, info: RewardModelInfo, device: torch.device) -> nn.Module:
        """The model behind a reward source, as reward.model asks for it: over the policy's frozen base
        (sharing=hydra), or with weights of its own."""
        hydra = self.config.models.shares_base
        on_base = hydra and info.found.base is not None
        if hydra and not on_base:
            self.run.say(f"{source.path}: loaded separately, because it is not an adapter on the shared base")

        def load(place: torch.device) -> nn.Module:
            model: nn.Module
            if on_base:
                assert self._base is not None
                classifier = reward_head.shared_classifier(self._base, info.labels or None, 0)
                model = load_adapter(classifier, info.found.path)
            else:
                model = load_classifier(with_resolved_dtype(source, device), info, place)
            if not source.held_out_only:
                self.num_read += multiplied_parameters(model).total  # before the weights are sharded
            return model

        placement = "keep" if on_base else frozen_placement(self.config, self.run.ranks.world_size)
        frozen = load_frozen(load, placement, self.run.ranks)
        frozen.phase = SCORING
        self.frozen_rewards.append(frozen)
        return frozen.module

"""The overrides that may make a PPO or RAFT plan fit; plan/overrides.py chooses among them."""

from __future__ import annotations

import math

import torch

from rlhf_cli.plan import fit, overrides
from rlhf_cli.plan.overrides import Change, Suggestion
from rlhf_cli.plan.rl.memory import Estimate, choose_training_engine, with_engine
from rlhf_cli.plan.rl.models import PlannedModels
from rlhf_cli.plan.supervised import why_unsplittable
from rlhf_cli.rollout.engine import choose_engine
from rlhf_cli.run.data.inputs import TokenizerBundle
from rlhf_cli.run.derived import with_micro_batch
from rlhf_cli.schema import RlConfig


def override_search(
    config: RlConfig, bundle: TokenizerBundle, longest_prompt: int, world_size: int, models: PlannedModels
) -> fit.Search:
    """The search for overrides that make a plan fit, for a config whose micro-batch size and engine may be auto."""

    def search(gpu_bytes: int) -> Suggestion | None:
        def plan(changed: RlConfig) -> int | None:
            changed = with_micro_batch(changed, world_size)
            if changed.generation.engine == "auto":
                engine, _ = choose_training_engine(changed, bundle, world_size, True, gpu_bytes, models)
                changed = with_engine(changed, engine)
            estimate = Estimate(changed, bundle, longest_prompt, world_size, True, gpu_bytes, models)
            return estimate.host if estimate.fits else None

        length = longest_prompt + config.generation.max_new_tokens
        changes = _changes(config, length, world_size, models, bundle.has_images)
        return overrides.suggest(config, changes, world_size, plan)

    return search


def _changes(config: RlConfig, length: int, world_size: int, models: PlannedModels, has_images: bool) -> list[Change]:
    """The cheapest first, for sequences of up to `length` tokens."""
    generation = config.generation
    has_vllm = (choose_engine(config, True)[0] if generation.engine == "auto" else generation.engine) == "vllm"
    can_split = not any(models.memo.call(why_unsplittable, model, config.model) for model in models.split.values())
    frozen = f"{config.stage}.frozen"
    is_movable = not all(model.on_base for model in (models.reference, *models.rewards))

    changes = _batch_changes(config, length, has_vllm, bool(models.rewards))
    changes += overrides.recomputation(config)
    if is_movable and world_size > 1 and config.models.frozen in ("auto", "keep"):
        changes.append(Change(frozen, "shard", may_hurt=True))  # auto may keep the reference in CPU memory
    changes += overrides.deepspeed_groups(config, "zero2", "zero3")
    if has_vllm:
        key = "generation.vllm.tensor_parallel"
        changes += overrides.larger_groups(key, generation.vllm.tensor_parallel, _ranks_per_node(config, world_size))
    changes += overrides.sequence_splits(config, world_size if can_split and not has_images else 1)
    if has_vllm and not generation.vllm.offload_trainer:
        changes.append(Change(overrides.OFFLOAD_TRAINER, True))
    if is_movable and config.models.frozen != "offload":
        changes.append(Change(frozen, "offload"))
    return changes + overrides.deepspeed_groups(config, "zero2_offload", "zero3_offload")


def _batch_changes(config: RlConfig, length: int, has_vllm: bool, has_reward_model: bool) -> list[Change]:
    changes = []
    if has_vllm and config.generation.vllm.memory != "auto":
        changes.append(Change("generation.vllm.memory", "auto"))
    if config.generation.engine != "vllm" and config.generation.batch_size != "auto":
        changes.append(Change("generation.batch_size", "auto"))
    if has_reward_model:
        changes += overrides.halved("reward.batch_size", config.reward.batch_size)
    tokens = config.train.micro_batch_tokens
    if tokens is not None:
        changes += overrides.halved("train.micro_batch_tokens", tokens, length)
    if tokens is None or config.ptx is not None:
        changes += overrides.smaller_micro_batches(config, config.batch.rows_per_step, {})
    return changes


def _ranks_per_node(config: RlConfig, world_size: int) -> int:
    """A number that divides the ranks of every node, as far as this node can tell."""
    per_node = config.launch.num_processes
    return math.gcd(world_size, torch.cuda.device_count() if per_node == "auto" else per_node)

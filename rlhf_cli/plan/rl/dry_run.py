"""The dry run of PPO and RAFT, and the check of their memory plan at the start of a run."""

from __future__ import annotations

import math
import sys
from dataclasses import replace

import torch

from rlhf_cli.data.prepare.prompts import PreparedPrompts, prepare_prompts
from rlhf_cli.environment.dry_run import try_episode
from rlhf_cli.environment.toolbox import open_toolbox, with_environment_reward
from rlhf_cli.models.kernels import slow_kernel_warnings
from rlhf_cli.models.layout.sequence_shard import check_split
from rlhf_cli.ops.ranking import best_of_n_kl
from rlhf_cli.ops.schedule import warmup_steps
from rlhf_cli.plan import fit
from rlhf_cli.plan.overrides import as_requested
from rlhf_cli.plan.rl.memory import Estimate, agree_on_training_engine, choose_training_engine, with_engine
from rlhf_cli.plan.rl.models import find_models
from rlhf_cli.plan.rl.search import override_search
from rlhf_cli.plan.supervised import Rows, attention_shell, describe_data_ranks, planned_dtype
from rlhf_cli.reward.dry_run import training_workload, try_on_prompt
from rlhf_cli.reward.rewards import check_reward_models_read_images, open_rewards
from rlhf_cli.reward.source import response_format
from rlhf_cli.run.advice import few_steps
from rlhf_cli.run.commands import command_name
from rlhf_cli.run.data.images import describe_images, for_data
from rlhf_cli.run.data.inputs import TokenizerBundle, pretrained_tokenizer_bundle
from rlhf_cli.run.derived import with_micro_batch
from rlhf_cli.run.lengths import resolve_lengths
from rlhf_cli.run.session import Run
from rlhf_cli.runtime.output.metrics import Display
from rlhf_cli.schema import DistillConfig, PpoConfig, PpoMethodConfig, RaftConfig, RlConfig
from rlhf_cli.schema.stages.rl import RlTrainConfig


def dry_run(config: PpoConfig | RaftConfig, world_size: int) -> None:
    """Print what a job of `world_size` ranks would do. Raises ConfigError if it cannot fit on this node's GPUs."""
    requested = with_environment_reward(resolve_lengths(config))
    show_plan(requested, pretrained_tokenizer_bundle(config.model, config.data), world_size)


def show_plan(
    requested: RlConfig, bundle: TokenizerBundle, world_size: int, prompts: PreparedPrompts | None = None
) -> None:
    """The dry run of a config whose lengths are resolved. Without `prompts`, it reads them."""
    config = with_micro_batch(requested, world_size)
    toolbox = open_toolbox(config.environment)
    tools_of = toolbox.tools_of if toolbox else None
    prompts = prompts or prepare_prompts(
        config.data, bundle.tokenizer, bundle.template, print, tools=tools_of, processor=bundle.processor
    )
    bundle = for_data(bundle, prompts, config)
    tools, episode = try_episode(toolbox, prompts.train, *bundle[:2], config.generation.max_new_tokens)
    longest = prompts.longest(config.generation.max_new_tokens)
    # Several ranks are several GPUs, also when they are planned on a node without any.
    for_gpu = torch.cuda.is_available() or world_size > 1
    models = find_models(config, bundle, planned_dtype(config.model, for_gpu))
    if config.train.sequence_parallel > 1:
        for name, architecture in models.split.items():
            check_split(attention_shell(architecture, config.model), name)
    search = override_search(requested, bundle, longest, world_size, models)
    engine: Rows = []
    if config.generation.engine == "auto":
        chosen, why = choose_training_engine(config, bundle, world_size, for_gpu, found=models)
        config = with_engine(config, chosen)
        engine = [("generation.engine=auto", f"{chosen}, since {why}")]
    found = Estimate(config, bundle, longest, world_size, for_gpu, fit.gpu_bytes(), models, search)
    others = [source for source in config.reward.sources if source.type not in ("model", "classifier")]
    rewards = open_rewards(replace(config.reward, sources=others), device=None)
    if bundle.has_images:
        check_reward_models_read_images(config.reward)
        rewards.expect_images()
    for side in filter(None, (prompts.train, prompts.eval)):
        rewards.check_columns([prompt.columns for prompt in side], config.environment.is_enabled)
        rewards.check_tests(side)
    num_tokens = max(len(prompt.token_ids) for prompt in prompts.train)
    held_out = len(prompts.eval) if prompts.eval is not None else "none"
    rows = [
        ("prompts", f"{len(prompts.train)} to train on, {held_out} to evaluate on, the longest has {num_tokens} tokens")
    ]
    rows += describe_images(bundle, config.model)
    if isinstance(config, PpoConfig):
        rows += describe_ppo(config, world_size)
    elif isinstance(config, DistillConfig):
        rows += describe_distill(config, prompts, world_size)
    else:
        assert isinstance(config, RaftConfig)
        rows += describe_raft(config, len(prompts.train), world_size)
    trials = try_on_prompt(rewards, prompts.train, response_format(*bundle[:2]), training_workload(config), episode)
    rows += [*found.models, *tools, *rewards.descriptions.items(), *trials, *engine]
    rows += [*found.describe_generation(), *found.describe_memory()]
    command = command_name(config)
    Display(sys.stdout, "none", command).table(f"rlhf {command} --dry-run: nothing was started", rows)
    if alarm := few_steps(config, len(prompts.train), world_size):
        print(alarm.text)
    for warning in slow_kernel_warnings(models.trained[0].config) if for_gpu else []:
        print(warning)
    found.check_fit(print)
    if found.gpu_bytes is None and world_size > 1:
        print(*fit.describe_planned_gpus(search), sep="\n")


def check_memory(config: RlConfig, bundle: TokenizerBundle, prompts: PreparedPrompts, run: Run) -> None:
    """Before any weights are loaded, name missing GPU kernels and reject a run that cannot fit. All ranks call it.

    Raises:
        ConfigError: On all ranks; see `Estimate.check_fit`.
    """
    planned = with_engine(config, agree_on_training_engine(config, bundle, run.ranks, lambda choice: None))
    longest = prompts.longest(config.generation.max_new_tokens)

    def check(gpu_bytes: int) -> None:
        world_size = run.ranks.world_size
        models = find_models(planned, bundle, planned_dtype(config.model, for_gpu=True))
        for warning in slow_kernel_warnings(models.trained[0].config):
            run.say(warning)
        search = override_search(as_requested(config, run.run_dir), bundle, longest, world_size, models)
        Estimate(planned, bundle, longest, world_size, True, gpu_bytes, models, search).check_fit(run.say)

    fit.check_on_all_ranks(check, run.ranks)


def describe_ppo(config: PpoConfig, world_size: int) -> Rows:
    settings, longest = config.ppo, config.generation.max_new_tokens
    size, prompts = settings.rollout_batch_size, settings.rollout_batch_size // settings.group_size
    each, warm_up = settings.ppo_epochs * settings.num_mini_batches, warmup_steps(config.optim, settings.total_steps)
    return [
        (
            "rollouts",
            f"{settings.num_iterations} of {size} responses ({prompts} prompts x {settings.group_size}), at most"
            f" {longest} tokens each",
        ),
        *_describe_lag(settings),
        ("steps", f"{each} per iteration, {settings.total_steps} in all, {warm_up} of them warm-up"),
        _describe_batch(size // settings.num_mini_batches, config.train, world_size),
    ]


def _describe_lag(settings: PpoMethodConfig) -> Rows:
    if not settings.lag:
        return []
    age = f"a token is at most {settings.lag} iterations old, and its importance weight at most {settings.weight_cap:g}"
    return [("lag", f"{settings.lag + 1} batches in flight; {age}")]


def describe_raft(config: RaftConfig, num_prompts: int, world_size: int) -> Rows:
    """The dry run's lines about RAFT's responses, ranking and steps. `num_prompts` counts the training prompts."""
    settings, longest, iterations = config.raft, config.generation.max_new_tokens, config.raft.num_iterations
    measure = "reward" if config.reward.sources else "the policy's own mean log-probability per token"
    if settings.kl_coef:
        measure += f" - {settings.kl_coef:g} x log(policy / reference)"
    among = "the responses to each prompt" if settings.strategy == "local" else "all responses of an iteration"
    if settings.soft_temperature is not None:
        selected = f"all, each weighted by softmax(reward / {settings.soft_temperature:g}) among {among}"
    else:
        selected = f"{settings.batch_size:,} per iteration, the best 1 in {settings.num_candidates} of {among}"
        if settings.strategy == "local":  # how far from the policy what it learns from can be
            selected += f" (KL to the policy: {best_of_n_kl(settings.num_candidates):.2f} nats at most)"
        selected += f", {settings.epochs} times each" if settings.epochs > 1 else ""
    each = config.steps_per_iteration
    if settings.optimizer == "fresh":
        warm_up = f"{warmup_steps(config.optim, each)} warm-up steps per iteration"
    else:
        warm_up = f"{warmup_steps(config.optim, iterations * each)} of them warm-up"
    in_all, passes = iterations * settings.num_samples, iterations * settings.num_prompts / num_prompts
    return [
        (
            "responses",
            f"{iterations} x {settings.num_samples:,} ({settings.num_prompts:,} prompts x"
            f" {settings.samples_per_prompt}), at most {longest} tokens each; {in_all:,} responses,"
            f" {in_all * longest:,} tokens in all; {passes:,.1f} epochs over the prompts",
        ),
        ("ranked by", measure),
        ("selected", selected),
        ("steps", f"{each} per iteration, {iterations * each:,} in all, {warm_up}; fewer if responses are discarded"),
        _describe_batch(config.train.global_batch_size, config.train, world_size),
    ]


def describe_distill(config: DistillConfig, prompts: PreparedPrompts, world_size: int) -> Rows:
    settings = config.distill
    origin = f"from the student, at most {config.generation.max_new_tokens} tokens each"
    if settings.responses == "data":
        origin = f"from the data, whose longest row has {prompts.longest_row} tokens"
    epochs = settings.num_iterations * settings.batch_size / len(prompts.train)
    loss = f"jsd with beta {settings.jsd_beta:g}" if settings.divergence == "jsd" else settings.divergence
    total = settings.total_steps
    warm_up = warmup_steps(config.optim, total)
    return [
        ("responses", f"{settings.num_iterations} x {settings.batch_size:,} {origin}; {epochs:,.1f} epochs"),
        ("loss", f"{loss} over the whole vocabulary, at temperature {settings.temperature:g}"),
        ("steps", f"{settings.num_mini_batches} per iteration, {total} in all, {warm_up} of them warm-up"),
        _describe_batch(settings.step_size, config.train, world_size),
    ]


def _describe_batch(size: int, train: RlTrainConfig, world_size: int) -> tuple[str, str]:
    ranks = describe_data_ranks(train, world_size)
    if train.micro_batch_tokens is not None:
        passes = f"in passes of at most {train.micro_batch_tokens:,} tokens"
        return "batch", f"{size} responses per step on {ranks}, {passes}"
    accumulation = math.ceil(size / (train.micro_batch_size * train.data_size(world_size)))
    return "batch", f"{size} responses per step = {train.micro_batch_size} x {ranks} x {accumulation} accumulation"

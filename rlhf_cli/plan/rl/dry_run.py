"""The dry run of the stages that generate responses, and the check of their memory plan at the start of a run."""

from __future__ import annotations

import math
import sys
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

import torch

from rlhf_cli.analysis.rollout_log import describe_limit
from rlhf_cli.data.prepare.prompts import PreparedPrompts, prepare_prompts
from rlhf_cli.data.prompts.sequence import longest_prompt
from rlhf_cli.environment.dry_run import try_episode
from rlhf_cli.environment.toolbox import open_toolbox, with_environment_reward
from rlhf_cli.errors import visible
from rlhf_cli.models.architecture import context_length, num_layers
from rlhf_cli.models.kernels import slow_kernel_warnings
from rlhf_cli.models.layout.sequence_shard import check_split
from rlhf_cli.plan import budget, fit
from rlhf_cli.plan.overrides import Overrides, as_requested, with_overrides
from rlhf_cli.plan.rl.memory import Estimate, agree_on_training_engine, choose_training_engine, with_engine
from rlhf_cli.plan.rl.models import PlannedModels, find_models
from rlhf_cli.plan.rl.search import override_search
from rlhf_cli.plan.supervised import Rows, attention_shell, describe_data_ranks, planned_dtype
from rlhf_cli.reward.dry_run import training_workload, try_on_prompt
from rlhf_cli.reward.model.verdicts import stored_verdicts
from rlhf_cli.reward.rewards import check_reward_models_read_images, open_rewards
from rlhf_cli.reward.source import response_format
from rlhf_cli.run.advice import few_steps, length_in_iterations
from rlhf_cli.run.commands import command_name
from rlhf_cli.run.data.images import describe_images, for_data, load_text
from rlhf_cli.run.data.inputs import TokenizerBundle, pretrained_tokenizer_bundle
from rlhf_cli.run.data.tax_text import describe_tax_text, load_tax_text, warn_of_trained_rows
from rlhf_cli.run.derived import with_micro_batch
from rlhf_cli.run.lengths import resolve_lengths
from rlhf_cli.run.session import Run
from rlhf_cli.runtime.output.metrics import Display
from rlhf_cli.schema import DataConfig, RlConfig
from rlhf_cli.schema.options import AUTO, Unset
from rlhf_cli.schema.stages.rl import HOLD_OUT, MIN_PROMPTS

ConfigT = TypeVar("ConfigT", bound=RlConfig)


def show_plan(
    requested: ConfigT,
    world_size: int,
    describe: Callable[[ConfigT, PreparedPrompts], Rows],
    bundle: TokenizerBundle | None = None,
    prompts: PreparedPrompts | None = None,
) -> None:
    """Print what a job of `world_size` ranks would do.

    Args:
        describe: Returns the lines about the stage's own algorithm.
        bundle, prompts: Read here, unless the stage has read them.

    Raises:
        ConfigError: The run cannot fit on this node's GPUs.
    """
    requested = with_environment_reward(resolve_lengths(requested))
    bundle = bundle or pretrained_tokenizer_bundle(requested.model, requested.data)
    config = with_micro_batch(requested, world_size)
    toolbox = open_toolbox(config.environment)
    tools_of = toolbox.tools_of if toolbox else None
    prompts = prompts or prepare_prompts(
        config.data, bundle.tokenizer, bundle.template, print, tools=tools_of, processor=bundle.processor
    )
    bundle = for_data(bundle, prompts, config)
    tools, episode = try_episode(toolbox, prompts.train, *bundle[:2], config)
    longest = prompts.longest(config.generation.max_new_tokens) + config.environment.num_extra_tokens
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
    planned_gpu = fit.planned_gpu_bytes(for_gpu)
    choices, recomputation = choose_recomputation(config, bundle, longest, world_size, planned_gpu, models)
    config = with_overrides(config, choices)
    found = Estimate(config, bundle, longest, world_size, for_gpu, fit.gpu_bytes(), models, search)
    others = [source for source in config.reward.sources if source.type not in ("model", "classifier")]
    rewards = open_rewards(replace(config.reward, sources=others), device=None)
    if bundle.has_images:
        check_reward_models_read_images(config.reward)
        rewards.expect_images()
    rewards.check_prompts(prompts.train, prompts.eval, config.environment.is_enabled)
    num_tokens = longest_prompt(prompts.train)
    held_out = len(prompts.eval) if prompts.eval is not None else "none"
    rows = [
        ("prompts", f"{len(prompts.train)} to train on, {held_out} to evaluate on, the longest has {num_tokens} tokens")
    ]
    rows += describe_images(bundle, config.model)
    rows += [*describe(config, prompts), describe_batch(config, world_size)]
    num_held_out = min(len(prompts.eval or ()), config.eval.num_prompts)
    rows += describe_evaluations(config, num_held_out)
    tax_text = load_tax_text(config.eval, config.data, bundle, context_length(models.trained[0].config), None)
    if tax_text is not None and config.ptx is not None:
        ptx_text = load_text(DataConfig(**vars(config.ptx.data)), "ppo.ptx.data.path", bundle, None)
        warn_of_trained_rows(tax_text, ptx_text.train, print)
    rows += describe_tax_text(tax_text)
    format = response_format(*bundle[:2])
    workload = training_workload(config)
    trials = try_on_prompt(rewards.subset(held_out_only=False), prompts.train, format, workload, episode)
    if prompts.eval and any(source.held_out_only for source in others):
        workload = workload._replace(responses=config.num_evaluations(num_held_out) * num_held_out, group_size=1)
        trials += try_on_prompt(rewards.subset(held_out_only=True), prompts.eval, format, workload, episode)
    rows += [*found.models, *tools, *rewards.descriptions.items(), *trials, *engine]
    verdicts = list(stored_verdicts(config.reward))
    rows += [(f"verdict on {verdict.name}", verdict.text) for verdict in verdicts]
    rows += [*found.describe_generation(), *found.describe_memory()]
    if config.iterations.is_generated:
        rows.append(describe_limit(config.logging.max_rollouts_mb))
    command = command_name(config)
    Display(sys.stdout, "none", command).table(f"rlhf {command} --dry-run: nothing was started", rows)
    if recomputation:
        print(recomputation)
    if alarm := few_steps(length_in_iterations(config)):
        print(alarm.text)
    for verdict in verdicts:
        if verdict.warning:
            print(visible(f"warning: {verdict.warning}"))
    for warning in slow_kernel_warnings(models.trained[0].config) if for_gpu else []:
        print(warning)
    found.check_fit(print)
    if found.gpu_bytes is None and world_size > 1:
        print(*fit.describe_planned_gpus(search), sep="\n")


def check_memory(config: ConfigT, bundle: TokenizerBundle, prompts: PreparedPrompts, run: Run) -> ConfigT:
    """Before any weights are loaded, name missing GPU kernels and reject a run that cannot fit. All ranks call it.

    Returns:
        The config with a fraction for model.gradient_checkpointing=auto, if the ranks have GPUs.

    Raises:
        ConfigError: On all ranks; see `Estimate.check_fit`.
    """
    planned = with_engine(config, agree_on_training_engine(config, bundle, run.ranks, lambda choice: None))
    longest = prompts.longest(config.generation.max_new_tokens) + config.environment.num_extra_tokens

    def check(gpu_bytes: int) -> Overrides:
        world_size = run.ranks.world_size
        models = find_models(planned, bundle, planned_dtype(config.model, for_gpu=True))
        for warning in slow_kernel_warnings(models.trained[0].config):
            run.say(warning)
        search = override_search(as_requested(config, run.run_dir), bundle, longest, world_size, models)
        choices, recomputation = choose_recomputation(planned, bundle, longest, world_size, gpu_bytes, models)
        if recomputation:
            run.say(recomputation)
        chosen = with_overrides(planned, choices)
        Estimate(chosen, bundle, longest, world_size, True, gpu_bytes, models, search).check_fit(run.say)
        return choices

    return with_overrides(config, fit.check_on_all_ranks(check, run.ranks) or {})


def choose_recomputation(
    config: RlConfig,
    bundle: TokenizerBundle,
    longest: int,
    world_size: int,
    gpu_bytes: int | None,
    models: PlannedModels,
) -> tuple[Overrides, str]:
    """Replace model.gradient_checkpointing=auto with the fewest blocks that let the update fit, and describe that."""
    if config.model.gradient_checkpointing != AUTO or gpu_bytes is None:
        return {}, ""

    def fits(fraction: float) -> bool:
        changed = with_overrides(config, {budget.CHECKPOINTING: fraction})
        plan = Estimate(changed, bundle, longest, world_size, True, gpu_bytes, models)
        return fit.fits_with_margin({"at rest": sum(plan.at_rest.values())} | plan.phases["train"], gpu_bytes)

    num_blocks = num_layers(models.trained[0].config)
    fractions = budget.block_fractions(num_blocks)
    fraction = fractions[bisect_left(fractions, True, hi=num_blocks, key=fits)]
    line = budget.describe_choices([budget.describe_recomputation(fraction, num_blocks)], gpu_bytes)
    return {budget.CHECKPOINTING: fraction}, line


def describe_evaluations(config: RlConfig, num_prompts: int) -> Rows:
    """The lines about evaluations on this many prompts, and about the policy that becomes the result."""
    plan = config.selection
    if plan is None:
        return []
    if not num_prompts:
        return [("result", "the last policy" + (f"; to keep the best one, {HOLD_OUT}" if plan.measure else ""))]
    every = config.eval_interval(num_prompts)
    when = f"at the start, every {every} iterations and at the end" if every else "at the start and at the end"
    text = f"{config.num_evaluations(num_prompts)} on {num_prompts} prompts: {when}"
    if isinstance(config.train.eval_every, Unset):
        text += "; train.eval_every=auto adds none that would take their estimated time above 15% of the run"
    if not config.evaluates_kl:
        text += "; without KL, which greedy responses cannot estimate"
    result = "the last policy"
    if plan.measure is not None and plan.rule == "highest":
        result = f"the policy with the highest eval_{plan.measure}"
    elif plan.measure is not None and plan.rule == "paired":
        result += f", unless an earlier one beats its eval_{plan.measure} by more than one standard error"
    can_limit = plan.rule != "last" and num_prompts >= MIN_PROMPTS and config.num_evaluations(num_prompts) > 2
    if config.alarms is not None and config.limited_models and can_limit:
        result += f"; a reward model's gain is limited to about {config.alarms.reward_gain:g} standard deviations"
        if config.evaluates_kl:
            result += f" once the KL exceeds {config.alarms.kl_budget:g} nats"
    if plan.measure is not None and plan.keeps_best:
        result += "; the best weights so far are kept on disk"
    return [("evaluations", text), ("result", result)]


def describe_batch(config: RlConfig, world_size: int) -> tuple[str, str]:
    size = config.batch.rows_per_step
    train = config.train
    ranks = describe_data_ranks(train, world_size)
    if train.micro_batch_tokens is not None:
        passes = f"in passes of at most {train.micro_batch_tokens:,} tokens"
        return "batch", f"{size} responses per step on {ranks}, {passes}"
    accumulation = math.ceil(size / (train.micro_batch_size * train.data_size(world_size)))
    return "batch", f"{size} responses per step = {train.micro_batch_size} x {ranks} x {accumulation} accumulation"

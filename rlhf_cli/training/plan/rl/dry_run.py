"""The dry run of the stages that generate responses, and their memory plan at the start of a run."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import numpy as np
import torch

from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.prompts.sequence import longest_prompt
from rlhf_cli.environment.dry_run import try_episode
from rlhf_cli.environment.toolbox import open_toolbox
from rlhf_cli.models.architecture import context_length
from rlhf_cli.models.layout.packing import check_packing
from rlhf_cli.models.layout.sequence_shard import check_split
from rlhf_cli.options.automatic.composed import PlannedCommand, planned_command
from rlhf_cli.options.automatic.resolver import Resolver
from rlhf_cli.options.automatic.rule import Phase
from rlhf_cli.options.schema import DataConfig, RlConfig
from rlhf_cli.options.schema.alarms import MAX_KL_PER_TOKEN
from rlhf_cli.options.schema.stages.rl import HOLD_OUT
from rlhf_cli.reporting.analysis.rollout_log import describe_limit
from rlhf_cli.reporting.display import Display
from rlhf_cli.reward.coverage import EVALUATED, TRAINING, describe_coverage
from rlhf_cli.reward.dry_run import Workload, placeholder_samples, try_on_prompt
from rlhf_cli.reward.model.verdicts import stored_verdicts
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import response_format
from rlhf_cli.reward.where import prompt_text
from rlhf_cli.rollout.engine import agree_on_engine, choose_engine
from rlhf_cli.training.plan import fit
from rlhf_cli.training.plan.choice import (
    ChosenPlan,
    choose,
    details_stream,
    finish_dry_run,
    hardware_of,
    plan_dry_run,
    plan_run,
)
from rlhf_cli.training.plan.disk import describe_disk
from rlhf_cli.training.plan.overrides import with_micro_batch, with_overrides
from rlhf_cli.training.plan.rl.epochs import describe_epochs, with_epochs
from rlhf_cli.training.plan.rl.facts import data_facts
from rlhf_cli.training.plan.rl.memory import with_engine
from rlhf_cli.training.plan.rl.models import PlannedModels, comparable_bundle
from rlhf_cli.training.plan.rl.response_room import has_room, room_facts, with_planned_lengths
from rlhf_cli.training.plan.rl.reward_rows import check_reward_models, check_reward_rows
from rlhf_cli.training.plan.rl.workload import RlWorkload
from rlhf_cli.training.plan.search import Hardware
from rlhf_cli.training.plan.shells import attention_shell, planned_dtype
from rlhf_cli.training.plan.tables import Rows, describe_passes
from rlhf_cli.training.plan.tensor_parallel import count_node_ranks
from rlhf_cli.training.run.advice import few_steps, length_in_iterations
from rlhf_cli.training.run.automatic import apply_phase
from rlhf_cli.training.run.commands import command_name
from rlhf_cli.training.run.data.images import describe_images, for_data, load_text
from rlhf_cli.training.run.data.inputs import TokenizerBundle, load_policy_bundle, prepare_rl_prompts
from rlhf_cli.training.run.data.leakage import prompt_digests, trained_digests
from rlhf_cli.training.run.data.shown_inputs import WITH_PLACEHOLDER, rl_inputs, show_inputs
from rlhf_cli.training.run.data.tax_text import describe_tax_text, load_tax_text
from rlhf_cli.training.run.model.teacher_prompts import open_teacher_prompts
from rlhf_cli.training.run.session import Run

NO_ROOM_FOR_VLLM = "own, since vLLM does not fit beside the trainer"


def show_plan[ConfigT: RlConfig](
    requested: ConfigT,
    resolver: Resolver,
    world_size: int,
    describe: Callable[[ConfigT, PreparedPrompts], Rows],
    bundle: TokenizerBundle | None = None,
    prompts: PreparedPrompts | None = None,
    trained: np.ndarray | None = None,
) -> None:
    """Print what a job of `world_size` ranks would do.

    Args:
        requested, resolver: The results of `start_dry_run`.
        describe: Returns the lines about the stage's own algorithm.
        bundle, prompts, trained: Read here, unless the stage has read them. The last are the training rows' digests.

    Raises:
        ConfigError: The run cannot fit on this node's GPUs.
    """
    bundle = bundle or load_policy_bundle(requested)
    config = requested
    toolbox = open_toolbox(config.environment)
    tools_of = toolbox.tools_of if toolbox else None
    if prompts is None or trained is None:
        prompts = prepare_rl_prompts(config.data, bundle, print_wrapped, tools_of)
        trained = prompt_digests(prompts.train)
    bundle = for_data(bundle, prompts, config)
    facts = data_facts(config, bundle.template.name, comparable_bundle(config, bundle), len(prompts.train))
    config = apply_phase(resolver, Phase.DATA, config, facts)
    config = with_micro_batch(with_epochs(config, len(prompts.train)), world_size)
    tools, episode = try_episode(toolbox, prompts.train, *bundle[:2], config)
    longest = longest_context(config, prompts)
    is_resumed = planned_command.get(PlannedCommand()).resumed is not None
    check_reward_models(config, prompts, longest, is_resumed)
    teacher = open_teacher_prompts(config, bundle, prompts)
    # Several ranks are several GPUs, also when they are planned on a node without any.
    for_gpu = torch.cuda.is_available() or world_size > 1
    engine: Rows = []
    if config.generation.engine == "auto":
        chosen, why = choose_engine(config, for_gpu, [bundle.used_processor])
        config = with_engine(config, chosen)
        engine = [("generation.engine=auto", f"{chosen}, since {why}")]
    open_workload = partial(RlWorkload, bundle=bundle, longest_prompt=longest, world_size=world_size, for_gpu=for_gpu)

    usual = config.generation.max_new_tokens
    with_lengths = partial(with_planned_lengths, config, resolver, bundle, prompts.train[0], longest, is_resumed)
    config = with_lengths(lambda of: not for_gpu or has_room(plan_dry_run(open_workload(of), of, requested, for_gpu)))
    resolver.supply(room_facts(config, is_resumed))
    planned = open_workload(config)
    models = planned.models
    _check_layouts(config, models)
    unplanned = config

    def choose_for(hardware: Hardware) -> ChosenPlan:
        def plan(of: ConfigT) -> ChosenPlan:
            return choose(planned if of == unplanned else open_workload(of), of, requested, hardware, None)

        return plan(with_lengths(lambda of: has_room(plan(of))))

    choice = plan_dry_run(planned, config, requested, for_gpu)
    if choice.engine:
        engine = [("generation.engine=auto", NO_ROOM_FOR_VLLM)]
    config = with_overrides(config, choice.overrides)
    found = planned.estimate(config, fit.gpu_bytes())
    coverage = check_reward_rows(config, prompts, is_resumed)
    # For text, a reward model's config is enough, and the memory plan has read that.
    rewards = open_rewards(config.reward, device=None, skips_models=not bundle.has_images)
    rewards.expect_data(prompts.info, bundle.has_images)
    rewards.check_prompts(prompts.train, prompts.eval, config.environment.is_enabled)
    num_tokens = longest_prompt(prompts.train)
    held_out = len(prompts.eval) if prompts.eval is not None else "none"
    rows = [
        ("prompts", f"{len(prompts.train)} to train on, {held_out} to evaluate on, the longest has {num_tokens} tokens")
    ]
    rows.append(("epochs", describe_epochs(config, len(prompts.train))))
    if config.generation.max_new_tokens > usual:
        rows.append(
            ("responses", f"planned for {config.generation.max_new_tokens:,} tokens, since the policy can reason")
        )
    rows += describe_images(bundle, config.model)
    rows += [*describe(config, prompts), describe_batch(config, world_size)]
    num_held_out = min(len(prompts.eval or ()), config.eval.num_prompts)
    rows += describe_evaluations(config, num_held_out)
    if config.eval.tax_path is not None and config.ptx is not None:
        ptx_text = load_text(DataConfig(**vars(config.ptx.data)), "ppo.ptx.data.path", bundle, None)
        trained = np.append(trained, trained_digests(ptx_text.train))
    tax_text = load_tax_text(config.eval, config.data, bundle, context_length(models.trained[0].config), None, trained)
    rows += describe_tax_text(tax_text)
    format = response_format(*bundle[:2])
    limit = config.generation.max_new_tokens
    evaluations = None
    if prompts.eval:
        num_evaluated = config.num_evaluations(num_held_out) * num_held_out * config.eval.samples_per_prompt
        evaluations = Workload(num_evaluated, 1, limit, coverage[EVALUATED].fractions)
    training = Workload(
        config.num_scored, config.iterations.group_size, limit, coverage[TRAINING].fractions, evaluations
    )
    trials = try_on_prompt(rewards.subset(held_out_only=False), prompts.train, format, training, episode)
    if prompts.eval and evaluations and any(source.held_out_only for source in rewards.config.sources):
        trials += try_on_prompt(rewards.subset(held_out_only=True), prompts.eval, format, evaluations, episode)
    sources = rewards.describe(lambda: map(prompt_text, prompts.train), config.environment.is_enabled)
    rows += [*found.models, *tools, *sources.items(), *describe_coverage(coverage), *trials, *engine]
    rows += [(f"verdict on {name}", verdict) for name, verdict in stored_verdicts(config.reward)]
    rows += [*found.describe_generation(), *found.describe_memory(), describe_disk(planned.disk_needs(config), config)]
    if config.iterations.is_generated:
        rows.append(describe_limit(config.logging.max_rollouts_mb))
    rows = [(name, with_stage(text)) for name, text in rows]
    command = command_name(config)
    display = Display(details_stream(), "none", command)
    display.table(f"rlhf {command} --dry-run: nothing was started", rows)
    samples = placeholder_samples(config.reward.sources, prompts.train, format, episode)
    if prompts.eval:  # a source may apply only to these
        samples += placeholder_samples(config.reward.sources, prompts.eval, format, episode)
    for_teacher = teacher.rendered(samples[0]) if teacher else samples[0]
    show_inputs(display, WITH_PLACEHOLDER, rl_inputs(config, format, rewards.sources, samples, for_teacher))
    few_steps(length_in_iterations(config, requested))
    finish_dry_run(choice, unplanned, requested, resolver, planned_dtype(config.model, for_gpu), choose_for)


def longest_context(config: RlConfig, prompts: PreparedPrompts) -> int:
    """Return the most tokens of a sequence that are not sampled: its prompt and the results of tools."""
    return prompts.longest(config.generation.max_new_tokens) + config.environment.num_extra_tokens


def plan_memory[ConfigT: RlConfig](
    run: Run[ConfigT], bundle: TokenizerBundle, prompts: PreparedPrompts, is_resumed: bool
) -> None:
    """Put the iterations, the engine, the planned lengths and the memory plan into `run.config`; see `plan_run`."""
    config = with_epochs(run.config, len(prompts.train))
    run.say(describe_epochs(config, len(prompts.train)))
    longest = longest_context(config, prompts)
    config = with_micro_batch(config, run.ranks.world_size)
    node_ranks = count_node_ranks()
    lines: list[str] = []
    engine = agree_on_engine(config, run.ranks, lines.append, processors=[bundle.used_processor])

    def open_workload(of: RlConfig, has_gpu: bool) -> RlWorkload:
        return RlWorkload(of, bundle, longest, run.ranks.world_size, has_gpu, node_ranks)

    def fits(longer: ConfigT) -> bool:
        hardware = hardware_of(run.ranks)

        def estimate() -> bool:
            return has_room(choose(open_workload(longer, True), longer, run.requested, hardware, None))

        return hardware.gpu_bytes is None or bool(fit.plan_on_main(estimate, run.ranks))

    config = with_engine(config, engine)
    config = with_planned_lengths(config, run.automatic, bundle, prompts.train[0], longest, is_resumed, fits)
    run.automatic.supply(room_facts(config, is_resumed))
    plan_run(config, run, partial(open_workload, config))
    for line in lines:
        run.say(line if run.config.generation.engine == engine else f"generation.engine=auto: {NO_ROOM_FOR_VLLM}")


def describe_evaluations(config: RlConfig, num_prompts: int) -> Rows:
    """The lines about evaluations on this many prompts, and about the policy that becomes the result."""
    plan = config.selection
    if plan is None:
        return []
    if not num_prompts:
        return [("result", "the last policy" + (f"; to keep the best one, {HOLD_OUT}" if plan.measure else ""))]
    every = config.eval_interval(num_prompts)
    when = f"at the start, every {every} iterations and at the end" if every else "at the start and at the end"
    each = f" x {config.eval.samples_per_prompt}" if config.eval.samples_per_prompt > 1 else ""
    text = f"{config.num_evaluations(num_prompts)} on {num_prompts} prompts{each}: {when}"
    if config.evaluates_on_change:
        text += "; more whenever the KL has risen or a new alarm is raised"
    if not config.evaluates_kl:
        text += "; without KL, which greedy responses cannot estimate"
    result = "the last policy"
    if plan.measure is not None and plan.chooses:
        result = f"the last eligible policy, unless the best one beats its eval_{plan.measure} by two standard errors"
        result += "".join(f"; {limit}" for limit in _describe_limits(config))
    if plan.measure is not None and plan.keeps_best:
        result += "; the best weights so far are kept, in CPU memory or on disk"
    return [("evaluations", text), ("result", result)]


def _describe_limits(config: RlConfig) -> list[str]:
    """Describe the limits within which a policy is eligible."""
    limits = []
    if config.has_learned_reward:
        limits.append("a policy with looping, blank or unfinished responses is ineligible")
    if math.isfinite(config.max_kl):
        limits.append(f"so is one whose KL exceeds both {config.max_kl:g} nats and {MAX_KL_PER_TOKEN:g} per token")
    return limits


def describe_batch(config: RlConfig, world_size: int) -> tuple[str, str]:
    return "batch", describe_passes(config.train, config.batch.rows_per_step, "responses", world_size)


def _check_layouts(config: RlConfig, models: PlannedModels) -> None:
    """Raise ModelError if an architecture rules out the packing or splitting of rows that is asked for."""
    if config.packs_rows:
        check_packing(attention_shell(models.trained[0].config, config.model), "ppo.ptx.data.packing")
    if config.train.sequence_parallel > 1:
        for name, architecture in models.split.items():
            check_split(attention_shell(architecture, config.model), name)

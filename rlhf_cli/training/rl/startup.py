"""From a composed config to a loop that can train.

`run.config` is the only config. Each `run.resolve` in `start_loop` fills more of its unset options: from the data, from
the memory plan, and from responses of the initial policy. Only an unset KL coefficient waits for the first rewards.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from rlhf_cli.common.notices import notify
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.environment.agent.terms import Terms
from rlhf_cli.environment.episode import ToolProtocol
from rlhf_cli.environment.runner import open_episodes
from rlhf_cli.environment.toolbox import open_toolbox
from rlhf_cli.options.automatic.rule import Phase
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.reward.function.source import check_functions
from rlhf_cli.reward.model.source import ModelSource
from rlhf_cli.reward.model.verdicts import stored_verdicts
from rlhf_cli.reward.source import TrainerState
from rlhf_cli.reward.where import prompt_text
from rlhf_cli.runs.upgrade import accept_teacher_template
from rlhf_cli.training.plan.rl.dry_run import longest_context, plan_memory
from rlhf_cli.training.plan.rl.facts import data_facts
from rlhf_cli.training.plan.rl.memory import largest_pass
from rlhf_cli.training.plan.rl.reward_rows import check_reward_models, check_reward_rows
from rlhf_cli.training.rl.generation import SampleGenerator
from rlhf_cli.training.rl.models import Models
from rlhf_cli.training.rl.regrading import forget_regraded_scores
from rlhf_cli.training.rl.saving import RlCheckpointer
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.run.data.images import for_data
from rlhf_cli.training.run.data.inputs import TokenizerBundle, load_policy_bundle, load_prompts
from rlhf_cli.training.run.model.response_limit import note_short_limit, trial_facts
from rlhf_cli.training.run.model.teacher_prompts import open_teacher_prompts
from rlhf_cli.training.run.model.trial import try_largest_pass
from rlhf_cli.training.run.session import Run


def open_prompts(run: Run[RlConfig]) -> tuple[TokenizerBundle, PreparedPrompts]:
    """Load the tokenizer and the prompts, and record them in the manifest. All ranks call it."""
    config = run.config
    bundle = load_policy_bundle(config, run)
    toolbox = open_toolbox(config.environment)
    if toolbox is not None:
        agent = config.environment.agent
        protocol = ToolProtocol(bundle.tokenizer, bundle.template)
        run.say(f"agent: {agent}" if agent else toolbox.describe(protocol.format.name))
    prompts = load_prompts(config.data, bundle, run, toolbox.tools_of if toolbox else None)
    bundle = bundle.as_trained(config.data, prompts.info)
    run.update_manifest(**bundle.template.manifest_entries, data=prompts.info)
    for option in config.kl_biases:
        notify("biased_kl", f"with {option}, responses are not sampled from the policy itself, so KL is biased")
    return for_data(bundle, prompts, config), prompts


def start_loop[ConfigT: RlConfig, StateT: RlState, LoopT](
    run: Run[ConfigT],
    bundle: TokenizerBundle,
    prompts: PreparedPrompts,
    state: StateT,
    make_loop: Callable[[Run[ConfigT], StateT, SampleGenerator, PreparedPrompts, RlCheckpointer], LoopT],
) -> LoopT:
    """Resolve `run.config`, load the models, resume any checkpoint, and return the loop. All ranks call it.

    Args:
        state: That of a new run. A checkpoint replaces its content.
        make_loop: `IterationLoop` or a subclass.
    """
    checkpointer = RlCheckpointer(run, state)
    checkpoint = checkpointer.restore()
    longest = longest_context(run.config, prompts)
    run.resolve(Phase.DATA, data_facts(run.config, bundle.template.name, bundle, len(prompts.train)))
    plan_memory(run, bundle, prompts, is_resumed=checkpoint is not None)
    models = _load_models(run, bundle, prompts, checkpoint)
    checkpointer.attach_models(models)
    _prepare_rewards(models, prompts, state)
    terms = Terms.of(run.config)._replace(context_length=models.positions)
    episodes = open_episodes(run.config.environment, bundle.tokenizer, bundle.template, run.config.train.seed, terms)
    generator = SampleGenerator(models, prompts.train, episodes)
    _try_models(generator, longest)
    forget_regraded_scores(state, checkpoint, run.config, run)
    return make_loop(run, state, generator, prompts, checkpointer)


def _load_models(
    run: Run[RlConfig], bundle: TokenizerBundle, prompts: PreparedPrompts, checkpoint: Path | None
) -> Models:
    """Load all models. Checks that need no model come first."""
    config = run.config
    for name, verdict in stored_verdicts(config.reward):
        run.detail(f"reward {name}: {verdict}")
    is_resumed = checkpoint is not None
    from_main(lambda: check_reward_rows(config, prompts, is_resumed))
    from_main(lambda: check_reward_models(config, prompts, longest_context(config, prompts), is_resumed))
    teacher_prompts = open_teacher_prompts(config, bundle, prompts)
    if teacher_prompts:
        from_main(lambda: accept_teacher_template(run.run_dir, config.resume))
    run.announce("loading the models")
    check_functions(config.reward)
    models = Models(run, bundle, checkpoint, teacher_prompts)
    models.prepare()
    return models


def _prepare_rewards(models: Models, prompts: PreparedPrompts, state: RlState) -> None:
    """Describe the reward sources, check them against the prompts, and let them read the progress of training."""
    run = models.run
    has_episodes = run.config.environment.is_enabled

    def trainer_state() -> TrainerState:
        return TrainerState(state.iteration, run.config.iterations.num_iterations, state.cursor / len(prompts.train))

    models.rewards.expect_data(prompts.info, models.bundle.has_images)
    for name, description in models.rewards.describe(lambda: map(prompt_text, prompts.train), has_episodes).items():
        run.say(f"{name}: {description}")
    models.rewards.check_prompts(prompts.train, prompts.eval, has_episodes)
    models.rewards.bind(run.run_dir, run.ranks.rank, trainer_state)


def _try_models(generator: SampleGenerator, longest: int) -> None:
    """Try the largest training pass, and generate responses to choose their maximum length if that is unset."""
    models = generator.models
    run = models.run
    room = run.config.generation.max_new_tokens
    try_largest_pass(models.trained, largest_pass(run.config, longest + room), run, per_token=True)
    num_responses = run.config.iterations.num_iterations * run.config.iterations.num_responses
    run.resolve(Phase.POLICY, trial_facts(run, models.format, num_responses, generator.try_policy))
    limit = run.config.generation.max_new_tokens
    note_short_limit(room, limit)
    for source in models.rewards.sources:
        if isinstance(source, ModelSource):  # its passes keep to the planned memory, even if it has more tokens
            source.row_tokens = longest + limit

"""The steps from a config to a loop that can train, which a stage's `train` takes on all ranks."""

from __future__ import annotations

from rlhf_cli.common.notices import notify
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.distributed.ranks import LOADING, from_main, memory_phase
from rlhf_cli.environment.agent.terms import Terms
from rlhf_cli.environment.episode import ToolProtocol
from rlhf_cli.environment.runner import open_episodes
from rlhf_cli.environment.toolbox import open_toolbox
from rlhf_cli.models.layout.kernel_checks import fast_kernels
from rlhf_cli.options.automatic.rule import Phase
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.reward.function.source import check_functions
from rlhf_cli.reward.model.source import ModelSource
from rlhf_cli.reward.model.verdicts import stored_verdicts
from rlhf_cli.reward.source import TrainerState
from rlhf_cli.reward.where import prompt_text
from rlhf_cli.training.plan.rl.dry_run import longest_context, plan_memory
from rlhf_cli.training.plan.rl.epochs import describe_epochs, with_epochs
from rlhf_cli.training.plan.rl.facts import data_facts
from rlhf_cli.training.plan.rl.memory import largest_pass
from rlhf_cli.training.plan.rl.reward_rows import check_reward_models, check_reward_rows
from rlhf_cli.training.rl.generation import SampleGenerator
from rlhf_cli.training.rl.models import Models
from rlhf_cli.training.rl.regrading import forget_regraded_scores
from rlhf_cli.training.rl.saving import RlCheckpointer
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.run.data.as_started import conventions_of
from rlhf_cli.training.run.data.cell_choice import require_cell_types
from rlhf_cli.training.run.data.images import for_data
from rlhf_cli.training.run.data.inputs import TokenizerBundle, load_policy_bundle, load_prompts
from rlhf_cli.training.run.model.response_limit import note_short_limit, trial_facts
from rlhf_cli.training.run.model.teacher_prompts import open_teacher_prompts
from rlhf_cli.training.run.model.trial import try_largest_pass
from rlhf_cli.training.run.session import Run


def open_prompts(config: RlConfig, run: Run[RlConfig]) -> tuple[TokenizerBundle, PreparedPrompts]:
    """Load the tokenizer and the prompts, and record them in the manifest. All ranks call it."""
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


def start_models[ConfigT: RlConfig](
    config: ConfigT,
    bundle: TokenizerBundle,
    prompts: PreparedPrompts,
    state: RlState,
    checkpointer: RlCheckpointer,
    run: Run[ConfigT],
) -> tuple[ConfigT, SampleGenerator]:
    """Restore the state, plan the memory, and load and try the models.

    Returns:
        The config to train with, and the generator of responses.
    """
    checkpoint = checkpointer.restore()
    longest = longest_context(config, prompts)
    facts = data_facts(config, bundle.template.name, bundle, len(prompts.train))
    config = with_epochs(run.resolve(Phase.DATA, facts), len(prompts.train))
    run.say(describe_epochs(config, len(prompts.train)))
    planned = plan_memory(config, bundle, prompts, run, checkpointer.resumed_from is not None)
    models = load_models(planned, bundle, prompts, checkpointer, run)
    prepare_rewards(models, prompts, state)
    generator = open_generator(models, prompts)
    config = try_models(generator, longest, run)
    forget_regraded_scores(state, checkpoint, config, run)
    return config, generator


def load_models(
    config: RlConfig,
    bundle: TokenizerBundle,
    prompts: PreparedPrompts,
    checkpointer: RlCheckpointer,
    run: Run[RlConfig],
) -> Models:
    """Load all models, with the checkpoint's weights if the run resumes. Checks that need no model come first."""
    for name, verdict in stored_verdicts(config.reward):
        run.detail(f"reward {name}: {verdict}")
    is_resumed = checkpointer.resumed_from is not None
    from_main(lambda: check_reward_rows(config, prompts, is_resumed))
    from_main(lambda: check_reward_models(config, prompts, longest_context(config, prompts), is_resumed))
    teacher_prompts = open_teacher_prompts(config, bundle, prompts, conventions_of(run))
    run.announce("loading the models")
    check_functions(config.reward)
    fast_kernels.are_allowed = config.model.varlen_attention  # the trial of the initial policy decodes with them
    with memory_phase(LOADING):
        models = Models(config, bundle, run, checkpointer.resumed_from)
    models.teacher_prompts = teacher_prompts
    checkpointer.attach_models(models)
    return models


def prepare_rewards(models: Models, prompts: PreparedPrompts, state: RlState) -> None:
    """Describe the reward sources, check them against the prompts, and let them read the progress of training."""
    run = models.run
    has_episodes = models.config.environment.is_enabled

    def trainer_state() -> TrainerState:
        return TrainerState(state.iteration, models.config.iterations.num_iterations, state.cursor / len(prompts.train))

    require_cell_types(run, prompts.info, models.rewards.sources)
    models.rewards.expect_data(prompts.info, models.bundle.has_images)
    for name, description in models.rewards.describe(lambda: map(prompt_text, prompts.train), has_episodes).items():
        run.say(f"{name}: {description}")
    models.rewards.check_prompts(prompts.train, prompts.eval, has_episodes)
    models.rewards.bind(run.run_dir, run.ranks.rank, trainer_state)


def open_generator(models: Models, prompts: PreparedPrompts) -> SampleGenerator:
    """Return the generator of responses, with the run's tools or agent if it has any."""
    config = models.config
    bundle = models.bundle
    terms = Terms.of(config)._replace(context_length=models.positions)
    episodes = open_episodes(config.environment, bundle.tokenizer, bundle.template, config.train.seed, terms)
    return SampleGenerator(models, prompts.train, episodes)


def try_models[ConfigT: RlConfig](generator: SampleGenerator, longest: int, run: Run[ConfigT]) -> ConfigT:
    """Try the largest training pass, and generate responses to choose their maximum length if that is unset.

    Returns:
        The config to train with.
    """
    models = generator.models
    planned = models.config
    size = largest_pass(planned, longest + planned.generation.max_new_tokens)
    try_largest_pass(models.trained, size, run, per_token=True)
    num_responses = planned.iterations.num_iterations * planned.iterations.num_responses
    config = run.resolve(Phase.POLICY, trial_facts(run, models.format, num_responses, generator.try_policy))
    note_short_limit(planned.generation.max_new_tokens, config.generation.max_new_tokens)
    models.config = config
    for source in models.rewards.sources:
        if isinstance(source, ModelSource):  # its passes keep to the planned memory, even if it has more tokens
            source.row_tokens = longest + config.generation.max_new_tokens
    return config

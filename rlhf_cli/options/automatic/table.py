"""Every rule, in the order in which a run applies them."""

from __future__ import annotations

from rlhf_cli.options.automatic import lengths, models, optimization, penalty, rewards
from rlhf_cli.options.automatic.rule import AutomaticRule, Phase
from rlhf_cli.options.schema import STAGES, PpoConfig, RaftConfig

RULES = (
    # Phase.CONFIG
    rewards.HELD_OUT_PROMPTS,
    rewards.NORMALIZATION,
    penalty.PPO_CONTROLLER,
    penalty.RAFT_CONTROLLER,
    penalty.GRPO_KL,
    penalty.RAFT_PENALTY,
    optimization.PPO_STEPS,
    # Phase.START
    rewards.STATISTICS,
    rewards.WHITENING,
    optimization.DPO_BETA,
    lengths.SEQUENCE_LIMIT,
    lengths.CONTEXT_SHARES,
    # Phase.DATA
    models.CHAT_TEMPLATE,
    models.CRITIC_MODEL,
    lengths.WINDOW,
    lengths.truncation_alarm_rule(PpoConfig),
    lengths.truncation_alarm_rule(RaftConfig),
    optimization.BATCH_SIZE,
    optimization.PPO_BATCH,
    optimization.NUM_EPOCHS,
    optimization.SUPERVISED_RATE,
    optimization.IMPLICIT_REWARD_RATE,
    optimization.DPO_RATE,
    optimization.KTO_BALANCE,
    optimization.RL_LOOP_RATE,
    optimization.PPO_RATES,
    optimization.RAFT_RATE,
    # Phase.PLAN
    models.MEMORY,
    models.DTYPE,
    # Phase.POLICY
    lengths.TRAINING_LIMIT,
    lengths.GENERATION_LIMIT,
    lengths.missing_eos_rule(PpoConfig),
    lengths.missing_eos_rule(RaftConfig),
    # Phase.REWARD
    penalty.PPO_KL,
    penalty.RAFT_KL,
    penalty.RAW_KL_COEF,
    rewards.WEIGHTS,
)

# For these options, `auto` is a behavior and stands for no single value. Each reason has patterns of their keys.
MODES = {
    "Decided for each file or row": "*data.format *data.cell_types *data.images *data.loss_on *data.overlong",
    "Decided for each reward source": "reward.sources* raft.min_reward",
    "A sample of the rows, whereas a number takes the last ones": "data.validation_split_percentage",
    "Follows the time that training and saving take": "train.save_every",
    "Follows the reason for each checkpoint": "train.keep_checkpoints",
    "Follows the number of iterations, the KL and the alarms": "train.eval_every",
    "Follows the generation engine and the lag": "ppo.importance_cap",
    "Changes only the speed": "*.share_prompts model.attn_implementation generation.vllm.memory",
    "Describes one start of a command": "resume launch.* logging.progress",
    "Belongs to a conversion": "merge.* export.*",
}


def rules_of(stage: str, *phases: Phase) -> list[AutomaticRule]:
    """Return the rules of a stage's config class in these phases, or in all.

    A later rule replaces an earlier one of the same name, so a subclass's rule must follow its parent's.
    """
    by_name = {rule.name: rule for rule in RULES if issubclass(STAGES[stage].config, rule.config)}
    return [rule for rule in by_name.values() if rule.phase in phases or not phases]


def stages_of(rule: AutomaticRule) -> list[str]:
    """Return the stages that apply a rule; `ppo` includes `grpo`."""
    return [name for name, stage in STAGES.items() if not stage.alias and rule in rules_of(name)]


def composed_options(stage: str) -> list[str]:
    """Return the options whose automatic values stand in config.yaml."""
    return [key for rule in rules_of(stage, Phase.CONFIG) for key in rule.options]


def composed_inputs(stage: str) -> set[str]:
    """Return the options that the rules for those values read."""
    return {key for rule in rules_of(stage, Phase.CONFIG) for key in (*rule.options, *rule.dependencies)}

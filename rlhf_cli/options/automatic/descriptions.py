"""The defaults of automatic options, as `--help` and the manual describe them."""

from __future__ import annotations

from rlhf_cli.options.automatic.models import CHAT_TEMPLATE, DTYPE
from rlhf_cli.options.automatic.penalty import LEARNED_PENALTY
from rlhf_cli.options.automatic.table import rules_of
from rlhf_cli.options.schema import StageInfo

# By option and command: the values that rules put in place of the schema's default when a config is composed.
# Help must start without Hydra, so they are written out here, and a test compares them with composed configs.
COMPOSED_DEFAULTS = {
    "data.num_held_out": dict.fromkeys(("ppo", "grpo", "raft"), "64 with a reward model, 0 with a function"),
    "reward.normalize": dict.fromkeys(("ppo", "grpo"), "true with a reward model, false with a function"),
    "ppo.kl_controller": dict.fromkeys(("ppo", "grpo"), "proportional with a reward model, fixed with a function"),
    "raft.kl_controller": {"raft": "proportional with a reward model, fixed with a function"},
}

PPO_MOMENTS = (
    "initial. If you set reward.normalize=true yourself: manifest, but initial for a single reward model without stored"
    " statistics, and running without any reward model"
)
# By option and command: a sentence in place of the rules' own, where several rules act together or none applies.
SUMMARIES = {
    "ppo.kl_coef": {"ppo": f"{LEARNED_PENALTY}; otherwise 0.05", "grpo": f"{LEARNED_PENALTY}; otherwise 0"},
    "raft.kl_coef": {"raft": f"{LEARNED_PENALTY}; otherwise 0"},
    "reward.moments": {"ppo": PPO_MOMENTS, "grpo": PPO_MOMENTS},
    "ppo.kl_in": {"ppo": "", "grpo": ""},
    "ppo.kl_estimator": {"ppo": "", "grpo": ""},
    "ppo.num_mini_batches": {"grpo": ""},
}


def composed_default(stage: StageInfo, key: str) -> str | None:
    """Return the value that a default run gets, if it is not the default of the schema or of a group."""
    return COMPOSED_DEFAULTS.get(key, {}).get(stage.name)


def automatic_value(stage: StageInfo, key: str, default: str) -> str:
    """Describe how a command chooses an option that is unset. The result is empty if no rule does.

    Args:
        default: The option's default as it is typed. A sentence that begins with it, as in "measured = ...", is first.
    """
    if stage.name in SUMMARIES.get(key, {}):
        return SUMMARIES[key][stage.name]
    rules = [rule for rule in rules_of(stage.stage) if key in rule.options]
    # A stage that only generates chooses these two in the same way, but outside the table.
    rules = rules or [rule for rule in (DTYPE, CHAT_TEMPLATE) if key in rule.options]
    prefix = f"{default} = "
    sentences = sorted((rule.options[key] for rule in rules), key=lambda sentence: not sentence.startswith(prefix))
    return "; ".join(sentences).removeprefix(prefix)

"""The defaults of PPO, GRPO and RAFT for a learned reward: held-out prompts, normalization and a KL penalty."""

from collections.abc import Callable
from typing import Any

from rlhf_cli.schema.stages.ppo import PpoConfig
from rlhf_cli.schema.stages.raft import RaftConfig

# As in DeepSeekMath (arXiv 2402.03300), where the reward is a model too. In the loss, it is weighed against advantages
# that are standardized within each group, so it means the same for rewards of any scale.
GRPO_PENALTY = {"ppo.kl_coef": 0.04, "ppo.kl_in": "loss", "ppo.kl_estimator": "k3"}
NORMALIZATION = {"reward.normalize": True, "reward.moments": "initial"}
HELD_OUT = "data.num_held_out"
PROTECTED = (HELD_OUT, *NORMALIZATION, *GRPO_PENALTY)


def choose_protections(config: Any, is_set: Callable[[str], bool]) -> tuple[dict[str, Any], str]:
    """Return the options that protect a run against its learned reward, by key, and a line that names them."""
    if not isinstance(config, PpoConfig | RaftConfig) or not config.release_rules.protects_learned_reward:
        return {}, ""
    learned = {source.type for source in config.reward.sources if source.is_model and source.weight}
    chosen: dict[str, Any] = {}
    remarks = []
    if learned and not (config.has_held_out or is_set("data.validation_split_percentage") or is_set(HELD_OUT)):
        chosen[HELD_OUT] = config.eval.num_prompts
    if learned and isinstance(config, PpoConfig):
        # A classifier's score has a unit already, and next to no spread at first if its label is rare.
        if "model" in learned and not any(map(is_set, NORMALIZATION)):
            if raw := _on_raw_scale(config, is_set):
                remarks.append(f"rewards keep their scale because of {raw}; by default, {_typed(NORMALIZATION)}")
            else:
                chosen |= NORMALIZATION
        ppo = config.ppo
        is_scale_free = (ppo.advantage == "grpo" and ppo.group_std and ppo.loss == "clip") or "reward.moments" in chosen
        kl_options = (*GRPO_PENALTY, "ppo.kl_controller", "ppo.kl_samples")
        if ppo.kl_coef == 0 and is_scale_free and not any(map(is_set, kl_options)):
            chosen |= GRPO_PENALTY
        elif is_set("ppo.kl_coef") and ppo.kl_coef and ppo.advantage == "grpo" and not is_set("ppo.kl_in"):
            remarks.append(f"your KL penalty is part of the reward; by default, {_typed(GRPO_PENALTY)}")
    lines = [f"chosen for a learned reward: {_typed(chosen)}"] if chosen else []
    return chosen, "\n".join([*lines, *remarks])


def _typed(options: dict[str, Any]) -> str:
    return " ".join(f"{key}={str(value).lower()}" for key, value in options.items())


def _on_raw_scale(config: PpoConfig, is_set: Callable[[str], bool]) -> str | None:
    """The first option whose meaning would change if the reward were normalized."""
    ppo = config.ppo
    reward = config.reward
    depends_on_scale = {
        "ppo.kl_coef": is_set("ppo.kl_coef"),
        "ppo.kl_controller": ppo.kl_controller != "fixed",
        "the weights in reward.sources": any(source.weight not in (0, 1) for source in reward.sources),
        "reward.rules": any(rule.action == "score" for rule in reward.rules),
        "reward.clip": reward.clip is not None,
        "ppo.missing_eos": ":" in ppo.missing_eos,
        "ppo.overlong_tokens": ppo.overlong_tokens > 0,
        "ppo.advantage": ppo.has_own_advantage,
        "ppo.loss": ppo.loss != "clip",
        "ppo.critic": ppo.critic not in ("auto", "reward", "policy"),  # its head may predict raw returns
    }
    return next((name for name, depends in depends_on_scale.items() if depends), None)


def with_options(values: dict[str, Any], options: dict[str, Any]) -> dict[str, Any]:
    """Return nested values with these options, whose keys are SECTION.NAME."""
    for key, value in options.items():
        section, name = key.split(".")
        values = values | {section: values[section] | {name: value}}
    return values

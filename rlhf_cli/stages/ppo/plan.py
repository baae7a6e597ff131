"""The dry run of `rlhf ppo` and `rlhf grpo`."""

from __future__ import annotations

from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.options.schedule import warmup_steps
from rlhf_cli.options.schema import PpoConfig, PpoMethodConfig
from rlhf_cli.stages.ppo.advantages import AdvantageEstimator
from rlhf_cli.stages.ppo.branch import branch_state
from rlhf_cli.stages.ppo.losses import PolicyLoss
from rlhf_cli.training.plan.rl.dry_run import show_plan
from rlhf_cli.training.plan.tables import Rows
from rlhf_cli.training.run.automatic import start_dry_run


def dry_run(config: PpoConfig, world_size: int) -> None:
    """Print what a job of `world_size` ranks would do. Raises ConfigError if it cannot fit on this node's GPUs."""
    AdvantageEstimator(config.ppo)  # tries a user's function
    own_functions = describe_own_functions(config.ppo, PolicyLoss(config.ppo))
    config, resolver = start_dry_run(config)

    def describe_all(config: PpoConfig, prompts: PreparedPrompts) -> Rows:
        inherited = branch_state(resolver, len(prompts.train), None)[1]
        return [*describe(config), *(("continues", line) for line in inherited), *own_functions]

    show_plan(config, resolver, world_size, describe_all)


def describe(config: PpoConfig) -> Rows:
    """The lines about rollouts and steps."""
    ppo = config.ppo
    size = ppo.rollout_batch_size
    responses = f"{size} responses ({size // ppo.group_size} prompts x {ppo.group_size})"
    warm_up = warmup_steps(config.optim, ppo.total_steps)
    return [
        ("rollouts", f"{ppo.num_iterations} of {responses}, at most {config.generation.max_new_tokens} tokens each"),
        *_describe_lag(ppo),
        *_describe_masks(ppo),
        ("steps", f"{config.iterations.num_steps} per iteration, {ppo.total_steps} in all, {warm_up} of them warm-up"),
    ]


def describe_own_functions(ppo: PpoMethodConfig, loss: PolicyLoss) -> Rows:
    """A line for each function of the user's, which has passed its trial."""
    rows = []
    if ppo.has_own_advantage:
        details = [f"groups of {ppo.group_size}", "with a critic" if ppo.has_critic else "no critic"]
        details.append("whitened" if ppo.whitens else "not whitened")
        rows.append(("ppo.advantage", f"{ppo.advantage}; {', '.join(details)}"))
    if not loss.function.is_builtin:
        details = ["replaces PPO's clipping"]
        if ppo.kl_coef and ppo.kl_in == "loss":
            details.append("the KL penalty is added to it")
        details += [f"logs policy/{name}_avg" for name in loss.metric_names]
        rows.append(("ppo.loss", f"{ppo.loss}; {', '.join(details)}"))
    return rows


def _describe_lag(settings: PpoMethodConfig) -> Rows:
    if not settings.lag:
        return []
    age = f"a token is at most {settings.lag} iterations old, and its importance weight at most {settings.weight_cap:g}"
    return [("lag", f"{settings.lag + 1} batches in flight; {age}")]


def _describe_masks(ppo: PpoMethodConfig) -> Rows:
    masks = {"tokens": ppo.mask_tokens_outside, "responses": ppo.mask_responses_outside}
    ranges = [f"{unit} outside {bounds}" for unit, bounds in masks.items() if bounds]
    return [("masked", f"{' and '.join(ranges)}, by policy probability / sampling probability")] if ranges else []

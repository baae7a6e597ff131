"""The dry run of `rlhf raft`."""

from __future__ import annotations

from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.ops.ranking import best_of_n_kl
from rlhf_cli.options.schedule import warmup_steps
from rlhf_cli.options.schema import RaftConfig
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.training.plan.rl.dry_run import show_plan
from rlhf_cli.training.plan.tables import Rows
from rlhf_cli.training.run.automatic import start_dry_run


def dry_run(config: RaftConfig, world_size: int) -> None:
    """Print what a job of `world_size` ranks would do. Raises ConfigError if it cannot fit on this node's GPUs."""
    config, resolver = start_dry_run(config)
    show_plan(config, resolver, world_size, describe)


def describe(config: RaftConfig, prompts: PreparedPrompts) -> Rows:
    """The lines about responses, ranking and steps."""
    settings = config.raft
    longest = config.generation.max_new_tokens
    iterations = settings.num_iterations
    measure = "reward" if config.reward.sources else "the policy's own mean log-probability per token"
    if settings.kl_coef:
        coefficient = "raft.kl_coef" if isinstance(settings.kl_coef, Unset) else f"{settings.kl_coef:g}"
        measure += f" - {coefficient} x log(policy / reference)"
    among = "the responses to each prompt" if settings.strategy == "local" else "all responses of an iteration"
    if settings.soft_temperature is not None:
        selected = f"all, each weighted by softmax(reward / {settings.soft_temperature:g}) among {among}"
    else:
        best = f"the best {settings.keep} in {settings.num_candidates}"
        selected = f"{settings.batch_size:,} per iteration, {best} of {among}"
        if settings.strategy == "local":  # how far from the policy what it learns from can be
            selected += f" (KL to the policy: {best_of_n_kl(settings.num_candidates):.2f} nats at most)"
        selected += f", {settings.epochs} times each" if settings.epochs > 1 else ""
    if settings.min_reward is not None:
        excluded = "that fails a pass/fail source" if settings.min_reward == "auto" else f"below {settings.min_reward}"
        selected += f"; none {excluded} (raft.min_reward)"
    each = config.steps_per_iteration
    if settings.optimizer == "fresh":
        warm_up = f"{warmup_steps(config.optim, each)} warm-up steps per iteration"
    else:
        warm_up = f"{warmup_steps(config.optim, iterations * each)} of them warm-up"
    in_all = iterations * settings.num_samples
    return [
        (
            "responses",
            f"{iterations} x {settings.num_samples:,} ({settings.num_prompts:,} prompts x"
            f" {settings.samples_per_prompt}), at most {longest} tokens each; {in_all:,} responses,"
            f" {in_all * longest:,} tokens in all",
        ),
        ("ranked by", measure),
        ("selected", selected),
        ("steps", f"{each} per iteration, {iterations * each:,} in all, {warm_up}; fewer if responses are discarded"),
    ]

"""The dry run of `rlhf distill`."""

from __future__ import annotations

from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.options.schedule import warmup_steps
from rlhf_cli.options.schema import DistillConfig
from rlhf_cli.stages.distill.data_responses import prompts_of, text_settings
from rlhf_cli.stages.distill.teacher import check_teacher
from rlhf_cli.training.plan.rl.dry_run import show_plan
from rlhf_cli.training.plan.tables import Rows
from rlhf_cli.training.run.automatic import start_dry_run
from rlhf_cli.training.run.data.images import for_data
from rlhf_cli.training.run.data.inputs import load_policy_bundle, prepare_rows
from rlhf_cli.training.run.data.leakage import trained_digests
from rlhf_cli.training.run.model.end_tokens import find_end_tokens


def dry_run(config: DistillConfig, world_size: int) -> None:
    """Print what a job of `world_size` ranks would do. Raises ConfigError if it cannot fit on this node's GPUs."""
    config, resolver = start_dry_run(config)
    bundle = load_policy_bundle(config)
    check_teacher(config, bundle)
    find_end_tokens(config, bundle, print_wrapped)
    prompts = None
    trained = None
    if config.distill.responses == "data":
        text = prepare_rows(text_settings(config), bundle, print_wrapped)
        prompts = prompts_of(text, config, for_data(bundle, text, config))
        trained = trained_digests(text.train)
    show_plan(config, resolver, world_size, describe, bundle, prompts, trained)


def describe(config: DistillConfig, prompts: PreparedPrompts) -> Rows:
    """The lines about responses, the loss and steps."""
    settings = config.distill
    origin = f"from the student, at most {config.generation.max_new_tokens} tokens each"
    if settings.responses == "data":
        origin = f"from the data, whose longest row has {prompts.longest_row} tokens"
    loss = f"jsd with beta {settings.jsd_beta:g}" if settings.divergence == "jsd" else settings.divergence
    total = settings.total_steps
    warm_up = warmup_steps(config.optim, total)
    return [
        ("responses", f"{settings.num_iterations} x {settings.batch_size:,} {origin}"),
        ("loss", f"{loss} over the whole vocabulary, at temperature {settings.temperature:g}"),
        ("steps", f"{settings.num_mini_batches} per iteration, {total} in all, {warm_up} of them warm-up"),
    ]

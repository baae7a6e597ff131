"""The dry run of `rlhf distill`."""

from __future__ import annotations

from rlhf_cli.environment.toolbox import with_environment_reward
from rlhf_cli.plan.rl.dry_run import show_plan
from rlhf_cli.run.data.images import for_data
from rlhf_cli.run.data.inputs import prepare_rows, pretrained_tokenizer_bundle
from rlhf_cli.run.lengths import resolve_lengths
from rlhf_cli.schema import DistillConfig
from rlhf_cli.stages.distill.data_responses import prompts_of, text_settings
from rlhf_cli.stages.distill.teacher import check_teacher


def dry_run(config: DistillConfig, world_size: int) -> None:
    """Print what a job of `world_size` ranks would do. Raises ConfigError if it cannot fit on this node's GPUs."""
    config = with_environment_reward(resolve_lengths(config))
    bundle = pretrained_tokenizer_bundle(config.model, config.data)
    check_teacher(config, bundle, print)
    prompts = None
    if config.distill.responses == "data":
        text = prepare_rows(text_settings(config), bundle, print)
        prompts = prompts_of(text, config, for_data(bundle, text, config))
    show_plan(config, bundle, world_size, prompts)

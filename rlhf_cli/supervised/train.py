"""The first steps of sft, rm and dpo: load the data, derive the unset options from it, and check the memory plan."""

from __future__ import annotations

from typing import Any

from rlhf_cli.models.architecture import hidden_size
from rlhf_cli.plan.supervised import check_memory
from rlhf_cli.run.data.images import for_data
from rlhf_cli.run.data.inputs import TokenizerBundle, load_data
from rlhf_cli.run.derived import SupervisedT, resolve_run_options
from rlhf_cli.run.model.build import model_config
from rlhf_cli.run.session import Run


def prepare_run(config: SupervisedT, run: Run[SupervisedT]) -> tuple[SupervisedT, TokenizerBundle, Any]:
    """Return the config with numbers for its unset options, the tokenizer and the data. All ranks must call it.

    `run.config` becomes that config too, so that trackers get the numbers.
    """
    bundle, data = load_data(config, run)
    bundle = for_data(bundle, data, config)
    num_rows = int(data.train.repeats.sum())
    width = hidden_size(model_config(config, bundle))
    config = resolve_run_options(config, num_rows, width, run.ranks.world_size, run.run_dir, run.say)
    run.config = config
    check_memory(config, bundle, data, run)
    return config, bundle, data

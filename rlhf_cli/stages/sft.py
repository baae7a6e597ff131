"""`rlhf sft`: supervised fine-tuning of a causal language model, or pre-training from scratch."""

from __future__ import annotations

from rlhf_cli.plan.supervised import dry_run as dry_run
from rlhf_cli.run.session import Run, as_rank
from rlhf_cli.schema import SftConfig
from rlhf_cli.supervised.text import LanguageModelObjective
from rlhf_cli.supervised.train import prepare_run, train_model


def train(config: SftConfig, run: Run[SftConfig]) -> dict[str, float]:
    config, bundle, data = prepare_run(config, run)
    make_objective = lambda engine: LanguageModelObjective(config, data, bundle, run)
    return train_model(config, run, bundle, None, make_objective, data)


run = as_rank(train)

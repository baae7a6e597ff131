"""`rlhf rm`: a reward model from pairs, rankings or labelled texts."""

from __future__ import annotations

from rlhf_cli.schema import RmConfig
from rlhf_cli.training.comparisons import ComparisonObjective
from rlhf_cli.training.estimate import dry_run as dry_run
from rlhf_cli.training.preparation import prepare_run
from rlhf_cli.training.session import Run, as_rank
from rlhf_cli.training.trainer import train_model


def train(config: RmConfig, run: Run[RmConfig]) -> dict[str, float]:
    config, bundle, data = prepare_run(config, run)
    make_objective = lambda engine: ComparisonObjective(config.rm, config.train, data, bundle, run, engine)
    return train_model(config, run, bundle, data.labels or None, make_objective, data)


run = as_rank(train)

"""`rlhf rm`: a reward model from pairs, rankings or labelled texts."""

from __future__ import annotations

from functools import partial

from rlhf_cli.plan.supervised import dry_run as dry_run
from rlhf_cli.run.session import Run, as_rank
from rlhf_cli.schema import RmConfig
from rlhf_cli.supervised.evaluation import RewardModelObjective
from rlhf_cli.supervised.train import prepare_run, train_model


def train(config: RmConfig, run: Run[RmConfig]) -> dict[str, float]:
    config, bundle, data = prepare_run(config, run)
    make_objective = partial(RewardModelObjective, config, data, bundle, run)
    return train_model(config, run, bundle, data.labels or None, make_objective, data)


run = as_rank(train)

"""`rlhf kto`: train a policy on responses that are marked desirable or undesirable, without pairs."""

from __future__ import annotations

from functools import partial

from rlhf_cli.plan.supervised import dry_run as dry_run
from rlhf_cli.run.session import Run, as_rank
from rlhf_cli.schema import KtoConfig
from rlhf_cli.supervised.feedback import FeedbackObjective, plan_mismatches
from rlhf_cli.supervised.reference import reference_logprobs
from rlhf_cli.supervised.train import prepare_run, train_model


def train(config: KtoConfig, run: Run[KtoConfig]) -> dict[str, float]:
    config, bundle, data = prepare_run(config, run)
    mismatches = plan_mismatches(config, data)
    reference = reference_logprobs(config, data, bundle, run, mismatches)
    make_objective = partial(FeedbackObjective, config, data, mismatches, reference, bundle, run)
    return train_model(config, run, bundle, None, make_objective, data)


run = as_rank(train)

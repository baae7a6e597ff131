"""`rlhf dpo`: a policy learns which answers are preferred, from pairs and rankings, without a reward model.

The score of an answer is its implicit reward, β (log π − log π_ref) (Rafailov et al., arXiv 2305.18290). So a policy is
evaluated on held-out rows as a reward model is (supervised/evaluation.py).
"""

from __future__ import annotations

from functools import partial

from rlhf_cli.plan.supervised import dry_run as dry_run
from rlhf_cli.run.session import Run, as_rank
from rlhf_cli.schema import DpoConfig
from rlhf_cli.supervised.preference import PreferenceObjective
from rlhf_cli.supervised.reference import reference_logprobs
from rlhf_cli.supervised.train import prepare_run, train_model


def train(config: DpoConfig, run: Run[DpoConfig]) -> dict[str, float]:
    config, bundle, data = prepare_run(config, run)
    reference = (
        reference_logprobs(config, data, config.dpo.share_prompts, bundle, run) if config.loads_reference else {}
    )
    make_objective = partial(PreferenceObjective, config, data, reference, bundle, run)
    return train_model(config, run, bundle, None, make_objective, data)


run = as_rank(train)

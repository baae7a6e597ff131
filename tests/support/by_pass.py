"""Recomputation by pass in runs on a CPU, which have no GPU for a plan to fill."""

from unittest import mock

from rlhf_cli.models.recomputation import PassLimit, PlannedRecomputation
from rlhf_cli.training.plan.overrides import CHECKPOINTING
from rlhf_cli.training.plan.search import Search


def recomputing_only_above(num_tokens):
    """A patch under which a run's model.gradient_checkpointing applies only to passes of more tokens."""

    def planned(search, options):
        fraction = float(options.get(CHECKPOINTING, search.config.model.recomputed_fraction))
        return PlannedRecomputation(fraction, [PassLimit(num_tokens, 0.0)]) if fraction else None

    return mock.patch.object(Search, "recomputation_by_pass", planned)

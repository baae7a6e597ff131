"""Find the runs in which releases up to 0.7.0 let `math` grade the references of other verifiers."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.reward.where import has_foreign_reference


def has_foreign_references(sources: Sequence[RewardSourceConfig], texts: Iterable[ScoredText]) -> bool:
    """Whether a math source now skips one of these rows. Without such a source, `texts` is not read."""
    graders = [source for source in sources if source.type == "math"]
    return bool(graders) and any(has_foreign_reference(source, text) for text in texts for source in graders)

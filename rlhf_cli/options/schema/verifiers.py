"""What a config alone tells about the sources that give a reward, and those that decide what is correct."""

from collections.abc import Iterator, Sequence

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.evaluation import AccuracyConfig
from rlhf_cli.options.schema.options import unread
from rlhf_cli.options.schema.reward import RewardSourceConfig, source_names


def deciding_sources(sources: Sequence[RewardSourceConfig]) -> list[bool]:
    """True for the sources of which a response needs at least one to have a reward."""
    has_weights = any(source.weight for source in sources)
    return [bool(source.weight) if has_weights else not source.held_out_only for source in sources]


def possible_stand_ins(sources: Sequence[RewardSourceConfig]) -> list[bool]:
    """True for the sources that can be a row's only weighted one, and whose higher values mean a better response."""
    weighted = deciding_sources(sources)
    on_all_rows = {i for i, source in enumerate(sources) if weighted[i] and not source.where}
    return [
        weighted[i] and on_all_rows <= {i} and source.verifier is None and source.weight >= 0 and source.mode != "rank"
        for i, source in enumerate(sources)
    ]


def may_have_verdicts(settings: AccuracyConfig, sources: Sequence[RewardSourceConfig]) -> bool:
    """Whether any source can decide what is correct. A model's scores are never pass/fail without a threshold."""
    return any(
        source.is_verifier or (is_possible and (settings.threshold is not None or not source.is_model))
        for source, is_possible in zip(sources, possible_stand_ins(sources), strict=True)
    )


def check_threshold(settings: AccuracyConfig, sources: Sequence[RewardSourceConfig], section: str) -> Iterator[Problem]:
    """Reject a threshold that nothing reads."""
    if not (settings.pass_at_k or any(source.verifier for source in sources)):
        reader = f"{section}.pass_at_k or a source's verifier=true"
        yield from unread(settings, ("passes_above",), reader, f"{section}.")


def check_verifier(settings: AccuracyConfig, sources: Sequence[RewardSourceConfig], section: str) -> Iterator[Problem]:
    """Reject pass@k without a source that can decide it."""
    if settings.pass_at_k and sources and not may_have_verdicts(settings, sources):
        yield Problem(
            f"{section}.pass_at_k",
            f"needs a source that decides whether a response is correct; in reward.sources, set `verifier: true` for"
            f" {' or '.join(source_names(sources))}",
        )

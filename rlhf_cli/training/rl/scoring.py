"""Score samples with the reward sources of a run. The ranks share the work, and all get the results."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import out_of_memory
from rlhf_cli.errors import RlhfError, RunFailed
from rlhf_cli.reward.distributed import score_on_all_ranks
from rlhf_cli.reward.source import scored_response
from rlhf_cli.training.rl.early_rewards import EarlyRewards
from rlhf_cli.training.rl.models import Models


class CollectingFailed(RunFailed):
    """Responses could not be generated or scored; raised on all ranks, before anything has changed."""


def source_values(
    models: Models, samples: Sequence[Sample], early: EarlyRewards | None = None, is_held_out: bool = False
) -> dict[str, Tensor]:
    """Return each source's values, (N,), for `reward.shaping.shape`.

    Args:
        early: Its next part is these samples.
        is_held_out: Also call the sources that are held_out_only.

    Raises:
        CollectingFailed: On all ranks, if a source fails on one.
        StopRequested: On all ranks.
    """

    def check_stop(scored: int) -> None:
        if models.run.watch.requested:
            raise StopRequested

    texts = [scored_response(sample, models.format) for sample in samples]
    with models.scoring(is_held_out) as rewards:
        skipped = [] if is_held_out else [source.name for source in rewards.subset(held_out_only=True).sources]
        try:
            known = {}
            if early is not None:
                known = early.finish(check_stop)
                skipped += early.busy
            return dict(score_on_all_ranks(rewards, texts, models.run.ranks, check_stop, known, skipped).given)
        except RlhfError as error:
            if out_of_memory(error):
                raise
            raise CollectingFailed(str(error)) from error

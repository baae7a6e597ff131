"""The position bias of the judges in `mode: rank`, over all rows of `rlhf score`."""

from __future__ import annotations

from typing import Any

from rlhf_cli.options.schema import ScoreConfig
from rlhf_cli.reward.judge.position import position_bias
from rlhf_cli.reward.judge.source import JudgeSource
from rlhf_cli.reward.rewards import Rewards
from rlhf_cli.reward.where import applies
from rlhf_cli.stages.score.parts import PART_BATCHES, in_parts
from rlhf_cli.stages.score.rows import scorable_rows


def ranking_judges(rewards: Rewards) -> list[JudgeSource]:
    return [source for source in rewards.sources if isinstance(source, JudgeSource) and source.config.mode == "rank"]


def measure_judges(config: ScoreConfig, rewards: Rewards) -> dict[str, Any]:
    """`position_bias` by the name of the source. Call it on rank 0, when all rows are scored.

    It looks up the stored verdicts, since a resumed run has not scored the parts of earlier starts.
    """
    results = {}
    for judge in ranking_judges(rewards):
        parts = in_parts(scorable_rows(config.data), PART_BATCHES * config.reward.batch_size, whole_groups=True)
        batches = ([text for _, texts in part for text in texts if applies(judge.config, text)] for part in parts)
        pairs = (pair for batch in batches for pair in judge.stored_comparisons(batch))
        if result := position_bias(pairs, f"the judge {judge.name!r}"):
            results[judge.name] = result
    return results

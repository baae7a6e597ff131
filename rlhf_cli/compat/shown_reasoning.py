"""Keep the scores of reward models whose stored config has a `show_reasoning: false` that its release ignored."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from rlhf_cli.compat.release import last_started_before
from rlhf_cli.errors import ModelError
from rlhf_cli.schema.source_options import MODELS


def with_reasoning_shown(run_dir: Path, values: dict[str, Any]) -> dict[str, Any]:
    """Return a run's config with `show_reasoning: true` for its reward models, if a release before 0.7.0 wrote it.

    Every start writes the config again, so the last start counts: an evaluation may have changed its sources since.
    """
    reward = values.get("reward")
    if not (isinstance(reward, dict) and isinstance(reward.get("sources"), list)):
        return values
    try:
        if not last_started_before(run_dir, "0.7.0"):
            return values
    except ModelError:  # a corrupt manifest does not keep a run from resuming
        return values
    sources = [
        source | {"show_reasoning": True} if isinstance(source, dict) and source.get("type") in MODELS else source
        for source in reward["sources"]
    ]
    return values | {"reward": reward | {"sources": sources}}

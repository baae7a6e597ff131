"""Keep the scores of reward models whose stored config has a `show_reasoning: false` that its release ignored."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.common.notices import notify
from rlhf_cli.compat.release import last_started_before, started_before
from rlhf_cli.errors import ModelError
from rlhf_cli.options.schema.sections import mapping
from rlhf_cli.options.schema.source_options import IN_STORED_CONFIGS
from rlhf_cli.options.schema.source_types import type_of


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
        source | {"show_reasoning": True} if isinstance(source, dict) and type_of(source).is_model else source
        for source in reward["sources"]
    ]
    return values | {"reward": reward | {"sources": sources}}


def warn_of_copied_config(values: dict[str, Any], given: dict[str, Any], repeated: Path | None) -> None:
    """Warn of `show_reasoning: false` in a complete config outside its run, whose release is unknown.

    Args:
        given: The values that the user wrote.
        repeated: The run whose config.yaml the command repeats, if any.
    """
    entries = mapping(given.get("reward")).get("sources")
    if not isinstance(entries, list) or repeated is not None:
        return
    for number, (entry, source) in enumerate(zip(entries, values["reward"]["sources"], strict=False)):
        if mapping(entry).keys() >= IN_STORED_CONFIGS and _hides_reasoning(source):
            notify(
                "reward_input",
                f"reward.sources[{number}].show_reasoning: false hides the reasoning from this reward model. Releases"
                " before 0.7.0 wrote it into every config and ignored it. If this config is a copy of theirs, change"
                " it to true to keep its scores",
            )


def explain_conflict(run_dir: Path, stored: dict[str, Any], requested: dict[str, Any]) -> str | None:
    """Return advice if a source asks to hide the reasoning from a model that read it in an earlier release's run."""
    if not (_hides_reasoning(requested) and stored.get("show_reasoning")):
        return None
    with suppress(ModelError):  # a corrupt manifest
        if started_before(run_dir, "0.7.0"):
            return (
                "releases before 0.7.0 ignored false, so this run's reward model has read the reasoning. Remove the"
                " option to keep the run, or use another run_dir to repeat it without the reasoning"
            )
    return None


def _hides_reasoning(source: dict[str, Any]) -> bool:
    return "type" in source and type_of(source).is_model and source.get("show_reasoning") is False

"""Keep the memory plan of a run that a release before 0.8.0 has started.

Those releases offloaded only if that was twice as fast. Offloading frees memory for generation, so with `ppo.lag`
another choice would change the samples.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from rlhf_cli.compat.release import started_before
from rlhf_cli.errors import ModelError
from rlhf_cli.options.schema.stages.base import TrainingStageConfig

FORMER_PENALTY = 2.0


def offload_penalty(config: TrainingStageConfig, run_dir: Path | None, current: float) -> float:
    """Return the factor on the time of a plan with light offloading. `current` is that of a new run."""
    with suppress(ModelError):  # the run replaces a corrupt manifest
        if run_dir is not None and started_before(run_dir, "0.8.0"):
            return FORMER_PENALTY
    return FORMER_PENALTY if config.defaults_of in ("0.5.0", "0.6.0", "0.7.0") else current

"""Tell a run that waits for its longest responses that `ppo.lag` would use the idle slots."""

from __future__ import annotations

from collections.abc import Mapping

from transformers import PretrainedConfig

from rlhf_cli.common.notices import notify
from rlhf_cli.options.schema import PpoConfig
from rlhf_cli.rollout.builtin.decoder import can_refill

MEASURED_ITERATION = 2  # the first one's times include the warm-up
MAX_SLOT_USE = 0.5
MIN_TIME_FRACTION = 1 / 3


def suggest_lag(config: PpoConfig, policy: PretrainedConfig, line: Mapping[str, float], on_gpu: bool) -> None:
    """Give a note if generation takes much of an iteration with most slots idle. `line` has the iteration's metrics."""
    slot_use = line.get("rollout/slot_use")  # vLLM does not report it
    if line["step"] != MEASURED_ITERATION or slot_use is None or config.ppo.lag:
        return
    # A CPU's step takes longer with every row.
    if not on_gpu or not config.generation.refill or not can_refill(policy):
        return
    generating = line["perf/generate_s"]
    total = generating + line["perf/score_s"] + line["perf/train_s"]
    if slot_use < MAX_SLOT_USE and generating > MIN_TIME_FRACTION * total:
        notify(
            "idle_slots",
            f"generation took {generating / total:.0%} of iteration {MEASURED_ITERATION}, with {1 - slot_use:.0%} of"
            " its slots idle. A new run with ppo.lag=2 would fill them with the next batches, and train on tokens that"
            " are up to two iterations old",
        )

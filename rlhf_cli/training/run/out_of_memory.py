"""Record in which phase a run has run out of memory, so that its next start takes a smaller plan (plan/choice.py)."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.files import write_json
from rlhf_cli.distributed.process import RestartRequested
from rlhf_cli.distributed.ranks import PHASE, TRAINING
from rlhf_cli.errors import RunFailed
from rlhf_cli.options.schema import flatten, public, to_dict
from rlhf_cli.store.layout import OUT_OF_MEMORY
from rlhf_cli.store.manifest import has_result

VERSION = 1
MAX_RESTARTS = 6  # for each phase
# Prefixes of the options that may change on resume and that the plans depend on.
PLAN_INPUTS = (
    "deepspeed.",
    "model.gradient_checkpointing",
    "model.tiled_mlp",
    "train.micro_batch_",
    "train.sequence_parallel",
    "reward.batch_size",
    "generation.batch_size",
    "generation.engine",
    "generation.vllm.",
)


class Failures(NamedTuple):
    """The phases in which successive plans have run out of memory, with the hardware and options that they were for."""

    conditions: dict[str, Any]
    phases: list[str]


def read_failures(run_dir: Path | None, requested: Any, world_size: int, gpu_bytes: int | None) -> Failures:
    """Return the stored failures; none if the hardware or the user's memory options have changed since."""
    inputs = (*PLAN_INPUTS, f"{requested.stage}.frozen")
    options = {key: value for key, value in flatten(public(to_dict(requested))) if key.startswith(inputs)}
    if options.get("generation.engine") == "auto" and not requested.fast_paths:
        options["generation.engine"] = "own"
    # Drivers reserve slightly different amounts of the same GPU.
    conditions = {"world_size": world_size, "gpu_gib": gpu_bytes and round(gpu_bytes / 2**30), "options": options}
    if run_dir is not None:
        with suppress(OSError, ValueError, LookupError, TypeError):  # without the file, the plans are tried again
            stored = json.loads((run_dir / OUT_OF_MEMORY).read_text(encoding="utf-8"))
            if stored["version"] == VERSION and stored["conditions"] == conditions:
                return Failures(conditions, [str(phase) for phase in stored["phases"]])
    return Failures(conditions, [])


def forget_failures(run_dir: Path) -> None:
    (run_dir / OUT_OF_MEMORY).unlink(missing_ok=True)


def record_failure(run_dir: Path, failures: Failures | None, cause: BaseException, rank: int) -> RunFailed:
    """Store that the current plan has run out of memory, and return the error that this rank ends with.

    Args:
        failures: The earlier ones; None if the run has no plan.
    """
    phase = getattr(cause, PHASE, TRAINING)
    message = f"rank {rank} ran out of memory in {phase}"
    if has_result(run_dir):
        return RunFailed(message)
    if failures is None:
        options = "lower train.micro_batch_size, or set model.gradient_checkpointing=true or deepspeed=zero3"
        return RunFailed(f"{message}. Check that no other program uses the GPUs; otherwise {options}")
    own_file = run_dir / f".{OUT_OF_MEMORY}.{rank}"  # several ranks may fail at once
    write_json(own_file, {"version": VERSION, "conditions": failures.conditions, "phases": [*failures.phases, phase]})
    os.replace(own_file, run_dir / OUT_OF_MEMORY)
    return RestartRequested(message)

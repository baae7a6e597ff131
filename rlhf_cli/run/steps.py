"""The policies that a training run has stored along its way, for `evaluate.checkpoints`. Without torch."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.artifacts import is_checkpoint, read_manifest, run_of
from rlhf_cli.errors import ModelError
from rlhf_cli.schema.evaluation import EvaluationConfig
from rlhf_cli.stored_heads import read_object


class Origin(NamedTuple):
    """The training run that made a policy. step: its iteration in an RL run, and otherwise its optimizer step."""

    run_dir: Path
    step: int


def origin_of(policy: str | Path) -> Origin | None:
    """The origin of a finished training run, its model/ or a checkpoint; None for any other model."""
    place = Path(policy).expanduser()
    run_dir = None
    with suppress(ModelError):  # reported when the model is checked
        run_dir = run_of(place)
    if is_checkpoint(checkpoint := run_dir or place):
        state = read_object(checkpoint / "loop_state.json")
        loop = state.get("loop") or {}
        step = loop.get("iteration", state.get("step"))
        is_within_iteration = loop.get("tuning") is not None  # RAFT was interrupted while it trained
        return None if step is None or is_within_iteration else Origin(checkpoint.resolve().parent.parent, step)
    metrics = (read_manifest(run_dir).get("metrics") or {}) if run_dir else {}
    steps = [metrics[name] for name in ("best_iteration", "iterations", "best_step", "steps") if name in metrics]
    return Origin(run_dir.resolve(), int(steps[0])) if run_dir and steps else None


def checkpoints_of(policy: str) -> list[str] | None:
    """The checkpoints of a training run in order, except that of its model/; None if the policy is not from a run.

    A run's model/ has no checkpoints of its own.
    """
    run_dir = Path(policy).expanduser()
    origin = origin_of(policy)
    if origin is None or is_checkpoint(run_of(run_dir) or run_dir):
        return None
    stored = sorted(run_dir.glob("checkpoints/step_*"))
    return [str(Path(policy, "checkpoints", path.name)) for path in stored if origin_of(path) not in (None, origin)]


def with_checkpoints(settings: EvaluationConfig) -> list[str]:
    """All policies that are evaluated. A checkpoint that is also named keeps the place where it is named."""
    if not settings.checkpoints:
        return settings.policies
    named = {Path(policy).expanduser().resolve() for policy in settings.policies}
    policies = settings.policies[:1]
    for policy in settings.policies[1:]:
        policies += [path for path in checkpoints_of(policy) or [] if Path(path).expanduser().resolve() not in named]
        policies.append(policy)
    return policies

"""The policies of a sweep or a run, such as its checkpoints, and the step that each is from. Without torch."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.common.files import read_object, read_rows
from rlhf_cli.common.notices import has_collapsed
from rlhf_cli.common.presence import entries, is_dir, is_file
from rlhf_cli.errors import ConfigError, ModelError, Problem
from rlhf_cli.options.schema.evaluation import EvaluationConfig
from rlhf_cli.store.layout import MANIFEST, is_checkpoint, is_run
from rlhf_cli.store.locate import run_of
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.store.upgrade import upgrade_manifest

SWEEP_TABLE = "sweep.jsonl"
SWEEP_NAMES = ".sweep_names.json"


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


def with_sweep_runs(policies: Sequence[str]) -> tuple[list[str], list[str]]:
    """Replace each sweep's directory by its finished runs. Returns the policies, and notes for the user.

    Raises:
        ConfigError: A sweep has no finished run.
    """
    named = {os.path.realpath(os.path.expanduser(policy)).removesuffix("/model") for policy in policies}
    found: list[str] = []
    notes = []
    for policy in policies:
        folder = Path(os.path.expanduser(policy))
        is_sweep = any(is_file(folder / name) for name in (SWEEP_TABLE, SWEEP_NAMES))
        if not is_sweep or is_run(folder):
            found.append(policy)
            continue
        manifests = {
            str(Path(policy, name)): upgrade_manifest(read_object(folder / name / MANIFEST), folder / name)
            for name in _run_names(folder)
        }
        finished = [path for path, manifest in manifests.items() if manifest.get("status") == "complete"]
        if not finished:
            raise ConfigError(Problem("evaluate.policies", f"the sweep {policy} has no finished run; resume it first"))
        notes += [
            f"{path} is skipped, because it has failed or not finished" for path in manifests if path not in finished
        ]
        collapsed = [path for path in finished if has_collapsed(manifests[path])]
        notes += [f"{path} has collapsed; its model/ may be an early policy, or the initial one" for path in collapsed]
        if not found:
            notes.append(f"the baseline is {finished[0]}; to measure gains, name the initial policy before {policy}")
            found.append(finished.pop(0))
        found += [path for path in finished if os.path.realpath(os.path.expanduser(path)) not in named]
    return found, notes


def _run_names(sweep: Path) -> list[str]:
    """The runs in a sweep's directory. An older sweep's table may lack some of them, or it has no names."""
    names = [*read_object(sweep / SWEEP_NAMES).values()]
    if is_file(sweep / SWEEP_TABLE):
        rows, _ = read_rows(sweep / SWEEP_TABLE, lambda row: isinstance(row.get("run_dir"), str))
        names += [Path(row["run_dir"]).name for row in rows]
    return [name for name in dict.fromkeys(map(str, names)) if is_dir(sweep / name)]


def checkpoints_of(policy: str) -> list[str] | None:
    """The checkpoints of a training run in order, except that of its model/; None if the policy is not from a run.

    A run's model/ has no checkpoints of its own.
    """
    run_dir = Path(policy).expanduser()
    origin = origin_of(policy)
    if origin is None or is_checkpoint(run_of(run_dir) or run_dir):
        return None
    stored = entries(run_dir, "checkpoints/step_*")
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

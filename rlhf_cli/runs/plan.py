"""`plan_start`: what a command does with its run directory. A run executes the plan; dry runs and chains print it."""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from itertools import count
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import read_object
from rlhf_cli.common.presence import entries, exists
from rlhf_cli.errors import CheckpointError, ConfigError, Problem, RlhfError
from rlhf_cli.options.schema import STAGES, flatten
from rlhf_cli.runs.comparison import Command, RunComparison, compare, require_resumable
from rlhf_cli.runs.directory import refusal
from rlhf_cli.runs.input_files import named_inputs
from rlhf_cli.runs.inputs import Upcoming
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.decision import Action, Fact, decide
from rlhf_cli.store.judgements import has_judgements, have_judgements_changed
from rlhf_cli.store.layout import (
    CHECKPOINTS,
    JUDGEMENTS,
    MANIFEST,
    PARTIAL_PREFIX,
    PARTS,
    PARTS_VERSION,
    PARTS_VERSION_FILE,
    has_checkpoint,
    model_files,
    unnamed_checkpoints,
)
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.run_files import read_choices
from rlhf_cli.store.upgrade import MANIFEST_VERSION
from rlhf_cli.store.versions import other_lengths, set_aside_versions

# A directory with only these is empty. Another node may have been first, and a new volume has lost+found.
HARMLESS = ("logs", "lost+found")


class Step(Enum):
    START = auto()
    RESUME = auto()
    EXTEND = auto()
    REUSE = auto()
    RESTORE = auto()  # move a set-aside run back, and then resume or reuse it
    REDO = auto()  # set the run aside, and then start
    REFUSE = auto()


STATES = {
    Step.START: "new",
    Step.RESUME: "unfinished",
    Step.EXTEND: "unfinished",
    Step.REUSE: "finished",
    Step.RESTORE: "set aside",
    Step.REDO: "changed",
    Step.REFUSE: "rejected",
}


class OutdatedRun(ConfigError):
    """The inputs of a finished run have changed."""


@dataclass(frozen=True)
class StartPlan[CommandT: Command]:
    """A decision with its reasons.

    Attributes:
        command: Without the stored values of a run that it replaces, and with those of one that it restores.
        values: The config to run with.
        error: That of `Step.REFUSE`.
        restored: For `Step.RESTORE`, the plan for the set-aside run.
        keeps_content: Its result will equal the one that later stages may have read.
    """

    step: Step
    run: StoredRun
    command: CommandT
    values: dict[str, Any]
    reasons: Sequence[str] = ()
    error: ConfigError | None = None
    restored: StartPlan[CommandT] | None = None
    keeps_content: bool = False

    @property
    def state(self) -> str:
        """The word for the run in messages."""
        return "failed" if self.step is Step.REUSE and self.run.failure else STATES[self.step]

    @property
    def starts_ranks(self) -> bool:
        return (self.restored or self).step is not Step.REUSE

    @property
    def upcoming(self) -> Upcoming:
        """What later stages will find in its directory, where that differs from now."""
        place = self.run.path.resolve()
        if self.step in (Step.REFUSE, Step.REUSE):
            return {}
        if self.keeps_content:
            return {place: place}
        if self.step in (Step.START, Step.REDO):
            return {place: None}
        plan = self.restored or self
        source = plan.run.path.resolve()
        return {place: source if plan.keeps_content else None, place / CHECKPOINTS: source / CHECKPOINTS}


def plan_start[CommandT: Command](
    command: CommandT, run_dir: Path, earlier: Sequence[StartPlan[CommandT]] = ()
) -> StartPlan[CommandT]:
    """Decide what a command does, without changing anything.

    Args:
        earlier: The plans of the stages that run before it.
    """
    upcoming = {place: content for plan in earlier for place, content in plan.upcoming.items()}
    start = StartPlan(Step.START, StoredRun.open(run_dir), command, command.values)
    try:
        plan = _plan_in_place(start, upcoming)
        if command.values["resume"] == "redo" and plan.step in (Step.START, Step.REDO):
            plan = _restoring(start, upcoming) or plan
        if plan.step is Step.REDO:
            fresh = command.over(None)
            plan = replace(plan, command=fresh, values=fresh.values)
        if plan.step in (Step.REDO, Step.RESTORE):
            _require_movable(run_dir, plan.values)
        if plan.step is Step.REUSE and not plan.reasons:
            plan = replace(plan, reasons=_outdated_parents(plan, upcoming))
    except ConfigError as error:
        return replace(start, step=Step.REFUSE, error=error)
    return replace(plan, values=plan.values | {"run_dir": str(run_dir)})


def _plan_in_place[CommandT: Command](start: StartPlan[CommandT], upcoming: Upcoming) -> StartPlan[CommandT]:
    """Return the plan for the run of `start`. Raises ConfigError if the command is rejected."""
    run = start.run
    _require_usable(run, start.values["resume"])
    if not run.has_progress:
        reasons = ["an earlier start never reached a step; starting over"] if run.has_config else []
        return replace(start, reasons=reasons, keeps_content=_is_repeatable(start.values, upcoming))
    found = compare(run, start.command, upcoming)
    action = decide(found.facts)
    if action is Action.REJECT_EXTENSION:
        return _restoring_extension(start, found, upcoming)
    if action in (Action.RECREATE, Action.RECREATE_FROM_CHECKPOINT):
        _require_replaceable(run)
    step, reasons = _explain(action, found, run)
    if Fact.JUDGED in found.facts:
        reasons = _judged_reasons(found, run)
    if step in (Step.RESUME, Step.EXTEND):
        try:
            require_resumable(run, found.options.values, upcoming)
        except CheckpointError as error:
            raise refusal(str(error)) from None
    is_recreated = run.is_complete and step is not Step.REDO and not found.facts & (Fact.CHANGES | Fact.OUTDATED)
    if step in (Step.RESUME, Step.EXTEND) and (early := _early_checkpoint(run)):
        reasons.append(f"its newest checkpoint is {early.name}, so the steps after that are trained again")
        is_recreated = False
    keeps_content = step is Step.REUSE or (is_recreated and not have_judgements_changed(run.path))
    return StartPlan(step, run, start.command, found.options.values, reasons, keeps_content=keeps_content)


def _outdated_parents[CommandT: Command](plan: StartPlan[CommandT], upcoming: Upcoming) -> list[str]:
    """Return a note for each outdated run that a finished one builds on. Raises OutdatedRun unless it is to be kept.

    resume=redo does not replace such a run, since it would get the same inputs again.
    """
    run = plan.run
    inputs = [entry for entry in run.compare_inputs(plan.command.values, upcoming) if not entry.differs]
    reasons = Outdated(upcoming).reasons_among(inputs, (run.path.resolve(),))
    if reasons and plan.command.values["resume"] != "keep" and not has_judgements(run.path):
        head = f"{run.path} is finished, but builds on an outdated run. `rlhf status` lists the runs to repeat first"
        raise OutdatedRun(Problem("run_dir", "\n  - ".join([f"{head}; resume=keep accepts it as it is:", *reasons])))
    return [f"outdated, but kept: {reason}" for reason in reasons]


def _early_checkpoint(run: StoredRun) -> Path | None:
    """Return a finished run's newest checkpoint if it is not of the last step, as when it stays for another run."""
    paths = [*entries(run.path / CHECKPOINTS, "step_*"), *unnamed_checkpoints(run.path)]
    if not (run.is_complete and paths):
        return None
    newest = max(paths, key=lambda path: path.name.removeprefix(PARTIAL_PREFIX))
    unit = "iteration" if STAGES[run.config["stage"]].iterates else "step"
    last = run.manifest["metrics"].get(f"{unit}s", 0)
    return newest if read_object(newest / "loop_state.json").get("loop", {}).get(unit, last) < last else None


def _is_repeatable(values: dict[str, Any], upcoming: Upcoming) -> bool:
    """Return whether a new run is expected to equal a deleted one. Training on GPUs is not bitwise repeatable."""
    if STAGES[values["stage"]].trains:
        return False
    changing = [place for place, content in upcoming.items() if content != place]
    return not any(named.place.resolve().is_relative_to(place) for place in changing for named in named_inputs(values))


def _explain(action: Action, found: RunComparison, run: StoredRun) -> tuple[Step, list[str]]:
    """Return the step of an action with its reasons, or raise its rejection."""
    notes = _notes(found, run)
    missing = f"{run.missing_result} is missing"
    resuming = Step.EXTEND if found.increases else Step.RESUME
    match action:
        case Action.LEAVE | Action.LEAVE_OUTDATED:
            return Step.REUSE, [f"outdated, but kept: {reason}" for reason in found.outdated]
        case Action.RESUME:
            return resuming, notes
        case Action.REPEAT:
            return Step.RESUME, [*notes, str(STAGES[run.config["stage"]].repeat_note)]
        case Action.REPLACE:
            return Step.REDO, [*found.options.conflicts, *found.increases, *found.outdated] or [missing]
        case Action.RECREATE:
            return Step.START, [f"finished, but {missing}; creating it again"]
        case Action.RECREATE_FROM_CHECKPOINT:
            return resuming, [*notes, f"finished, but {missing}; creating it again from the last checkpoint"]
        case Action.REJECT_CONFIG if Fact.OTHER_STAGE in found.facts:
            raise refusal(f"{run.path} holds a run of another stage ({run.config['stage']}); use another run_dir")
        case Action.REJECT_CONFIG:
            raise _other_config(run.path, found)
        case Action.REJECT_OUTDATED:
            raise _outdated(run.path, found)
        case Action.REJECT_LOST if Fact.KEEP in found.facts and not notes:
            return Step.REUSE, [f"kept, although {missing}"]
    assert action is Action.REJECT_LOST
    lost = f"{run.path} is finished, but {missing}, and no checkpoint was kept to recreate it"
    raise refusal(f"{lost}; restore it, set resume=redo to train it again, or resume=keep to leave it")


def _judged_reasons(found: RunComparison, run: StoredRun) -> list[str]:
    """Return the reasons for a run with judgements, which stays whatever has changed."""
    reasons = _notes(found, run)
    if run.is_complete and (Fact.COMPLETE not in found.facts or Fact.LOST in found.facts):
        reasons.append(f"its results are computed again from {JUDGEMENTS}")
    if found.outdated:
        kept = f"keeps all judgements with the texts that were judged ({'; '.join(found.outdated)})"
        reasons.append(f"{kept}. To judge the new responses, use run_dir={_unused_sibling(run.path)}")
    return reasons


def _unused_sibling(run_dir: Path) -> Path:
    siblings = (Path(f"{run_dir}_{number}") for number in count(2))
    return next(path for path in siblings if not exists(path))


def _notes(found: RunComparison, run: StoredRun) -> list[str]:
    notes = [*found.options.changes.values(), *found.options.rates]
    if run.damage:
        notes.append(f"{MANIFEST} is corrupt; it is renamed to {MANIFEST}.damaged and written again")
    return notes


# --- set-aside runs


def _restoring[CommandT: Command](start: StartPlan[CommandT], upcoming: Upcoming) -> StartPlan[CommandT] | None:
    """Return the plan that restores a matching set-aside run, if there is one. It prefers finished, then newer runs."""
    versions = [StoredRun.open(path) for path in set_aside_versions(start.run.path)]
    finished = [version for version in versions if version.has_result]
    resumable = [version for version in versions if not version.is_complete and version.has_saved_work]
    for version in [*finished, *resumable]:
        with suppress(RlhfError, OSError):  # it is corrupt, or another node has just moved it
            # Without a record of the options that were set, its values could hide an omitted one.
            command = start.command.over(version.path if "given" in (read_choices(version.path) or ()) else None)
            if command.is_valid and (plan := _if_matching(start.run, version, command, upcoming)):
                return plan
    return None


def _restoring_extension[CommandT: Command](
    start: StartPlan[CommandT], found: RunComparison, upcoming: Upcoming
) -> StartPlan[CommandT]:
    """Restore the same extension, if it was set aside with the run's checkpoints. Raises ConfigError otherwise."""
    run_dir = start.run.path
    spelled = start.command.spelled
    versions = [StoredRun.open(path) for path in other_lengths(run_dir) if has_checkpoint(path)]
    for version in versions:
        with suppress(RlhfError, OSError):
            if plan := _if_matching(start.run, version, start.command, upcoming):
                return plan
    reason = f"{run_dir} is finished and kept no checkpoint (no fixed train.save_every, or `rlhf clean`);"
    if versions:
        raised = versions[0].manifest.get("extended_from", {})
        lengths = " ".join(f"{spelled(key)}={value}" for key, value in flatten(versions[0].config) if key in raised)
        reason = (
            f"its checkpoints were set aside with an extension, in {versions[0].path}; resume that with {lengths}, or"
        )
    option = spelled(STAGES[start.values["stage"]].branch_option or "model.path")
    tip = f"set resume=redo to train it again, or start from its model in another run_dir: {option}={run_dir}"
    raise ConfigError(Problem(", ".join(found.options.changes), f"cannot be increased: {reason} {tip}"))


def _if_matching[CommandT: Command](
    current: StoredRun, version: StoredRun, command: CommandT, upcoming: Upcoming
) -> StartPlan[CommandT] | None:
    """Return the plan that restores a version, if it has the command's options and inputs."""
    differences = Fact.OTHER_STAGE | Fact.CONFLICTS | Fact.CHANGES | Fact.OUTDATED | Fact.LOST
    if version.damage or compare(version, command, upcoming).facts & differences:
        return None
    restored = _plan_in_place(StartPlan(Step.START, version, command, command.values), upcoming)
    reason = f"restored from {version.path}, which has the same options and inputs"
    return StartPlan(Step.RESTORE, current, command, restored.values, [reason], restored=restored)


# --- rejections


def _require_usable(run: StoredRun, resume: str) -> None:
    with suppress(FileNotFoundError, NotADirectoryError):  # unlike `exists`, this raises for a name that is too long
        if not stat.S_ISDIR(run.path.stat().st_mode):
            raise refusal(f"{run.path} is a file")
    if not run.has_config:
        if foreign := sorted(path.name for path in entries(run.path, "[!.]*") if path.name not in HARMLESS):
            raise refusal(f"{run.path} is not empty ({', '.join(foreign[:3])} ...) and holds no run; use another one")
    elif resume == "never":
        raise refusal(f"{run.path} already holds a run; set resume=auto to resume it, or use another run_dir")
    else:
        _reject_newer_formats(run.path, run.manifest)


def _reject_newer_formats(run_dir: Path, manifest: Manifest) -> None:
    """A run that a later release wrote must not be changed by one that does not know its formats."""
    versions = {MANIFEST: (manifest.get("schema_version"), MANIFEST_VERSION)}
    with suppress(OSError, ValueError, AttributeError):
        stored = json.loads((run_dir / PARTS / PARTS_VERSION_FILE).read_text(encoding="utf-8"))
        versions[PARTS] = (stored.get("version"), PARTS_VERSION)
    for name, (version, supported) in versions.items():
        if isinstance(version, int) and version > supported:
            problem = f"{run_dir / name} has format version {version}, but this release reads up to {supported}"
            raise refusal(f"{problem}; upgrade rlhf, or use another run_dir")


def _require_replaceable(run: StoredRun) -> None:
    """Raise ConfigError if creating a model again would delete files that the user has put beside its remains."""
    own = run.manifest.get("output_files")
    folder = run.path / (run.manifest["output"] or {}).get("path", "")
    if own and (foreign := sorted(model_files(folder).keys() - own.keys())):
        problem = f"{run.missing_result} is missing, and creating it again would delete {folder / foreign[0]}"
        raise refusal(f"{problem}; move your files out of that folder")


def _require_movable(run_dir: Path, values: dict[str, Any]) -> None:
    needed = {"the working directory": Path.cwd()} | {named.option: named.place for named in named_inputs(values)}
    for name, path in needed.items():
        if path.resolve().is_relative_to(run_dir.resolve()):
            raise refusal(f"{run_dir} cannot be set aside, because {name} is in it ({path}); use another run_dir")
    if judgements := entries(run_dir, f"**/{JUDGEMENTS}"):
        problem = f"{run_dir} cannot be set aside, because {judgements[0].parent} in it has judgements"
        raise refusal(f"{problem}; move that run out of it, or use another run_dir")
    if os.path.ismount(run_dir.resolve()):
        raise refusal(f"{run_dir} cannot be set aside, because it is a mount point; use a folder in it as run_dir")


def _outdated(run_dir: Path, found: RunComparison) -> OutdatedRun:
    head = f"{run_dir} is finished, but outdated. Set resume=redo to set it aside and run it again"
    keep = "resume=keep to accept it as it is"
    if found.facts & (Fact.CHANGES | Fact.LOST):
        keep = "restore its inputs (resume=edited accepts edited code)"
    return OutdatedRun(Problem("run_dir", "\n  - ".join([f"{head}, or {keep}:", *found.outdated])))


def _other_config(run_dir: Path, found: RunComparison) -> ConfigError:
    redo = "" if Fact.JUDGED in found.facts else "set resume=redo to replace it, "
    has_only_rates = found.options.conflicts == found.options.rates
    can_resume = Fact.CHECKPOINT in found.facts or Fact.COMPLETE not in found.facts
    edited = "set resume=edited to continue at the new rate, " if has_only_rates and can_resume else ""
    advice = f"{edited}{redo}use another run_dir, or restore these options:"
    held = "judgements that were made" if Fact.JUDGED in found.facts else "a run"
    problem = f"{run_dir} holds {held} with a different config"
    return refusal("\n  - ".join([f"{problem}; {advice}", *found.options.conflicts]))

"""The run directory before the ranks start: is it new, finished, to be continued, or somebody else's?"""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import Any, Literal, NamedTuple, TextIO

import yaml

from rlhf_cli.config.choices import Origin, record_choices
from rlhf_cli.errors import ConfigError, ModelError, Problem, tell
from rlhf_cli.files import write_text
from rlhf_cli.notices import notify
from rlhf_cli.schema import STAGES, StageInfo, flatten, written
from rlhf_cli.schema.effects import length_options
from rlhf_cli.store.bases import unmark_base
from rlhf_cli.store.decision import Action, Fact, decide
from rlhf_cli.store.layout import (
    MANIFEST,
    OUT_OF_MEMORY,
    PARTS,
    PARTS_VERSION,
    PARTS_VERSION_FILE,
    has_checkpoint,
    has_parts,
)
from rlhf_cli.store.lock import lock
from rlhf_cli.store.manifest import (
    MANIFEST_VERSION,
    has_result,
    missing_result,
    read_manifest,
    update_manifest,
)
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.runs.differences import compare_options
from rlhf_cli.store.runs.inputs import ComparedInput
from rlhf_cli.store.runs.stored_run import StoredRun
from rlhf_cli.store.versions import keep_result, other_lengths


class RunStatus(NamedTuple):
    """state: `changed` is a run that resume=redo replaces; notes: what to tell the user."""

    state: Literal["new", "unfinished", "finished", "changed"]
    notes: list[str]


class Comparison(NamedTuple):
    """The facts about a stored run and a request, with the details that messages need.

    Attributes:
        changes: A note for each option that differs and calls for more work.
        conflicts: A line for each option that differs although it may not.
        outdated: A line for each input that has other content.
        damage: A note if the manifest is corrupt.
    """

    facts: Fact
    output: Path | None
    changes: dict[str, str]
    conflicts: list[str]
    outdated: list[str]
    damage: list[str]


class OutdatedRun(ConfigError):
    """The inputs of a finished run have changed."""


def default_run_dir(stage: str, recipe: str | None) -> Path:
    """runs/<stage>/<recipe>-<UTC time>."""
    stamp = datetime.now(timezone.utc).strftime("%Y%m%d-%H%M%S")
    return Path("runs") / stage / (f"{recipe}-{stamp}" if recipe else stamp)


def run_status(run_dir: Path, values: dict[str, Any], resume: str, spelled: Callable[[str], str] = str) -> RunStatus:
    """What a run directory means for this request. spelled: the name of an option in messages.

    Raises ConfigError when the directory holds something else, another config, or a run although resume=never,
    and OutdatedRun when it holds a finished run of other inputs.
    """
    if run_dir.exists() and not run_dir.is_dir():
        raise _refused(f"{run_dir} is a file")
    frozen_path = run_dir / "config.yaml"
    if not frozen_path.is_file():
        found = sorted(path.name for path in run_dir.iterdir()) if run_dir.is_dir() else []
        foreign = [name for name in found if not name.startswith(".") and name != "logs"]  # another machine was first
        if foreign:
            raise _refused(f"{run_dir} is not empty ({', '.join(foreign[:3])} ...) and holds no run; use another one")
        return RunStatus("new", [])
    if resume == "never":
        raise _refused(f"{run_dir} already holds a run; set resume=auto to resume it, or use another run_dir")
    _reject_newer_formats(run_dir, _own_manifest(run_dir)[0])
    if not StoredRun.open(run_dir).has_progress:
        return RunStatus("new", ["an earlier start never reached a step; starting over"])
    compared = compare_run(run_dir, values, resume, spelled)
    return _explain(decide(compared.facts), compared, run_dir, STAGES[values["stage"]], spelled)


def compare_run(run_dir: Path, values: dict[str, Any], resume: str, spelled: Callable[[str], str] = str) -> Comparison:
    """Gather the facts about a run that has made progress. Raises ConfigError if its config is corrupt."""
    manifest, damage = _own_manifest(run_dir)
    stage = STAGES[values["stage"]]
    stored = StoredRun.open(run_dir).config
    changes, conflicts = compare_options(run_dir, stored, values, manifest, spelled)
    output = missing_result(run_dir, manifest)
    is_complete = manifest.get("status") == "complete"
    is_lost = output is not None
    inputs = []
    if (is_complete or resume == "redo") and not conflicts:
        accepts_edits = resume == "edited" and stage.trains and bool(changes or is_lost)
        inputs = _binding(StoredRun.open(run_dir).compare_inputs(values), tuple(changes), accepts_edits)
    outdated = [_describe(entry, spelled) for entry in inputs if entry.state == "changed"]
    holds = {
        Fact.REDO: resume == "redo",
        Fact.KEEP: resume == "keep",
        Fact.TRAINS: stage.trains,
        Fact.REPEATS: stage.repeat_note,
        Fact.UPLOADS: values.get("export", {}).get("push_to_hub"),
        Fact.COMPLETE: is_complete,
        Fact.LOST: is_lost,
        Fact.CHECKPOINT: has_checkpoint(run_dir),
        Fact.PARTS: has_parts(run_dir),
        Fact.OTHER_STAGE: stored["stage"] != stage.stage,
        Fact.CONFLICTS: conflicts,
        Fact.CHANGES: changes,
        Fact.LONGER: _increases(changes, stage),
        Fact.OUTDATED: outdated,
        Fact.INPUT_MISSING: any(entry.state == "missing" for entry in inputs),
    }
    facts = Fact(sum(fact.value for fact, is_true in holds.items() if is_true))
    return Comparison(facts, output, changes, conflicts, outdated, damage)


def _binding(inputs: list[ComparedInput], changed: tuple[str, ...], accepts_edits: bool) -> list[ComparedInput]:
    """Drop the inputs that the stage itself deals with: those of changed options, and code that may be edited."""
    inputs = [entry for entry in inputs if not entry.input.option.startswith(changed)]
    return [entry for entry in inputs if not (accepts_edits and entry.input.kind == "code")]


def _increases(changes: dict[str, str], stage: StageInfo) -> list[str]:
    return [note for name, note in changes.items() if not name.startswith(stage.may_change)]


def _explain(
    action: Action, found: Comparison, run_dir: Path, stage: StageInfo, spelled: Callable[[str], str]
) -> RunStatus:
    """Put a decision into words: return the run's state with its notes, or raise the rejection."""
    notes = [*found.changes.values(), *found.damage]
    missing = f"{found.output} is missing"
    match action:
        case Action.LEAVE:
            return RunStatus("finished", [])
        case Action.LEAVE_OUTDATED:
            return RunStatus("finished", [f"outdated, but kept: {reason}" for reason in found.outdated])
        case Action.RESUME:
            return RunStatus("unfinished", notes)
        case Action.REPEAT:
            return RunStatus("unfinished", [*notes, str(stage.repeat_note)])
        case Action.REPLACE:
            reasons = [*found.conflicts, *_increases(found.changes, stage), *found.outdated]
            return RunStatus("changed", reasons or [missing])
        case Action.RECREATE:
            return RunStatus("new", [f"finished, but {missing}; creating it again"])
        case Action.RECREATE_FROM_CHECKPOINT:
            notes.append(f"finished, but {missing}; creating it again from the last checkpoint")
            return RunStatus("unfinished", notes)
        case Action.REJECT_CONFIG:
            raise _other_config(run_dir, found.conflicts, stage.stage)
        case Action.REJECT_OUTDATED:
            raise _outdated(run_dir, found.outdated, can_keep=not found.facts & (Fact.CHANGES | Fact.LOST))
        case Action.REJECT_LOST:
            lost = f"{run_dir} is finished, but {missing}, and no checkpoint was kept to recreate it"
            raise _refused(f"{lost}; restore it, or use another run_dir")
        case Action.REJECT_EXTENSION:
            reason = _why_not_extendable(run_dir, stage, spelled)
            raise ConfigError(Problem(", ".join(found.changes), f"cannot be increased: {reason}"))


def _why_not_extendable(run_dir: Path, stage: StageInfo, spelled: Callable[[str], str]) -> str:
    tip = f"start from its model in another run_dir: {spelled(stage.branch_option or 'model.path')}={run_dir}"
    if version := next(filter(has_checkpoint, other_lengths(run_dir)), None):
        raised = read_manifest(version).get("extended_from", {})
        lengths = " ".join(
            f"{spelled(key)}={value}" for key, value in flatten(StoredRun.open(version).config) if key in raised
        )
        return f"its checkpoints were set aside with an extension, in {version}; resume that with {lengths}, or {tip}"
    return f"{run_dir} is finished and kept no checkpoint (no fixed train.save_every, or `rlhf clean`); {tip}"


def _refused(message: str) -> ConfigError:
    return ConfigError(Problem("run_dir", message))


def _describe(entry: ComparedInput, spelled: Callable[[str], str]) -> str:
    return f"{spelled(entry.input.option)}: {entry.input.path} has changed"


def _outdated(run_dir: Path, reasons: list[str], can_keep: bool) -> OutdatedRun:
    head = f"{run_dir} is finished, but outdated. Set resume=redo to set it aside and run it again"
    keep = "resume=keep to accept it as it is" if can_keep else "restore its inputs (resume=edited accepts edited code)"
    return OutdatedRun(Problem("run_dir", "\n  - ".join([f"{head}, or {keep}:", *reasons])))


def _other_config(run_dir: Path, conflicts: list[str], stage: str) -> ConfigError:
    redo = "set resume=redo to replace it, " if StoredRun.open(run_dir).config["stage"] == stage else ""
    advice = f"{redo}use another run_dir, or leave these options unset to keep their values:"
    return _refused("\n  - ".join([f"{run_dir} holds a run with a different config; {advice}", *conflicts]))


def _own_manifest(run_dir: Path) -> tuple[Manifest, list[str]]:
    """(the manifest, what to tell the user). A damaged one is no more in the way than a missing one, which is {}."""
    try:
        return read_manifest(run_dir), []
    except ModelError:
        return {}, [f"{MANIFEST} is corrupt; it is renamed to {MANIFEST}.damaged and written again"]


def _reject_newer_formats(run_dir: Path, manifest: Manifest) -> None:
    """A run that a later release wrote must not be changed by one that does not know its formats."""
    versions = {MANIFEST: (manifest.get("schema_version"), MANIFEST_VERSION)}
    with suppress(OSError, ValueError, AttributeError):
        stored = json.loads((run_dir / PARTS / PARTS_VERSION_FILE).read_text(encoding="utf-8"))
        versions[PARTS] = (stored.get("version"), PARTS_VERSION)
    for name, (version, supported) in versions.items():
        if isinstance(version, int) and version > supported:
            problem = f"{run_dir / name} has format version {version}, but this release reads up to {supported}"
            raise _refused(f"{problem}; upgrade rlhf, or use another run_dir")


# --- taking it


def acquire(run_dir: Path, state: str, values: dict[str, Any], origin: Origin | None = None) -> TextIO:
    """Take a run directory for a start in this state and write its config.yaml. Returns its lock, see there.

    Raises ConfigError when another process has it, or when it cannot be written to.
    """
    try:
        run_dir.mkdir(parents=True, exist_ok=True)
        held = lock(run_dir)
        manifest, damage = _own_manifest(run_dir)
        if damage:
            (run_dir / MANIFEST).rename(run_dir / f"{MANIFEST}.damaged")
        if state == "new":  # what a start that never reached a step has left would be in the way
            unmark_base(manifest)
            for name in ("tokenizer", "checkpoints", "tensorboard"):
                shutil.rmtree(run_dir / name, ignore_errors=True)
            for name in (MANIFEST, OUT_OF_MEMORY):
                (run_dir / name).unlink(missing_ok=True)
        elif manifest:
            _reopen(run_dir, manifest, values)
        freeze(run_dir, values)
        record_choices(run_dir, origin, is_new=state == "new")
        return held
    except OSError as error:
        raise _refused(f"{run_dir} cannot be written to ({error}); free some space or use another directory") from None


def _reopen(run_dir: Path, manifest: Manifest, values: dict[str, Any]) -> None:
    """Prepare a run for more work. If it is extended, keep its finished result and record its length so far."""
    before = dict(flatten(StoredRun.open(run_dir).config))
    raised = [
        key
        for key, value in flatten(values)
        if key in length_options(STAGES[values["stage"]].config) and value != before.get(key)
    ]
    if raised and has_result(run_dir):
        try:
            tell(f"{run_dir}: its finished result is kept in {keep_result(run_dir)}")
        except OSError as error:
            consequence = "the extension overwrites its model when it finishes"
            notify("write_failed", f"no copy of {run_dir} could be kept ({error}); {consequence}")
    if raised:
        lengths = manifest["extended_from"]
        update_manifest(run_dir, extended_from=lengths | {key: [*lengths.get(key, []), before[key]] for key in raised})
    if manifest.get("status") == "complete":  # were this left to the ranks, an early end would leave it complete
        update_manifest(run_dir, status="running")


def freeze(run_dir: Path, values: dict[str, Any]) -> Path:
    """Write config.yaml, complete or not at all, with references for what comes from the environment. Returns its
    path."""
    path = run_dir / "config.yaml"
    write_text(path, yaml.safe_dump(written(values), sort_keys=False, allow_unicode=True))
    return path

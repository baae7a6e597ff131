"""The run directory before the ranks start: is it new, finished, to be continued, or somebody else's?"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime, timezone
from itertools import count
from pathlib import Path
from typing import Any, Literal, NamedTuple, TextIO

import yaml

from rlhf_cli.artifacts import CALL_OPTIONS
from rlhf_cli.config.choices import Origin, record_choices
from rlhf_cli.config.stored import read_stored
from rlhf_cli.errors import ConfigError, ModelError, Problem
from rlhf_cli.files import write_text
from rlhf_cli.notices import notify
from rlhf_cli.run.outdated import ComparedInput, compare_request, with_current_paths
from rlhf_cli.runtime.inputs import named_inputs
from rlhf_cli.schema import STAGES, flatten, public, written
from rlhf_cli.schema.stages.info import applying
from rlhf_cli.schema.stages.ppo import LAG_CAP
from rlhf_cli.store.layout import (
    EXPORT_RECORD,
    JUDGEMENTS,
    MANIFEST,
    OLD_PARTS,
    OUT_OF_MEMORY,
    PARTS,
    PARTS_VERSION,
    PARTS_VERSION_FILE,
    REPLACED,
    has_iterations,
)
from rlhf_cli.store.manifest import MANIFEST_VERSION, read_manifest, update_manifest, with_derived_values

# Prefixes of the shared options that may differ on resume, because they do not change the result. A stage's own are in
# its StageInfo.
MAY_DIFFER = (
    "run_dir", "resume", "launch.", "logging.", "deepspeed.", "model.gradient_checkpointing", "model.tiled_mlp",
    "train.micro_batch_size", "train.save_every", "train.keep_checkpoints", "data.cache_dir",
    "train.micro_batch_tokens", "train.share_prompts", "train.sequence_parallel", "reward.batch_size",
    "data.max_row_mb", "data.image_dir", "data.image_urls", "data.max_image_megapixels",
    "generation.batch_size", "generation.refill", "generation.engine", "generation.vllm.",
    "environment.timeout", "environment.max_concurrent", "model.compile", "model.varlen_attention",
    "lora.factored_experts",
)  # fmt: skip
MAY_GROW = (
    "train.max_steps",
    "train.epochs",
    *(f"{stage.stage}.num_iterations" for stage in STAGES.values() if stage.iterates),
)
# What flock(2) says on file systems without it: Lustre mounted without -o flock, some of NFS and FUSE.
NO_LOCKS = (errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOLCK)


class RunStatus(NamedTuple):
    """state: `changed` is a run that resume=redo replaces; notes: what to tell the user."""

    state: Literal["new", "unfinished", "finished", "changed"]
    notes: list[str]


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
    manifest, damage = _own_manifest(run_dir)
    _reject_newer_formats(run_dir, manifest)
    complete, checkpoints = manifest.get("status") == "complete", any((run_dir / "checkpoints").glob("step_*"))
    if not has_progress(run_dir):
        return RunStatus("new", ["an earlier start never reached a step; starting over"])
    stage = STAGES[values["stage"]]
    stored = read_stored(run_dir)
    changes, conflicts = _differences(run_dir, stored, values, manifest, spelled)
    if conflicts and (resume != "redo" or stored["stage"] != stage.stage):
        raise _other_config(run_dir, conflicts, stage.stage)
    output = run_dir / str((manifest.get("output") or {}).get("path", ""))
    is_lost = complete and not (output.is_file() or (output.is_dir() and any(output.iterdir())))
    # The stage itself deals with inputs that are named by an option that has changed.
    compares = (complete or resume == "redo") and not conflicts
    compared = compare_request(run_dir, manifest, values, stored) if compares else []
    compared = [entry for entry in compared if not entry.input.option.startswith(tuple(changes))]
    if resume == "edited" and stage.trains and (changes or is_lost):  # it resumes, and the ranks record the edit
        compared = [entry for entry in compared if entry.input.kind != "code"]
    outdated = [_describe(entry, spelled) for entry in compared if entry.state == "changed"]
    if resume == "redo":
        # An extended run differs from a new one, whose learning rate schedule has the new length from its start.
        grown = [note for name, note in changes.items() if not name.startswith(stage.may_change)]
        missing = [f"{output} is missing"] if is_lost and stage.trains and not checkpoints else []
        if reasons := [*conflicts, *grown, *outdated, *missing]:
            return RunStatus("changed", reasons)
    if outdated and (stage.trains or not is_lost):
        if resume == "keep" and not (changes or is_lost):
            return RunStatus("finished", [f"outdated, but kept: {reason}" for reason in outdated])
        if stage.trains or not (stage.repeat_note or changes):  # the others make again what is affected
            raise _outdated(run_dir, outdated, can_keep=not (changes or is_lost))
    uploads = values.get("export", {}).get("push_to_hub")  # which must not be skipped silently
    can_repeat = changes or uploads or outdated or all(entry.state != "missing" for entry in compared)
    if is_lost:
        if not stage.trains:
            return RunStatus("new", [f"finished, but {output} is missing; creating it again"])
        if not checkpoints:
            lost = f"{run_dir} is finished, but {output} is missing, and no checkpoint was kept to recreate it"
            raise _refused(f"{lost}; restore it, or use another run_dir")
        damage.append(f"finished, but {output} is missing; creating it again from the last checkpoint")
    elif complete and stage.repeat_note and can_repeat:
        damage.append(stage.repeat_note)
    elif complete and not changes:
        return RunStatus("finished", [])
    elif complete and not (checkpoints or _keeps_parts(run_dir)):
        keys = ", ".join(changes)
        tip = f"start from its model in another run_dir: {spelled(stage.branch_option or 'model.path')}={run_dir}"
        finished = f"{run_dir} is finished and kept no checkpoint (no fixed train.save_every, or `rlhf clean`)"
        raise ConfigError(Problem(keys, f"cannot be increased: {finished}; {tip}"))
    return RunStatus("unfinished", [*changes.values(), *damage])


def has_progress(run_dir: Path) -> bool:
    """Whether a directory holds a run that is bound to its config.

    A first start that failed on its data or its model is not, so that the corrected command can take its place.
    """
    if not (run_dir / "config.yaml").is_file():
        return False
    metrics = run_dir / "metrics.jsonl"
    return (
        _own_manifest(run_dir)[0].get("status") == "complete"
        or any((run_dir / "checkpoints").glob("step_*"))
        or (metrics.is_file() and metrics.stat().st_size > 0)
        or has_iterations(run_dir)
        or _keeps_parts(run_dir)
    )


def _refused(message: str) -> ConfigError:
    return ConfigError(Problem("run_dir", message))


def _describe(entry: ComparedInput, spelled: Callable[[str], str]) -> str:
    return f"{spelled(entry.input.option)}: {entry.input.path} has changed"


def _outdated(run_dir: Path, reasons: list[str], can_keep: bool) -> OutdatedRun:
    head = f"{run_dir} is finished, but outdated. Set resume=redo to set it aside and run it again"
    keep = "resume=keep to accept it as it is" if can_keep else "restore its inputs (resume=edited accepts edited code)"
    return OutdatedRun(Problem("run_dir", "\n  - ".join([f"{head}, or {keep}:", *reasons])))


def _other_config(run_dir: Path, conflicts: list[str], stage: str) -> ConfigError:
    redo = "set resume=redo to replace it, " if read_stored(run_dir)["stage"] == stage else ""
    advice = f"{redo}use another run_dir, or leave these options unset to keep their values:"
    return _refused("\n  - ".join([f"{run_dir} holds a run with a different config; {advice}", *conflicts]))


def _own_manifest(run_dir: Path) -> tuple[dict[str, Any], list[str]]:
    """(the manifest, what to tell the user). A damaged one is no more in the way than a missing one, which is {}."""
    try:
        return read_manifest(run_dir), []
    except ModelError:
        return {}, [f"{MANIFEST} is corrupt; it is renamed to {MANIFEST}.damaged and written again"]


def _keeps_parts(run_dir: Path) -> bool:
    """Whether a part of the work stays done, whatever is added."""
    stored = (path for folder in (PARTS, OLD_PARTS) for path in (run_dir / folder).glob("*/**/*"))
    return any(path.is_file() for path in stored) or any(
        (run_dir / name).is_file() for name in (JUDGEMENTS, EXPORT_RECORD)
    )


def _reject_newer_formats(run_dir: Path, manifest: dict[str, Any]) -> None:
    """A run that a later release wrote must not be changed by one that does not know its formats."""
    versions = {MANIFEST: (manifest.get("schema_version"), MANIFEST_VERSION)}
    with suppress(OSError, ValueError, AttributeError):
        stored = json.loads((run_dir / PARTS / PARTS_VERSION_FILE).read_text(encoding="utf-8"))
        versions[PARTS] = (stored.get("version"), PARTS_VERSION)
    for name, (version, supported) in versions.items():
        if isinstance(version, int) and version > supported:
            problem = f"{run_dir / name} has format version {version}, but this release reads up to {supported}"
            raise _refused(f"{problem}; upgrade rlhf, or use another run_dir")


def _differences(
    run_dir: Path, stored: dict[str, Any], new: dict[str, Any], manifest: dict[str, Any], spelled: Callable[[str], str]
) -> tuple[dict[str, str], list[str]]:
    """(option -> a note for the user, for each allowed change; a line for each other option that differs).

    Texts are compared as they are with the variables of now: a new token in one of them is no other config. Paths are
    compared by their content.
    """
    before = _compared(with_derived_values(with_current_paths(run_dir, manifest, stored, new), manifest))
    after = _compared(with_derived_values(new, manifest))
    stage = STAGES[new["stage"]]
    may_differ = (*MAY_DIFFER, *applying(stage.may_differ, after))
    problems: list[str] = []
    notes = {}
    for key in sorted(before.keys() | after.keys()):
        absent = "unset" if "_kwargs." in key else None  # None is not the default of a user's function
        was, now = before.get(key, absent), after.get(key, absent)
        # vLLM's arguments can change the responses, and these stages would keep the old ones. They also store their
        # scores under a name that depends on reward.batch_size.
        is_bound = key.startswith(("generation.vllm.arguments", "reward.batch_size")) and not stage.trains
        if was == now or (key.startswith(may_differ) and not is_bound) or (not was and not now and {} in (was, now)):
            continue
        name = spelled(key)
        if key in MAY_GROW and isinstance(was, int | float) and isinstance(now, int | float) and now > was:
            notes[name] = f"{name} is increased from {was} to {now}"
        elif key.startswith(stage.may_change):
            notes[key] = f"{key} has changed; {stage.change_note}"
        else:
            problems += _describe_change(name, was, now, run_dir)
    return notes, problems


def _describe_change(name: str, was: Any, now: Any, run_dir: Path) -> Iterator[str]:
    """A line for each single value that differs, also within a list and its sections."""
    if was == now:
        return
    are_lists = isinstance(was, list) and isinstance(now, list)
    if are_lists and len(was) == len(now):
        for index, pair in enumerate(zip(was, now, strict=True)):
            yield from _describe_change(f"{name}[{index}]", pair[0], pair[1], run_dir)
    elif are_lists and any(isinstance(entry, dict) for entry in [*was, *now]):
        yield f"{name}: the number of entries was {len(was)} in this run, now {len(now)}"
    elif isinstance(was, dict) and isinstance(now, dict):
        for key in was | now:
            yield from _describe_change(f"{name}.{key}", was.get(key, "unset"), now.get(key, "unset"), run_dir)
    elif public(was) == public(now):
        advice = f"If only an access token has changed, update it in {run_dir / 'config.yaml'} too"
        reference = "a token given as ${oc.env:NAME} may change at any time"
        yield f"{name}: a URL has a different query than in this run. {advice}; {reference}"
    else:
        yield f"{name}: was {public(was)!r} in this run, now {public(now)!r}"


def _compared(values: dict[str, Any]) -> dict[str, Any]:
    """The options by full name, without those of reward sources that may differ, and with a lag's default cap."""
    flat = dict(flatten(values))
    if isinstance(sources := flat.get("reward.sources"), list):
        flat["reward.sources"] = [source | dict.fromkeys(CALL_OPTIONS) for source in sources]
    if flat.get("ppo.lag"):
        flat["ppo.importance_cap"] = flat.get("ppo.importance_cap") or LAG_CAP
    return flat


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
            for name in ("tokenizer", "checkpoints", "tensorboard"):
                shutil.rmtree(run_dir / name, ignore_errors=True)
            for name in (MANIFEST, OUT_OF_MEMORY):
                (run_dir / name).unlink(missing_ok=True)
        elif manifest.get("status") == "complete":
            # It has grown, or lost its model. Were this left to the ranks, an early end would leave it "complete".
            update_manifest(run_dir, status="running")
        freeze(run_dir, values)
        record_choices(run_dir, origin, is_new=state == "new")
        return held
    except OSError as error:
        raise _refused(f"{run_dir} cannot be written to ({error}); free some space or use another directory") from None


def set_aside(run_dir: Path, values: dict[str, Any]) -> Path | None:
    """Move a changed run to .replaced/NAME.N beside it, and return that path; None if another process was first.

    Raises ConfigError when the run is in use or cannot be moved.
    """
    place = run_dir.resolve()  # a link stays, and leads to the new run
    aside = aside_path(run_dir, values)
    try:
        with lock(run_dir) as held:
            is_same_directory = os.path.samestat(os.fstat(held.fileno()), (place / ".lock").stat())
            if not is_same_directory or run_status(run_dir, values, "redo").state != "changed":
                return None
            aside.parent.mkdir(exist_ok=True)
            place.rename(aside)
            place.mkdir(exist_ok=True)
    except OSError as error:
        raise _refused(f"{run_dir} cannot be moved to {aside} ({error}); use another run_dir") from None
    return aside


def aside_path(run_dir: Path, values: dict[str, Any]) -> Path:
    """Where `set_aside` puts a run. Raises ConfigError if the new run needs something inside it."""
    place = run_dir.resolve()
    needed = {"the working directory": Path.cwd()} | {named.option: named.place for named in named_inputs(values)}
    for name, path in needed.items():
        if path.resolve().is_relative_to(place):
            raise _refused(f"{run_dir} cannot be set aside, because {name} is in it ({path}); use another run_dir")
    return next(
        path for number in count(1) if not (path := place.parent / REPLACED / f"{place.name}.{number}").exists()
    )


def freeze(run_dir: Path, values: dict[str, Any]) -> Path:
    """Write config.yaml, complete or not at all, with references for what comes from the environment. Returns its
    path."""
    path = run_dir / "config.yaml"
    write_text(path, yaml.safe_dump(written(values), sort_keys=False, allow_unicode=True))
    return path


def lock(run_dir: Path, node: int = 0) -> TextIO:
    """Keep other processes out of a run directory for as long as the returned file is open.

    node: the number of this machine, where the same command runs on several; there is one process for each.

    Where the file system knows no locks nobody is kept out; a warning says so.
    """
    file = (run_dir / (f".lock_{node}" if node else ".lock")).open("a+")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.seek(0)
        holder = file.read().strip() or "unknown"
        raise _refused(f"{run_dir} is in use by another rlhf process (pid {holder})") from None
    except OSError as error:
        if error.errno not in NO_LOCKS:
            raise
        notify("unguarded", f"{run_dir} cannot be locked ({error.strerror}); make sure that no other process uses it")
    file.truncate(0)
    file.write(str(os.getpid()))
    file.flush()
    return file

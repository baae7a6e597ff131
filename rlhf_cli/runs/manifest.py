"""manifest.json: what a run is, what it was made from, and what it made. The hand-over between stages."""

from __future__ import annotations

import importlib.metadata
import json
import logging
import os
import subprocess
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from hashlib import sha256
from pathlib import Path
from typing import Any

from rlhf_cli import __version__
from rlhf_cli.common.files import digest_file, digest_tree, write_json
from rlhf_cli.common.notices import Handler, stored_notices
from rlhf_cli.common.presence import exists, is_dir
from rlhf_cli.errors import CheckpointError, ModelError
from rlhf_cli.options.schema import STAGES, flatten, public, split_function
from rlhf_cli.options.schema.source_types import GRADING
from rlhf_cli.runs.input_files import (
    IMPORTED,
    RecordedInput,
    as_entry,
    differs,
    record_inputs,
    recorded_inputs,
)
from rlhf_cli.runs.upgrade import with_all_code
from rlhf_cli.runs.variables import variable_digests
from rlhf_cli.store.artifacts import Artifact, find
from rlhf_cli.store.bases import mark_base
from rlhf_cli.store.judgements import has_judgements
from rlhf_cli.store.layout import MANIFEST, has_checkpoint, has_iterations
from rlhf_cli.store.manifest import read_manifest, update_manifest, utc_now
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.upgrade import MANIFEST_VERSION, dated_options

PACKAGES = ("torch", "transformers", "datasets", "peft", "deepspeed", "hydra-core")

log = logging.getLogger(__name__)


def begin(run_dir: Path, config: dict[str, Any], world_size: int) -> Manifest:
    """Write the manifest of a new or resumed run, with the status `running` and the time of its first start.

    Raises:
        CheckpointError: See `accept_code_edits`.
    """
    old = read_manifest(run_dir)
    parent_runs = parents(config)
    is_resumed = has_checkpoint(run_dir) or has_iterations(run_dir)
    # Entries taken from `resumed` are reset when a run starts over; those taken from `old` are kept.
    resumed: Manifest = old if is_resumed else {}
    started = old.get("started") or utc_now()
    adapter = _start_adapter(config)

    # Partial results are discarded when an input changes, but checkpoints and judgements stay.
    keeps_inputs = is_resumed or has_judgements(run_dir)
    earlier = recorded_inputs(run_dir, old) if keeps_inputs else {}
    records = record_inputs(config, earlier)
    edits = accept_code_edits(run_dir, config, old, records, is_resumed)

    manifest: Manifest = {
        "schema_version": MANIFEST_VERSION,
        "stage": config["stage"],
        "status": "running",
        "output": None,
        "base_model": config.get("model", {}).get("path") if adapter is None else adapter.base,
        "base_digest": _base_digest(config, parent_runs) if adapter is None else _adapter_base_digest(adapter),
        "commits": old.get("commits", {}),  # of models on the hub, see training/run/revisions.py
        "lengths": old.get("lengths", {}),
        "derived": old.get("derived", {}),
        "automatic": old.get("automatic", []),
        "measurements": old.get("measurements", {}),
        "template": resumed.get("template"),  # see training/run/data/first_template.py
        "template_options": resumed.get("template_options"),
        "trained_on": resumed.get("trained_on"),
        "parents": parent_runs,
        "inputs": inputs(config, parent_runs),
        "made_from": as_entry(run_dir, _as_first_read(earlier, records), variable_digests(config)),
        "input_runs": old.get("input_runs", {}) if is_resumed else _input_runs(records),
        "reward": None,
        "data": old.get("data", []),
        "data_changes": resumed.get("data_changes", []),  # see training/run/data/record.py
        "code_changes": [*(resumed.get("code_changes") or []), *edits],  # see training/run/edited_code.py
        "labels": resumed.get("labels"),  # of a classifier
        "token_rows": resumed.get("token_rows"),  # see training/run/model/untrained_tokens.py
        "grading": (old if config["stage"] == "score" else resumed).get("grading", dict(GRADING)),  # of stored scores
        "metrics": {},
        "alarms": [],  # a resumed run gets its earlier ones from its checkpoint or its partial results
        "world_size": world_size,
        "seed": _seed(config),
        "versions": _package_versions(),
        "git_commit": git_commit(),
        "project": old.get("project") if is_resumed else project_commit(),
        "command": _command(run_dir),
        "records_imports": True,
        "started": started,
        "template_time": old.get("template_time") or _local_time(started),  # see data/render/clock.py
        "started_by": _started_by(config, old, is_resumed),
        "finished": None,
        "config_digest": sha256(json.dumps(public(config), sort_keys=True).encode()).hexdigest(),
        "dated_options": dated_options(STAGES[config["stage"]].config),
    }
    manifest |= _history(old)
    if resumed.get("conventions"):
        manifest["conventions"] = resumed["conventions"]
    if "fitted_head" in resumed:  # a reward model's verdict reads it
        manifest["fitted_head"] = resumed["fitted_head"]
    write_json(run_dir / MANIFEST, manifest)
    if base := _local_lora_base(config):
        mark_base(base, run_dir, manifest)
    return manifest


def accept_code_edits(
    run_dir: Path, config: dict[str, Any], old: Manifest, records: dict[str, RecordedInput], is_resumed: bool
) -> list[dict[str, Any]]:
    """Return the new entries of `code_changes`. A run that starts over has none, and gets a notice instead.

    Raises:
        CheckpointError: The code of a resumed run has changed, and resume=edited is not set.
    """
    if not is_resumed and "train" not in config:
        return []
    edits = _edited_code(with_all_code(run_dir, old, records), records)
    if not edits:
        return []
    if not is_resumed:  # as after a restart for lack of memory
        changed = ", ".join(dict.fromkeys(edit["path"] for edit in edits))
        log.info("%s has changed since the last start; training starts over with the new code", changed)
        return []
    if config.get("resume") != "edited":
        problem = f"{edits[0]['path']} has changed since {run_dir} was started from it"
        advice = "set resume=edited to continue with the new code, or resume=redo to start over; or restore it"
        raise CheckpointError(f"{problem}; {advice}")
    return edits


def _started_by(config: dict[str, Any], old: Manifest, is_resumed: bool) -> str | None:
    """Return the release that started the run, or this release if the run keeps none of its results."""
    # Stages that do not train keep their partial results instead of checkpoints.
    keeps_partial_results = bool(old) and "train" not in config
    if is_resumed or keeps_partial_results:
        return old.get("started_by")
    return __version__


def _seed(config: dict[str, Any]) -> int | None:
    section = config.get("train") or config.get(config["stage"]) or {}
    return section.get("seed")


def _package_versions() -> dict[str, str]:
    return {"rlhf-cli": __version__} | {package: importlib.metadata.version(package) for package in PACKAGES}


def _history(old: Manifest) -> Manifest:
    """Return the entries that commands have added between the starts of a run."""
    history: Manifest = {}
    if old.get("extended_from"):
        history["extended_from"] = old["extended_from"]
    if old.get("rate_changes"):
        history["rate_changes"] = old["rate_changes"]
    if "restored" in old:
        history["restored"] = old["restored"]
    return history


def _input_runs(records: dict[str, RecordedInput]) -> dict[str, str]:
    """Return when the run of each input was started, which tells it from other versions once its files are gone."""
    runs = {option: record.input.run_dir for option, record in records.items()}
    return {option: read_manifest(run).get("started", "") for option, run in runs.items() if run}


def notice_handler(run_dir: Path, show: Callable[[str], None]) -> Handler:
    """Return a handler that adds notices to the manifest, beginning with those that other processes have left."""
    run_dir = run_dir.absolute()  # a thread may notify while the user's code has changed directory
    handler = Handler(show, run_dir, lambda entries: update_manifest(run_dir, alarms=entries))
    handler.restore(stored_notices(read_manifest(run_dir)))
    handler.collect()
    handler.save()
    return handler


def _edited_code(earlier: dict[str, RecordedInput], now: dict[str, RecordedInput]) -> list[dict[str, Any]]:
    """Entries of `code_changes` for the Python files that differ from those of the last start."""
    edits = []
    others = []  # modules that have appeared or vanished, which the edit of an importing file explains
    for option, (named, files) in (earlier | now).items():
        if named.kind != "code":
            continue
        path = named.place.resolve()
        (digest,) = (stamp["digest"] for stamp in files.values())
        edit = {"option": option, "path": str(path), "time": utc_now(), "step": None}
        if IMPORTED in option and (option in earlier) != (option in now):
            others.append(edit | {"before": None, "after": None, "after" if option in now else "before": digest})
        elif option in earlier:
            (before,) = (stamp["digest"] for stamp in earlier[option].files.values())
            if before != digest:
                edits.append(edit | {"before": before, "after": digest})
    return edits or others


def _as_first_read(earlier: dict[str, RecordedInput], now: dict[str, RecordedInput]) -> dict[str, RecordedInput]:
    """A run that resumes although an input has changed is still made from the earlier one, and so ends up outdated."""
    records = {option: record for option, record in earlier.items() if IMPORTED not in option} | now
    for option, (named, files) in now.items():
        if option in earlier and named.kind != "code" and differs(named.kind, earlier[option].files, files):
            records[option] = RecordedInput(named, earlier[option].files)
    return records


def parents(config: dict[str, Any]) -> list[dict[str, str]]:
    """The runs that a config builds on, each with its role and the digest of its model; the role of the model that is
    trained is what its run holds (policy, reward)."""
    found = []
    named = [(None, config.get("model", {}).get("path")), *_named_beside(config)]
    for role, path in dict.fromkeys(named):  # two reward sources may read the same model
        run_dir = Path(path or "").expanduser()
        output = read_manifest(run_dir).get("output") if path else None
        if output:
            digest = digest_tree(run_dir / output["path"])
            found.append({"role": role or output["kind"], "run_dir": str(run_dir.resolve()), "digest": digest})
    return found


def inputs(config: dict[str, Any], found: list[dict[str, str]]) -> dict[str, str]:
    """path: digest of the models and files that a run reads beside its own model and that no run made (found: its
    parents). Only of stages that train and go on from checkpoints; `rlhf score` looks after its sources itself."""
    if "train" not in config:
        return {}
    of_runs = {entry["run_dir"] for entry in found}
    paths = {Path(path).expanduser().resolve() for _, path in _named_beside(config) if path}
    if adapter := _start_adapter(config):
        paths.add(Path(adapter.path).resolve())
    return {
        str(path): digest_tree(path) if is_dir(path) else digest_file(path)
        for path in sorted(paths)
        if exists(path) and str(path) not in of_runs  # what does not exist is a hub id
    }


def git_commit() -> str | None:
    """The commit of the checkout this package runs from, or None for an installed package, even inside another one's
    checkout."""
    package = Path(__file__).resolve().parents[1]
    lines = _git(package, "rev-parse", "--show-toplevel", "HEAD")
    return lines[1] if lines and Path(lines[0]).resolve() == package.parent else None


def project_commit() -> dict[str, Any] | None:
    """The commit of the working directory, and whether a tracked file differs from it; None without a commit."""
    if not (lines := _git(Path.cwd(), "rev-parse", "HEAD")):
        return None
    return {"commit": lines[0], "dirty": bool(_git(Path.cwd(), "status", "--porcelain", "--untracked-files=no"))}


def _git(folder: Path, *arguments: str) -> list[str]:
    """The lines that git prints; [] if it fails or is not installed."""
    command = ["git", "--no-optional-locks", "-C", str(folder), *arguments]
    with suppress(OSError, subprocess.CalledProcessError):
        return os.fsdecode(subprocess.run(command, capture_output=True, check=True).stdout).splitlines()
    return []


def _command(run_dir: Path) -> str | None:
    """The command that started the run, which config/choices.py has left for the ranks."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        return str(json.loads((run_dir / "choices.json").read_text(encoding="utf-8"))["line"])
    return None


def _local_time(time: str) -> str:
    """A time as this node's clock shows it. transformers gives templates the local time, without a time zone."""
    return datetime.fromisoformat(time).astimezone().replace(tzinfo=None).isoformat()


def _named_beside(config: dict[str, Any]) -> list[tuple[str, str | None]]:
    """(role, path) of what is read beside the model that is trained."""
    named = [("reward", source["path"]) for source in config.get("reward", {}).get("sources", [])]
    settings = dict(flatten(config))
    stage = STAGES[config["stage"]]
    functions = map(split_function, stage.custom_functions(settings).values())
    named += [("function", function.file) for function in functions if function]
    for option, role, keywords in stage.model_inputs:
        value = settings.get(option)
        paths = value if isinstance(value, list) else [value]
        named += [(role, path) for path in paths if path not in keywords]
    return named


def _start_adapter(config: dict[str, Any]) -> Artifact | None:
    """The adapter that a training run starts from, if model.path names one. The run's base is then the adapter's."""
    path = config.get("model", {}).get("path")
    if "train" not in config or not path:
        return None
    with suppress(ModelError):  # reported when the model is loaded
        found = find(path)
        return found if found.is_adapter else None
    return None


def _local_lora_base(config: dict[str, Any]) -> Path | None:
    """Return the folder of the full model on which a run trains an adapter, unless it is on the Hub."""
    path = config.get("model", {}).get("path")
    if not (path and config.get("lora", {}).get("enabled")):
        return None
    with suppress(ModelError):  # reported when the model is loaded
        found = find(path)
        base = Path(found.base or found.path)
        return base if is_dir(base) else None
    return None


def _adapter_base_digest(adapter: Artifact) -> str | None:
    """Digest of an adapter's local base. Raises ModelError if the base has changed since the adapter was trained."""
    base = Path(str(adapter.base))
    digest = digest_tree(base) if adapter.base and is_dir(base) else None
    if digest and not adapter.has_base(base):
        raise ModelError(f"model.path: {base} has changed since {adapter.named} was trained on it; restore it")
    return digest


def reads_model_again(config: dict[str, Any]) -> bool:
    """Return whether a run needs its initial model when it resumes: for frozen weights, or as the reference."""
    mode = config.get("model", {}).get("trainable", {}).get("mode", "all")
    return bool(config.get("lora", {}).get("enabled") or mode != "all" or STAGES[config["stage"]].config.HAS_REFERENCE)


def _base_digest(config: dict[str, Any], found: list[dict[str, str]]) -> str | None:
    """Digest of the initial model, if the run or the merge of its adapter reads it again."""
    path = config.get("model", {}).get("path")
    if not path or not reads_model_again(config):
        return None
    directory = Path(path).expanduser()
    of_runs = {entry["run_dir"]: entry["digest"] for entry in found}
    return of_runs.get(str(directory.resolve())) or (digest_tree(directory) if is_dir(directory) else None)

"""The names of the files and folders in a run directory."""

from __future__ import annotations

from pathlib import Path

from rlhf_cli.common.files import read_object, read_yaml
from rlhf_cli.common.presence import entries, is_dir, is_file
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import STAGES

MANIFEST = "manifest.json"
CONFIG = "config.json"  # of a full model
ADAPTER = "adapter_config.json"
RUN_CONFIG = "config.yaml"
METRICS = "metrics.jsonl"
DATA_RECORD = "data.json"  # see training/run/data/record.py
CHECKPOINTS = "checkpoints"
LOOP_STATE = "loop_state.json"  # in a checkpoint
ORIGINALS = ".before_upgrade"  # in a resumed run: the files that an upgrade has replaced
PARTIAL_PREFIX = ".tmp-"  # before the name of a checkpoint that is being written or deleted
CHECKSUMS = "checksums.json"  # of a checkpoint's files that DIGESTS does not list
DIGESTS = "digests.json"  # the last file that is written into a checkpoint
ADAPTER_MARKS = ".adapters"  # in a run or checkpoint: see store/bases.py
# What an extension of an RL run replaces or deletes. Only stored runs have the last one.
FURTHER_POLICIES = ("last_policy", "best_policy", "averaged_policy", "last_sound_policy")
# The folders of a run that can hold a model.
MODELS = ("model", "last_model", "earlier_best_model", "critic", *FURTHER_POLICIES, "earlier_best_policy")
PARTS_VERSION = 1
PARTS = ".parts"  # in a run of score, generate or evaluate: what is done so far
PARTS_VERSION_FILE = "version.json"  # in PARTS
JUDGEMENTS = "judgements.jsonl"  # in a run of annotate: the source of all its results
ALL_RESPONSES = "all_responses.jsonl"  # beside it: each prompt with the responses of all policies, equal ones too
ANNOTATION = "annotation.json"  # beside it: the metrics
REWRITTEN = "rewritten.jsonl"  # beside it: the responses that raters wrote
DEMONSTRATIONS = "demonstrations.jsonl"  # beside it: these, and the preferred responses of all other items
EXPORT_RECORD = "export.json"  # in a run of export: its files are written and checked
OUT_OF_MEMORY = "out_of_memory.json"  # in a training run: see training/run/out_of_memory.py
LAST_MODEL = "last_model"  # in a run of rm whose result is an earlier step, and its entry in the manifest
REPLACED = ".replaced"  # beside a run: its earlier versions, see store/versions.py
SCORES = "scores.jsonl"  # in a run of score
COMPARISONS = "comparisons.jsonl"  # in runs of annotate and score: rows for rm and dpo


def is_run(path: Path) -> bool:
    """Return whether a folder is a run of any release, or a checkpoint that has been used as a model.

    Other programs use the same file names, so the contents decide. A config.yaml alone proves nothing, because a user
    may have saved or copied it.
    """
    manifest = read_object(path / MANIFEST)
    if {"schema_version", "status"} <= manifest.keys() and str(manifest.get("stage")) in STAGES:
        return True
    if {"command", "recipe", "groups"} <= read_object(path / "choices.json").keys():
        return True
    # A start writes its pid into the lock, then config.yaml, and only then choices.json.
    try:
        has_corrupt_manifest = not manifest and is_file(path / MANIFEST)
        if not (has_corrupt_manifest or (path / ".lock").read_bytes().isdigit()):
            return False
        config = read_yaml(path / RUN_CONFIG)
    except OSError, DataError:
        return False
    return isinstance(config, dict) and {"stage", "run_dir", "resume"} <= config.keys()


def is_checkpoint(place: Path) -> bool:
    """Whether a directory is a checkpoint. Once its model is written, it also has the manifest of a finished run."""
    return is_file(place / LOOP_STATE)


def has_iterations(run_dir: Path) -> bool:
    """Return whether a RAFT iteration has stored responses, from which the run resumes even without a checkpoint."""
    return any(path.stat().st_size for path in entries(run_dir / "samples", "*iteration_*/*.jsonl"))


def model_files(folder: Path) -> dict[str, Path]:
    """The files of a model by name, without hidden ones and documentation; {} if there is no such directory."""
    paths = sorted([*entries(folder, "[!.]*"), *entries(folder, "*/*.jinja")]) if is_dir(folder) else []
    return {str(path.relative_to(folder)): path for path in paths if is_file(path) and path.suffix != ".md"}


def has_checkpoint(run_dir: Path) -> bool:
    return bool(entries(run_dir / CHECKPOINTS, "step_*") or unnamed_checkpoints(run_dir))


def unnamed_checkpoints(run_dir: Path) -> list[Path]:
    """Return the checkpoints that are complete, but were not renamed. A resume renames them."""
    return sorted(path.parent for path in entries(run_dir / CHECKPOINTS, f"{PARTIAL_PREFIX}step_*/{DIGESTS}"))


def has_parts(run_dir: Path) -> bool:
    """Whether a part of the work stays done, whatever is added."""
    stored = entries(run_dir / PARTS, "*/**/*")
    return any(is_file(path) for path in stored) or any(is_file(run_dir / name) for name in (JUDGEMENTS, EXPORT_RECORD))


def has_model(checkpoint: Path) -> bool:
    """Return whether a checkpoint has been used as a model, which writes model/ into it."""
    return is_file(checkpoint / MANIFEST) and is_dir(checkpoint / "model")

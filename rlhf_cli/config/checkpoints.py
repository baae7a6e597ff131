"""Prepare a checkpoint that a request names as a model. The work needs torch, so it runs in a process of its own."""

from __future__ import annotations

import fcntl
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from rlhf_cli.artifacts import MANIFEST, is_checkpoint, read_manifest
from rlhf_cli.config.outdated import compare_stored
from rlhf_cli.config.run_dir import freeze
from rlhf_cli.config.stored import read_stored
from rlhf_cli.errors import ConfigError, ModelError, tell

# The inputs from which a model, its tokenizer and its chat template are built.
MODEL_OPTIONS = ("model.path", "the base of model.path", "model.tokenizer.path", "data.template")


def prepare_checkpoint(path: str) -> None:
    """If `path` is a checkpoint without a model, write its model into it. Raises ModelError."""
    place = Path(path).expanduser()
    if not is_checkpoint(place) or _has_model(place):
        return
    try:
        with (place / ".lock").open("a") as lock, tempfile.TemporaryDirectory() as scratch:
            with suppress(OSError):  # a file system without locks
                fcntl.flock(lock, fcntl.LOCK_EX)  # other nodes and runs wait for the first
            if not _has_model(place):
                config_path = _freeze_config(place.resolve().parent.parent, Path(scratch))
                tell(f"{path}: writing the model of this checkpoint into it, once; loading PyTorch")
                convert(place.resolve(), config_path)
    except (OSError, ConfigError, ModelError) as error:
        raise ModelError(f"the checkpoint {path} cannot be used as a model: {error}") from None


def convert(checkpoint: Path, config_path: Path) -> None:
    """Run export/checkpoint_model.py. Raises ModelError with its error."""
    command = [sys.executable, "-m", "rlhf_cli.export.checkpoint_model", str(checkpoint), str(config_path)]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise ModelError(f"the conversion ended with exit code {done.returncode}\n{done.stderr.strip()}")


def _has_model(checkpoint: Path) -> bool:
    return (checkpoint / MANIFEST).is_file() and (checkpoint / "model").is_dir()


def _freeze_config(run_dir: Path, directory: Path) -> Path:
    """Write the run's config with paths that hold in this working directory."""
    manifest = read_manifest(run_dir)
    if not manifest:
        raise ModelError(f"it needs the files of its run, and {run_dir} holds none; move it back into its run")
    values = read_stored(run_dir)
    for named, state in list(compare_stored(run_dir, manifest, values, MODEL_OPTIONS)):
        if state == "changed":
            raise ModelError(f"{named.option}: {named.path} has changed since the run read it; restore it")
        if named.kind != "base" and named.place.exists():
            *sections, name = named.option.split(".")
            section = values
            for key in sections:
                section = section[key]
            section[name] = named.path
    return freeze(directory, values)

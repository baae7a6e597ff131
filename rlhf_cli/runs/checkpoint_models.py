"""Prepare a checkpoint that a request names as a model. The work needs torch, so it runs in a process of its own."""

from __future__ import annotations

import copy
import fcntl
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import yaml

from rlhf_cli.common.messages import tell
from rlhf_cli.errors import ConfigError, ModelError
from rlhf_cli.options.schema import written
from rlhf_cli.runs.inputs import set_path
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.layout import has_model, is_checkpoint

# The inputs from which a model, its tokenizer and its chat template are built.
MODEL_OPTIONS = ("model.path", "the base of model.path", "model.tokenizer.path", "data.template")


def prepare_checkpoint(path: str) -> None:
    """If `path` is a checkpoint without a model, write its model into it. Raises ModelError."""
    prepare_checkpoints([path])


def prepare_checkpoints(paths: Sequence[str]) -> None:
    """`prepare_checkpoint` for checkpoints of one run, in order, with a single start of PyTorch."""
    places = {path: Path(path).expanduser().resolve() for path in paths}
    places = {path: place for path, place in places.items() if is_checkpoint(place) and not has_model(place)}
    if not places:
        return
    try:
        with ExitStack() as locks, tempfile.TemporaryDirectory() as scratch:
            for place in places.values():
                lock = locks.enter_context((place / ".lock").open("a"))
                with suppress(OSError):  # a file system without locks
                    fcntl.flock(lock, fcntl.LOCK_EX)  # other nodes and runs wait for the first
            if missing := [place for place in places.values() if not has_model(place)]:
                values = _model_config(StoredRun.open(missing[0].parent.parent).intact())
                config_path = Path(scratch, "config.yaml")
                config_path.write_text(yaml.safe_dump(written(values)), encoding="utf-8")
                others = f", and likewise for {len(places) - 1} more" if len(places) > 1 else ""
                first = next(iter(places))
                tell(f"{first}: writing the model of this checkpoint into it, once{others}; loading PyTorch")
                convert(missing, config_path)
                tell("a checkpoint with a model stays until you delete it, whatever train.keep_checkpoints is")
    except (OSError, ConfigError, ModelError) as error:
        failed = next((path for path, place in places.items() if not has_model(place)), paths[-1])
        raise ModelError(f"the checkpoint {failed} cannot be used as a model: {error}") from None


def convert(checkpoints: Sequence[Path], config_path: Path) -> None:
    """Run training/checkpoint_model.py. Raises ModelError with its error."""
    command = [sys.executable, "-m", "rlhf_cli.training.checkpoint_model", *map(str, checkpoints), str(config_path)]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise ModelError(f"the conversion ended with exit code {done.returncode}\n{done.stderr.strip()}")


def _model_config(run: StoredRun) -> dict[str, Any]:
    """Return the run's config with absolute paths for its model. Raises ModelError if one has other content."""
    if not run.manifest:
        raise ModelError(f"it needs the files of its run, and {run.path} holds none; move it back into its run")
    values = copy.deepcopy(run.config)
    for named, state in run.input_states(MODEL_OPTIONS):
        if state == "changed":
            raise ModelError(f"{named.option}: {named.path} has changed since the run read it; restore it")
        if named.kind != "base" and named.place.exists():
            set_path(values, named)
    return values

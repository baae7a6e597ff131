"""Prepare a checkpoint that a request names as a model. The work needs torch, so it runs in a process of its own."""

from __future__ import annotations

import copy
import fcntl
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from rlhf_cli.common.messages import tell
from rlhf_cli.common.presence import exists, is_dir
from rlhf_cli.errors import ConfigError, ModelError
from rlhf_cli.options.schema import written
from rlhf_cli.runs.inputs import ComparedInput, set_path
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.branch_point import is_branch_point
from rlhf_cli.store.layout import has_model, is_checkpoint
from rlhf_cli.store.manifest import with_derived_values
from rlhf_cli.store.reading import reading
from rlhf_cli.store.versions import set_aside_versions

# The inputs from which a model, its tokenizer and its chat template are built.
MODEL_OPTIONS = ("model.path", "the base of model.path", "model.tokenizer.path", "data.template")


def prepare_checkpoint(path: str) -> None:
    """If `path` is a checkpoint without a model, write its model into it. Raises ModelError."""
    prepare_checkpoints([path])


def prepare_checkpoints(paths: Sequence[str]) -> None:
    """`prepare_checkpoint` for checkpoints of one run, in order, with a single start of PyTorch."""
    _prepare(paths, has_model, convert)


def prepare_branch_point(path: str) -> None:
    """`prepare_checkpoint`, and for a checkpoint of PPO or GRPO also the other files that a branch reads."""
    place = Path(path).expanduser().resolve()
    if is_checkpoint(place) and StoredRun.open(place.parent.parent).manifest.get("stage") == "ppo":
        _prepare([path], is_branch_point, partial(convert, module="checkpoint_branch"), is_dir(place / "critic"))
    else:
        prepare_checkpoint(path)


def _prepare(
    paths: Sequence[str],
    is_done: Callable[[Path], bool],
    write: Callable[[Sequence[Path], Path], None],
    needs_critic: bool = False,
) -> None:
    places = {path: Path(path).expanduser().resolve() for path in paths}
    places = {path: place for path, place in places.items() if is_checkpoint(place) and not is_done(place)}
    if not places:
        return
    try:
        with reading(places.values()), ExitStack() as locks, tempfile.TemporaryDirectory() as scratch:
            for place in places.values():
                lock = locks.enter_context((place / ".lock").open("a"))
                with suppress(OSError):  # a file system without locks
                    fcntl.flock(lock, fcntl.LOCK_EX)  # other nodes and runs wait for the first
            if missing := [place for place in places.values() if not is_done(place)]:
                values = _model_config(StoredRun.open(missing[0].parent.parent).intact(), needs_critic)
                config_path = Path(scratch, "config.yaml")
                config_path.write_text(yaml.safe_dump(written(values)), encoding="utf-8")
                others = f", and likewise for {len(places) - 1} more" if len(places) > 1 else ""
                first = next(iter(places))
                tell(f"{first}: writing the model of this checkpoint into it, once{others}; loading PyTorch")
                write(missing, config_path)
                tell("a checkpoint with a model stays until you delete it, whatever train.keep_checkpoints is")
    except (OSError, ConfigError, ModelError) as error:
        failed = next((path for path, place in places.items() if not is_done(place)), paths[-1])
        raise ModelError(f"the checkpoint {failed} cannot be used as a model: {error}") from None


def convert(checkpoints: Sequence[Path], config_path: Path, module: str = "checkpoint_model") -> None:
    """Run a module of training/. Raises ModelError with its error."""
    command = [sys.executable, "-m", f"rlhf_cli.training.{module}", *map(str, checkpoints), str(config_path)]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise ModelError(f"the conversion ended with exit code {done.returncode}\n{done.stderr.strip()}")


def _model_config(run: StoredRun, needs_critic: bool) -> dict[str, Any]:
    """Return the run's config with absolute paths for its models. Raises ModelError if one has other content."""
    if not run.manifest:
        raise ModelError(f"it needs the files of its run, and {run.path} holds none; move it back into its run")
    values = copy.deepcopy(run.config)
    inputs = [*run.input_states(MODEL_OPTIONS), *(_critic_inputs(run) if needs_critic else ())]
    for named, state in inputs:
        if state == "changed":
            raise ModelError(f"{named.option}: {named.path} has changed since the run read it; restore it")
        if named.kind != "base" and exists(named.place):
            set_path(values, named)
    return values


def _critic_inputs(run: StoredRun) -> Iterator[ComparedInput]:
    """Yield the models from which a run's critic may have started. One that was trained again is found set aside."""
    ppo = with_derived_values(run.config, run.manifest)["ppo"]
    options = ["ppo.continue_from" if ppo["continue_from"] else "ppo.critic"]
    if not ppo["continue_from"] and ppo["critic"] in ("auto", "reward"):
        sources = enumerate(run.config["reward"]["sources"])
        options = [f"reward.sources[{number}].path" for number, source in sources if source["type"] == "model"]
    for compared in run.input_states(tuple(options)):
        named = compared.input
        earlier = (named._replace(path=str(path)) for path in set_aside_versions(named.place) if compared.differs)
        same = (ComparedInput(each, "same") for each in earlier if run.inputs[named.option].state_of(each) == "same")
        yield next(same, compared)

"""Run real commands in this process, with ranks that train four numbers through the real `Checkpointer`.

The weights tell how they were made, so that a test can check a model without the store's own digests.
"""

import copy
import os
import shutil
import zlib
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import torch
import yaml
from safetensors.torch import load_file, save_file

from rlhf_cli import cli
from rlhf_cli.common import files
from rlhf_cli.common.files import directory_aside, write_json, write_rows
from rlhf_cli.config import compose
from rlhf_cli.distributed.checkpoint import CheckpointPart
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import EXIT_DONE
from rlhf_cli.launch import job
from rlhf_cli.launch.launcher import JobResult
from rlhf_cli.options.automatic.facts import CONTEXT
from rlhf_cli.options.automatic.resolver import Record
from rlhf_cli.options.schema import PpoConfig, from_file, to_dict
from rlhf_cli.runs import checkpoint_models as checkpoints
from rlhf_cli.runs import manifest, stored_run
from rlhf_cli.runs.comparison import require_resumable
from rlhf_cli.store.artifacts import find_readable
from rlhf_cli.store.base_record import digest_base, write_base_record
from rlhf_cli.store.manifest import finished_manifest, read_manifest, update_manifest
from rlhf_cli.training.run.saving.checkpointer import Checkpointer
from rlhf_cli.training.run.saving.contents import Output
from rlhf_cli.training.run.session import Run
from tests.support.automatic import resolved
from tests.support.stand_in_run import State, only_rank

COMMAND = ["data.path=prompts.jsonl", "reward.sources=[{type: rouge}]", "train.keep_checkpoints=2"]
CONTEXT_LENGTH = 2048
STATE_FILE = "state-00000-000.safetensors"
OUTPUT = {"kind": "policy", "task": "causal_lm", "path": "model", "format": "hf"}
KILLS = ("kill at the start", "kill after a step", "kill after the model", "kill when complete")
FAILURES = ("fail at the start", "fail after a step", "fail after the model")


class Weights(NamedTuple):
    """A model. `origin` is the `checksum` of the one that it started from, and `prompt_limit` an automatic value."""

    seed: int
    steps: int
    origin: int
    prompt_limit: int = 0

    @property
    def checksum(self):
        return zlib.crc32(repr(self).encode())


class Killed(BaseException):
    """Ends the ranks and the command at once, without any handler."""


class Failed(BaseException):
    """Ends the ranks. The command then records the failure."""


def weights_in(folder):
    (file,) = Path(folder).glob("*.safetensors")
    return Weights(*load_file(file)["weight"].tolist())


def load(path):
    """Find a model as any stage does, and return its weights. An adapter must get the base that it was trained on."""
    found = find_readable(str(path), "policy")
    weights = weights_in(found.path)
    if found.base is not None:
        assert weights_in(found.base).checksum == weights.origin, f"{path} has got another base"
    return weights


def write_model(folder, weights, base=None):
    with directory_aside(folder) as aside:
        prefix = "adapter_" if base else ""
        write_json(aside / f"{prefix}config.json", {"base_model_name_or_path": base} if base else {})
        save_file({"weight": torch.tensor(weights)}, aside / f"{prefix}model.safetensors")
        write_base_record(aside, digest_base(base))


def convert(paths, config_path):
    """Stand in for training/checkpoint_model.py, for runs that train all weights."""
    for path in paths:
        write_model(path / "model", weights_in(path / "policy"))
        shutil.copy(config_path, path)
        entries = read_manifest(path.parents[1]) | {"status": "complete", "output": OUTPUT}
        write_json(path / "manifest.json", finished_manifest(path, entries))


class Project:
    """The working directory, with a model in base/. `num_steps` counts the training steps of all commands."""

    def __init__(self):
        self.num_steps = 0
        self.num_jobs = 0
        self.fault = None
        write_model(Path("base"), Weights(0, 0, 0))
        write_rows(Path("prompts.jsonl"), [{"prompt": "a"}])

    def command(self, *words, fault=None):
        """Run `rlhf grpo`, and return whether it has succeeded. `fault` is one of `KILLS` or `FAILURES`."""
        self.fault = fault
        with suppress(Killed):
            return job.run("grpo", list(words)).exit_code == EXIT_DONE
        return False

    def train(self, name, *words, model="base", seed=1, save_every=1, fault=None):
        """Run a line of a script, with resume=redo and two iterations."""
        options = [f"model.path={model}", f"train.seed={seed}", f"train.save_every={save_every}", *words]
        return self.command(*COMMAND, "ppo.num_iterations=2", "resume=redo", f"run_dir={name}", *options, fault=fault)

    def extend(self, name, steps, fault=None):
        return self.command(f"run_dir={name}", f"ppo.num_iterations={steps}", fault=fault)

    def clean(self, folder):
        return cli.main(["clean", str(folder), "--delete"])

    def run_job(self, run_dir, launch):
        self.num_jobs += 1
        with suppress(Failed):
            self._rank(run_dir)
        return JobResult(EXIT_DONE)  # the command takes ranks that end before the run is complete for failed

    def _reach(self, point):
        if self.fault == f"kill {point}":
            raise Killed
        if self.fault == f"fail {point}":
            raise Failed

    def _rank(self, run_dir):
        self._reach("at the start")
        config = from_file(PpoConfig, run_dir / "config.yaml")
        require_resumable(stored_run.StoredRun.open(run_dir), to_dict(config))
        manifest.begin(run_dir, to_dict(config), 1)
        start = find_readable(config.ppo.continue_from or config.model.path).path
        base = os.path.realpath(start) if config.lora.enabled else None
        automatic = resolved(config, {CONTEXT: CONTEXT_LENGTH}, resumed=Record.of(read_manifest(run_dir)))
        update_manifest(run_dir, **automatic.record.manifest_entries)
        prompt_limit = automatic.config.data.max_prompt_length
        values = torch.tensor(Weights(config.train.seed, 0, weights_in(start).checksum, prompt_limit))
        part = CheckpointPart(
            write=lambda folder: save_file({"weight": values, "moments": -values}, folder / STATE_FILE),
            read=lambda folder: values.copy_(torch.tensor(weights_in(folder))),
            num_bytes=values.nbytes,
        )
        state = State()
        checkpointer = Checkpointer(Run(config, run_dir, Ranks(0, 1, 0, torch.device("cpu")), None, None), state)
        checkpointer.restore()
        checkpointer.attach(lambda: {"policy": part}, lambda: values.nbytes)
        while state.number < config.ppo.num_iterations:
            values[1] += 1
            state.number += 1
            self.num_steps += 1
            write_rows(run_dir / "metrics.jsonl", [{"step": state.number}])
            checkpointer.after_step(state.number, is_last=state.number == config.ppo.num_iterations)
            self._reach("after a step")
        checkpointer.after_training()

        def describe(written):
            self._reach("after the model")
            return {"output": OUTPUT | {"format": "peft" if base else "hf"}}

        output = Output(dict, lambda folder, _: write_model(folder, values.tolist(), base))
        checkpointer.finalize({"model": output}, describe, keeps_final_state=config.models.keeps_final_state)
        self._reach("when complete")


def remembering(function, key):
    """Cache a pure function by the `repr` of what `key` takes from its arguments."""
    results = {}

    def cached(*arguments, **options):
        name = repr(key(*arguments))
        if name not in results:
            results[name] = function(*arguments, **options)
        result = results[name]
        return copy.deepcopy(result) if isinstance(result, dict) else result

    return cached


# Parsing and merging configs would take most of the time.
CACHED = [
    (files, "parse_yaml", remembering(files.parse_yaml, lambda text, path: text)),
    (yaml, "safe_dump", remembering(yaml.safe_dump, lambda values: values)),
    (stored_run, "reset_unread", remembering(stored_run.reset_unread, lambda schema, values: values)),
    (compose, "read_request", remembering(compose.read_request, lambda stage, *arguments: arguments)),
    (compose, "merge_request", remembering(compose.merge_request, lambda _, request, now: id(request))),
]


@contextmanager
def stand_in_project(folder):
    """Create a project in a new folder, and work in it."""
    previous = Path.cwd()
    folder.mkdir()
    os.chdir(folder)
    times = (datetime.now(UTC) + timedelta(seconds=number) for number in count())  # no two are equal
    try:
        project = Project()
        with (
            only_rank(),
            mock.patch("rlhf_cli.store.manifest.datetime", **{"now.side_effect": times}),
            mock.patch.object(job, "run_job", project.run_job),
            mock.patch.object(checkpoints, "convert", convert),
            mock.patch.multiple(manifest, git_commit=str, project_commit=dict, PACKAGES=()),
            mock.patch("rlhf_cli.training.run.session.write_model_card"),
            mock.patch("rlhf_cli.common.user_code.imports._editable_folders", return_value=[]),
            ExitStack() as patches,
        ):
            for replacement in CACHED:
                patches.enter_context(mock.patch.object(*replacement))
            yield project
    finally:
        os.chdir(previous)

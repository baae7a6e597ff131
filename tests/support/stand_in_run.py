"""Drive the real `Checkpointer` in this process, with weights whose values are the number of steps trained."""

from contextlib import contextmanager
from dataclasses import dataclass
from types import SimpleNamespace

import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file

from rlhf_cli.common.files import check_space, directory_aside, write_json
from rlhf_cli.distributed.checkpoint import CheckpointPart
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.options.schema.sections import TrainConfig
from rlhf_cli.training.run.saving.checkpointer import Checkpointer
from rlhf_cli.training.run.saving.contents import Output, WeightSource
from rlhf_cli.training.run.session import Run

MODEL_BYTES = 200_000
CHECKPOINT_MODELS = 3  # the size of a checkpoint, in models
FILE = "model.safetensors"


@contextmanager
def only_rank():
    """Make this process the only rank of a process group."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        yield
    finally:
        dist.destroy_process_group()


@dataclass
class State:
    number: int = 0
    best_step: int | None = None
    eligible_step: int | None = None
    data_digest: str = "data"
    num_code_changes: int = 0


class StandInRun:
    """One start of a run. It resumes from the directory's newest checkpoint, if there is one.

    Args:
        best_step: The step that becomes model/. The latest later one is kept too, and the last becomes last_policy/.
        result_models: The space to reserve for the results, in models.
    """

    def __init__(
        self, run_dir, save_every=0, best_step=None, is_held=True, result_models=2, keep=TrainConfig.keep_checkpoints
    ):
        write_json(run_dir / "manifest.json", {"status": "running"})
        config = SimpleNamespace(train=SimpleNamespace(save_every=save_every, keep_checkpoints=keep, seed=0))
        self.best_step = best_step
        self.values = torch.zeros(MODEL_BYTES // 4)
        self.source = WeightSource(self.gather, MODEL_BYTES, self._hold if is_held else None)
        self.state = State()
        run = Run(config, run_dir, Ranks(0, 1, 0, torch.device("cpu")), None, None)
        self.checkpointer = Checkpointer(run, self.state)
        self.checkpointer.restore()
        parts = {"optimizer": CheckpointPart(self._write_state, self._read_state, CHECKPOINT_MODELS * MODEL_BYTES)}
        self.checkpointer.attach(lambda: parts, lambda: result_models * MODEL_BYTES)

    def gather(self):
        return {"weight": self.values.clone()}

    def _hold(self):
        return self.gather().copy

    def _write_state(self, directory):
        save_file({"weight": self.gather()["weight"].repeat(CHECKPOINT_MODELS, 1)}, directory / FILE)

    def _read_state(self, directory):
        self.values.copy_(load_file(directory / FILE)["weight"][0])

    def train(self, num_steps):
        state = self.state
        while state.number < num_steps:
            self.values += 1
            state.number += 1
            if state.number == self.best_step:
                self.checkpointer.keep_weights(self.source, state.number)
                state.best_step = state.number
            elif state.best_step:
                self.checkpointer.keep_weights(self.source, state.number, state.best_step)
                state.eligible_step = state.number
            self.checkpointer.after_step(state.number, is_last=state.number == num_steps)
        self.checkpointer.after_training()
        return self

    def finalize(self, keeps_final_state=False, **options):
        last = Output(self.gather, write_model)
        outputs = {"model": last}
        if self.state.best_step is not None:
            best = Output(lambda: self.checkpointer.load_weights(self.state.best_step), write_model)
            outputs = {"last_policy": last, "model": best}
        entries = {"output": {"kind": "policy", "path": "model"}}
        return self.checkpointer.finalize(
            outputs, lambda written: entries, ["last_policy"], keeps_final_state, **options
        )


def write_model(directory, weights):
    check_space(directory.parent, MODEL_BYTES, directory.name)
    with directory_aside(directory) as temp_dir:
        save_file(weights, temp_dir / FILE)


def steps_in(directory):
    """Return how many steps the model in a directory was trained for."""
    return load_file(directory / FILE)["weight"].unique().item()

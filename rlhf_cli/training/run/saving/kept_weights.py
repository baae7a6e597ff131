"""Keep the weights of earlier steps that may become a run's result, in CPU memory or in checkpoints/best_N.

RL runs hold them in CPU memory if two copies take at most 10% of it, and write them when a checkpoint refers to them.
Other runs write them at once.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from safetensors.torch import load_file, save_file

from rlhf_cli.common.files import check_space, directory_aside
from rlhf_cli.common.presence import entries
from rlhf_cli.distributed import checkpoint
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.store.layout import CHECKPOINTS, unnamed_checkpoints
from rlhf_cli.training.run.saving.contents import Gather, Weights, WeightSource

FILE = "weights.safetensors"
DESCRIPTION = "the best weights so far"


def best_dir(run_dir: Path, step: int) -> Path:
    """Return the directory for the kept weights of a step."""
    return run_dir / CHECKPOINTS / f"best_{step:08d}"


def kept_steps(state: Mapping[str, Any]) -> set[int]:
    """Return the steps whose weights a loop's state refers to. The RL loop has them in its `history`."""
    steps = map(state.get("history", state).get, ("best_step", "eligible_step", "earlier_best_step"))
    return {step for step in steps if step is not None}


class KeptWeights:
    """The kept weights of a run, by step. Those held in memory reach the disk only when a checkpoint refers to them."""

    def __init__(self, run_dir: Path, ranks: Ranks):
        self._run_dir = run_dir
        self._ranks = ranks
        self._held: dict[int, Gather] = {}
        self._bytes_per_step = 0

    def keep(self, source: WeightSource, step: int, other_steps: Collection[int]) -> None:
        """Keep the current weights, and drop older ones except those of `other_steps`. All ranks call it.

        Raises:
            RunFailed: On all ranks, if the weights cannot be written.
        """
        self._bytes_per_step = source.num_bytes
        if source.hold is None:
            self._write(source.gather, step)
        else:
            self._held = {kept: gather for kept, gather in self._held.items() if kept in other_steps}
            self._held[step] = source.hold()
        self.prune({step, *other_steps})

    def load(self, step: int) -> Weights:
        """Return the weights of a step on rank 0, and {} on the others. If they may be held, all ranks call it."""
        if step in self._held:
            return self._held[step]()
        return load_file(best_dir(self._run_dir, step) / FILE) if self._ranks.is_main else {}

    def held_bytes(self, steps: set[int]) -> int:
        """Return the disk space that `write_held` needs."""
        return self._bytes_per_step * len(steps & self._held.keys())

    def write_held(self, steps: set[int]) -> None:
        """Write the held weights of these steps, which also stay in memory until `release`. All ranks call it."""
        for step in sorted(steps & self._held.keys()):
            self._write(self._held[step], step)

    def release(self) -> None:
        """Free the memory of the held weights."""
        self._held = {}

    def prune(self, steps: set[int]) -> None:
        """Delete weights from the disk, unless a checkpoint refers to them or they are the only copy of `steps`."""
        if not self._ranks.is_main:
            return
        root = self._run_dir / CHECKPOINTS
        needed = steps - self._held.keys()
        for path in (*entries(root, "step_*"), *unnamed_checkpoints(self._run_dir)):
            with suppress(FileNotFoundError, ValueError):  # no run resumes from a corrupt checkpoint
                needed |= kept_steps(checkpoint.saved_state(path))
        directories = {best_dir(self._run_dir, step) for step in needed}
        for path in {*entries(root, "best_*"), *entries(root, ".best_*")} - directories:
            shutil.rmtree(path, ignore_errors=True)

    def _write(self, gather: Gather, step: int) -> None:
        weights = gather()
        with checkpoint.failing_together(DESCRIPTION):
            if self._ranks.is_main:
                check_space(self._run_dir, self._bytes_per_step, DESCRIPTION)
                names = {tensor.data_ptr(): name for name, tensor in weights.items()}  # tied embeddings: one is enough
                with directory_aside(best_dir(self._run_dir, step)) as temp_dir:
                    save_file({name: weights[name] for name in names.values()}, temp_dir / FILE)

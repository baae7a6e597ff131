"""What the checkpoints of an RL run contain, and how much disk space its results need."""

from __future__ import annotations

from functools import partial

from rlhf_cli.distributed.checkpoint import CheckpointPart
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.training.rl.models import Models
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.run.saving.checkpointer import Checkpointer
from rlhf_cli.training.run.saving.contents import held_engine_weights
from rlhf_cli.training.run.session import Run


class RlCheckpointer(Checkpointer):
    """Saves and restores the models of an RL run, and the parts that its stage adds.

    Args:
        state: That of a new run. `restore` replaces its content with a checkpoint's.

    Attributes:
        policy_weights: Set by `attach_models`.
    """

    def __init__(self, run: Run[RlConfig], state: RlState):
        super().__init__(run, state)
        self._stage_parts: dict[str, CheckpointPart] = {}

    def attach_models(self, models: Models) -> None:
        """Keep the models in every checkpoint, and load their weights now if the run has resumed."""
        self.policy_weights = held_engine_weights(models.policy)
        self.attach(partial(self._current_parts, models), lambda: models.output_bytes(self._num_policies(models)))

    def add_part(self, name: str, part: CheckpointPart) -> None:
        """Keep a further directory in every checkpoint, and read it now if the run has resumed."""
        self._stage_parts[name] = part
        if self.resumed_from is not None:
            part.read(self.resumed_from / name)

    def _current_parts(self, models: Models) -> dict[str, CheckpointPart]:
        with_moments = self._state.is_training or not models.config.models.resets_optimizer
        return models.parts(with_moments) | self._stage_parts

    def _num_policies(self, models: Models) -> int:
        """Return how many copies of the policy the run may still write outside its checkpoints."""
        plan = models.config.selection
        count = 1 if models.average is None else 2
        if plan is not None and plan.keeps_best:  # the best and the last eligible one, which may also wait on the disk
            count += 2 if self.policy_weights.hold is not None else 4
        if self._state.history.earlier_best_step is not None:
            count += 1
        if models.config.models.saves_every_policy:
            count += models.config.iterations.num_iterations - self._state.iteration
        return count

"""The state of the RL loop between iterations."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from rlhf_cli.options.schema.source_types import GRADING
from rlhf_cli.store.upgrade import LOOP_STATE_VERSION
from rlhf_cli.training.rl.evaluation.record import Evaluation
from rlhf_cli.training.rl.evaluation.signs import Baseline


@dataclass
class History:
    """The record by which the `Monitor` judges a run and chooses its result.

    Attributes:
        watched: The metrics that alarms compare, for the first iteration and the latest ones.
        raised: The names of the alarms that have been raised.
        halted: An alarm has ended the run.
        engine_fault: Why the responses of the last iteration were not the policy's. It ends and fails the run.
        evaluated: The iteration after which the last evaluation ran; -1 before the first.
        first_eval, last_eval, best_eval, eligible_eval: The metrics of these evaluations.
        best_step: The iteration of the best evaluation without a fault, whose weights are kept.
        eligible_step: The iteration of the last eligible evaluation, whose weights are kept too.
        earlier_best_step: The best one before the reward or the data changed; its weights are kept but do not compete.
        training_baseline, eval_baseline: The signs of collapse in the first iteration and the first evaluation.
        needs_evaluation: The last iteration has raised a new alarm, or has moved the KL far enough.
        evaluated_kl: The KL in training when that last happened, less its standard error.
        evaluated_on_change: The last iteration that was evaluated because of `needs_evaluation`; -1 if none was.
        symptoms: The keys of `find_symptoms` that every iteration so far has had.
        task_moments: The statistics of all training scores so far, for each weighted source with a `where`.
        probe: A few responses on which the policy's movement is measured; see training/rl/evaluation/movement.py.
        first_probe, best_probe, eligible_probe: Their log-probabilities under the initial policy and the two kept ones.
        evaluations: The results by prompt of every evaluation.
        eval_moments: The statistics of running normalization in the first evaluation.
        tax_baseline: See training/supervised/tax.py.
    """

    watched: list[dict[str, float]] = field(default_factory=list)
    raised: list[str] = field(default_factory=list)
    halted: bool = False
    engine_fault: str = ""
    evaluated: int = -1
    first_eval: dict[str, float] = field(default_factory=dict)
    last_eval: dict[str, float] = field(default_factory=dict)
    best_eval: dict[str, float] = field(default_factory=dict)
    best_step: int | None = None
    eligible_step: int | None = None
    earlier_best_step: int | None = None
    eligible_eval: dict[str, float] = field(default_factory=dict)
    training_baseline: Baseline | None = None
    eval_baseline: Baseline | None = None
    needs_evaluation: bool = False
    evaluated_kl: float = 0.0
    evaluated_on_change: int = -1
    symptoms: list[str] = field(default_factory=list)
    task_moments: dict[str, dict[str, Any]] = field(default_factory=dict)
    probe: list[dict[str, Any]] = field(default_factory=list)
    first_probe: list[float] = field(default_factory=list)
    best_probe: list[float] = field(default_factory=list)
    eligible_probe: list[float] = field(default_factory=list)
    evaluations: list[Evaluation] = field(default_factory=list)
    eval_moments: dict[str, Any] | None = None
    tax_baseline: dict[str, Any] | None = None


@dataclass
class RlState:
    """The state that a checkpoint stores beside the weights and the optimizer. The names are part of its format.

    Attributes:
        data_digest: Identifies the data that the run started with.
        version: Of this format; store/upgrade.py converts earlier ones.
        grading: The version of each type of reward source that has given the stored scores.
        iteration: Finished iterations.
        steps: Optimizer steps so far.
        cursor: Prompts taken so far.
        episodes, tokens: Responses so far, and their sampled tokens.
        line: The last iteration's metrics, while they wait for its evaluation.
        num_code_changes, num_data_changes: How many of these entries of the manifest precede this state.
        moments: The statistics of running normalization.
    """

    data_digest: str
    version: int = LOOP_STATE_VERSION
    grading: dict[str, int] = field(default_factory=GRADING.copy)
    iteration: int = 0
    steps: int = 0
    cursor: int = 0
    episodes: int = 0
    tokens: int = 0
    seconds: float = 0.0
    line: dict[str, Any] | None = None
    num_code_changes: int = 0
    num_data_changes: int = 0
    moments: dict[str, Any] | None = None
    history: History = field(default_factory=History)

    @property
    def number(self) -> int:
        """The number in the name of its checkpoint."""
        return self.iteration

    @property
    def num_scored_steps(self) -> int:
        """The iterations for which the user's code has run."""
        return self.iteration

    @property
    def is_training(self) -> bool:
        """Whether an iteration was interrupted between two of its optimizer steps."""
        return False

    def forget_scores(self) -> None:
        """Drop what must not be compared with the results of edited code."""
        for name in ("reward", "reward_stderr"):
            self.history.first_eval.pop(f"eval_{name}", None)
            for metrics in self.history.watched:
                metrics.pop(name, None)
        self.history.evaluations = []
        self.history.best_eval = {}
        self.history.best_step = None
        self.moments = None
        self.history.eval_moments = None

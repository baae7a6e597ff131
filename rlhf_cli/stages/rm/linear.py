"""Fit a linear model with an L2 penalty to the rows of a reward model, under the stage's own loss.

Shapes: G rows, S sequences, H features, C scores per sequence.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from rlhf_cli.common.stats.intervals import Estimate, fraction_estimate
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.ops.losses import ranked_pairs
from rlhf_cli.ops.ranking import pairwise_accuracy
from rlhf_cli.ops.sampling import mix_64
from rlhf_cli.stages.rm.losses import pair_losses

NUM_FOLDS = 5
# With a hundred prompts, the luck of a single partition into folds can choose a penalty that is ten times too weak.
NUM_PARTITIONS = 3
FEWEST_ROWS_TO_REPEAT = 100
ENOUGH_VALIDATION_ROWS = 4000  # further folds would not change the choice of the penalty
# The prior variances of a score to try. Their inverse, times the number of features, is the L2 penalty.
PRIOR_VARIANCES = tuple(10 ** (exponent / 2) for exponent in range(-6, 6))
# The loss of comparisons leaves the level of the scores open. This weight on their squares keeps them near 0, where
# half precision resolves them, and keeps the scores of different prompts comparable.
CENTER_COEF = 1e-3
CHUNK = 4096  # sequences
LOG_FACTOR_RANGE = (-12.0, 12.0)


class RowLosses:
    """The training loss of some rows as a function of their scores.

    Attributes:
        sequences: The sequences of the rows, shape (S,).
        owners: For each, the position of its row among the rows, shape (S,).
        weights: How much each row counts, shape (G,).
    """

    def __init__(
        self,
        source: ComparisonRows,
        rows: np.ndarray,
        num_labels: int,
        class_weights: Tensor | None = None,
        center_coef: float = 0.0,
    ):
        """`rows` are ascending. `num_labels` is 0 for pairs and rankings."""
        self.sequences = np.flatnonzero(np.isin(source.owners, rows))
        self.owners = torch.from_numpy(np.repeat(np.arange(len(rows)), source.counts[rows]))
        self.weights = torch.from_numpy(source.repeats[rows] * source.weights_of(rows))
        self.num_scores = max(1, num_labels)
        self.compares = not num_labels
        self._center_coef = center_coef
        self._labels = torch.from_numpy(source.labels[rows])
        self._pairs = ranked_pairs(torch.from_numpy(source.ranks[self.sequences]), self.owners)
        self._pair_rows = self.owners[self._pairs.better]
        self._margins = torch.from_numpy(source.margins[rows])[self._pair_rows]
        if class_weights is not None:
            self.weights *= class_weights[self._labels]

    def __call__(self, scores: Tensor) -> Tensor:
        """Map scores (S, C), float64 on the CPU, to the weighted loss of each row (G,)."""
        if not self.compares:
            return self.weights * functional.cross_entropy(scores, self._labels, reduction="none")
        pairs = self._pairs
        losses = pair_losses(scores[pairs.better, 0], scores[pairs.worse, 0], self._margins, self._center_coef)
        return self.weights * self._mean_per_row(losses)

    def accuracies(self, scores: Tensor) -> Tensor:
        """Map scores (S, C) to each row's fraction (G,) of correctly ordered pairs, or to whether its label wins."""
        if not self.compares:
            return (scores.argmax(1) == self._labels).double()
        return self._mean_per_row(pairwise_accuracy(scores[self._pairs.better, 0] - scores[self._pairs.worse, 0]))

    def _mean_per_row(self, pair_values: Tensor) -> Tensor:
        return torch.zeros_like(self.weights).index_add(0, self._pair_rows, self._pairs.weights * pair_values)


class FittedHead(NamedTuple):
    """The weight (C, H) of a head without a bias, its L2 penalty, and its cross-validation (None for one row)."""

    weight: Tensor
    penalty: float
    loss: float | None
    accuracy: Estimate | None


def sample_rows(source: ComparisonRows, costs: np.ndarray, budget: int) -> np.ndarray:
    """Return training rows, ascending, whose `costs` (G,) add up to at most `budget`, and at least one."""
    rows = np.flatnonzero(source.repeats)
    rows = rows[np.argsort(mix_64(rows.astype(np.uint64)))]
    return np.sort(rows[: max(1, np.searchsorted(costs[rows].cumsum(), budget, side="right"))])


def minimize(objective: Callable[[Tensor], Tensor], start: Tensor, tolerance: float) -> Tensor:
    """Minimize a smooth convex function until no element of its gradient exceeds `tolerance`."""
    point = start.clone().requires_grad_()
    optimizer = torch.optim.LBFGS(
        [point],
        max_iter=200,
        tolerance_grad=tolerance,
        tolerance_change=tolerance**2,
        history_size=10,
        line_search_fn="strong_wolfe",
    )

    def evaluate() -> Tensor:
        value = objective(point)
        (point.grad,) = torch.autograd.grad(value, point)
        return value.detach()

    optimizer.step(evaluate)
    return point.detach()


def fit_head(features: Tensor, losses: RowLosses, prompts: np.ndarray, num_validated: int | None = None) -> FittedHead:
    """Fit a head, with the penalty that predicts unseen prompts best.

    Args:
        features: Shape (S, H), on any device. They are overwritten.
        prompts: Shape (G,); equal for the rows of one prompt.
        num_validated: Only the first rows count in the cross-validation; None = all.
    """
    problem = _HeadProblem(features, losses)
    width = features.shape[1]
    folds = _folds(prompts)
    validated = [fold & (torch.arange(len(prompts)) < (num_validated or len(prompts))) for fold in folds]
    solutions = [problem.zeros() for _ in folds]
    best_penalty = float(width)
    best_loss = None
    best_solutions = [problem.zeros()]
    num_worse = 0
    for variance in PRIOR_VARIANCES if folds else ():
        penalty = width / variance
        solutions = [problem.solve(penalty, ~fold, start, 1e-2) for fold, start in zip(folds, solutions, strict=True)]
        total = sum(losses(problem.scores(own))[fold].sum() for fold, own in zip(validated, solutions, strict=True))
        loss = float(total / sum(losses.weights[fold].sum() for fold in validated))
        if best_loss is None or loss < best_loss:
            best_penalty = penalty
            best_loss = loss
            best_solutions = solutions
            num_worse = 0
        elif (num_worse := num_worse + 1) == 2:
            break
    solution = problem.solve(best_penalty, torch.ones(len(prompts), dtype=torch.bool), best_solutions[0], 1e-6)
    accuracy = None
    if folds:
        hits = torch.zeros(len(prompts), dtype=torch.float64)
        for fold, own in zip(validated, best_solutions, strict=True):
            hits += fold * losses.accuracies(problem.scores(own))
        times = torch.stack(validated).sum(0).numpy()  # a row counts once, however many partitions validate it
        accuracy = fraction_estimate(hits.numpy()[times > 0] / times[times > 0], prompts[times > 0])
    return FittedHead(problem.weight(solution), best_penalty, best_loss, accuracy)


def fit_factor(scores: Tensor, losses: RowLosses) -> float:
    """Return the positive factor for scores (S, C) that minimizes their loss (temperature scaling).

    Its logarithm has a standard normal prior, which keeps it finite if all rows are correct, and above 0 at chance.
    """
    low, high = LOG_FACTOR_RANGE
    while high - low > 1e-9:
        middle = torch.tensor((low + high) / 2, dtype=torch.float64, requires_grad=True)
        (slope,) = torch.autograd.grad(losses(middle.exp() * scores).sum() + middle.square() / 2, middle)
        low, high = (low, middle.item()) if slope > 0 else (middle.item(), high)
    return math.exp((low + high) / 2)


def _folds(prompts: np.ndarray) -> list[Tensor]:
    """Return masks (G,) of rows to validate on: whole prompts, unless there are too few of them."""
    _, numbers = np.unique(prompts, return_inverse=True)
    if numbers.max() + 1 < NUM_FOLDS:
        numbers = np.arange(len(prompts))
    if len(prompts) < 2:
        return []
    folds = []
    for seed in range(NUM_PARTITIONS if len(prompts) >= FEWEST_ROWS_TO_REPEAT else 1):
        order = np.random.default_rng(seed).permutation(numbers.max() + 1)[numbers]
        folds += [torch.from_numpy(order % NUM_FOLDS == fold) for fold in range(min(NUM_FOLDS, len(prompts)))]
    return folds[: -(-ENOUGH_VALIDATION_ROWS * NUM_FOLDS // len(prompts))]


class _HeadProblem:
    """The fit in coordinates that make it well conditioned.

    Features are divided by their spread, which for comparisons is that among the responses of a row. A solution (H, C)
    is given in the eigenvectors of the loss's approximate Hessian, so that each coordinate can be scaled on its own.
    """

    def __init__(self, features: Tensor, losses: RowLosses):
        self.losses = losses
        self.owners = losses.owners
        mean = features.mean(0)
        features -= mean  # the large constant parts of hidden states would cost the products their precision
        gram = self._spread(features)
        variances = gram.diagonal() / len(features)
        # The floor keeps the rounding noise of nearly constant features small.
        self.scale = (variances + 1e-4 * variances.median() + 1e-10 * (1 + mean.double().square())).sqrt()
        features /= self.scale.to(features)
        self.features = features
        self.mean = mean.double() / self.scale
        level = 2 * CENTER_COEF if losses.compares else 0.25
        hessian = 0.25 * gram / self.scale.outer(self.scale) + level * len(features) * self.mean.outer(self.mean)
        curvatures, self.basis = torch.linalg.eigh(hessian * losses.weights.mean().item())
        self.curvatures = curvatures.clamp(min=0).cpu()

    def _spread(self, features: Tensor) -> Tensor:
        """Return the sum (H, H) of the outer products of the features' deviations, float64."""
        gram = features.new_zeros(features.shape[1], features.shape[1], dtype=torch.float64)
        owners = self.owners.numpy()
        starts = np.unique(np.searchsorted(owners, owners[::CHUNK])).tolist()  # no row is divided
        for start, end in zip(starts, [*starts[1:], len(owners)], strict=True):
            chunk = features[start:end].double()
            if self.losses.compares:
                rows = (self.owners[start:end] - self.owners[start]).to(chunk.device)
                members = functional.one_hot(rows).to(chunk)  # not index_add, whose order on a GPU varies
                chunk = chunk - (members.T @ chunk / members.sum(0)[:, None])[rows]
            gram += chunk.T @ chunk
        return gram

    def zeros(self) -> Tensor:
        return torch.zeros(len(self.curvatures), self.losses.num_scores, dtype=torch.float64)

    def scores(self, solution: Tensor) -> Tensor:
        """Return the scores (S, C) on the CPU."""
        weight = self.basis @ solution.to(self.basis.device)
        return ((self.features @ weight.to(self.features)).double() + self.mean @ weight).cpu()

    def _pull_back(self, gradient: Tensor) -> Tensor:
        """Map a gradient by the scores (S, C) to that by the solution (H, C)."""
        gradient = gradient.to(self.basis.device)
        by_weight = (self.features.T @ gradient.to(self.features)).double() + self.mean.outer(gradient.sum(0))
        return (self.basis.T @ by_weight).cpu()

    def weight(self, solution: Tensor) -> Tensor:
        """Return the head (C, H) for the original features."""
        return (self.basis @ solution.to(self.basis.device) / self.scale[:, None]).T.float().cpu().contiguous()

    def solve(self, penalty: float, is_fitted: Tensor, start: Tensor, tolerance: float) -> Tensor:
        """Minimize the penalized loss of the rows in the mask `is_fitted` (G,)."""
        steps = (self.curvatures + penalty).rsqrt()[:, None]
        centering = CENTER_COEF * self.losses.compares * (self.losses.weights * is_fitted)[self.owners]

        def objective(point: Tensor) -> Tensor:
            solution = point * steps
            scores = self.scores(solution.detach()).requires_grad_()
            loss = self.losses(scores)[is_fitted].sum() + centering @ scores[:, 0].square()
            slope = self._pull_back(torch.autograd.grad(loss, scores)[0])
            # The same value and gradient as the loss, with a graph that stays on the CPU.
            linearized = loss.detach() + (slope * (solution - solution.detach())).sum()
            return linearized + penalty / 2 * solution.square().sum()

        return minimize(objective, start / steps, tolerance) * steps

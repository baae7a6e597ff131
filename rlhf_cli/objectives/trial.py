"""Try a loss on a small made-up batch, in a dry run and before a run loads its models."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from rlhf_cli.errors import ConfigError
from rlhf_cli.objectives.function import LossOutput, ObjectiveFailed, ObjectiveFunction


class TrialBatch(NamedTuple):
    """A made-up batch.

    Attributes:
        whole: The record of all tokens or pairs.
        parts: The same values in several records, as micro-batches would hold them, each with its size.
        leaves: The tensors that stand for the policy's outputs. All records are computed from them.
        unit: "token" or "pair".
    """

    whole: Any
    parts: Sequence[tuple[Any, int]]
    leaves: Sequence[Tensor]
    unit: str


@contextmanager
def trial() -> Iterator[None]:
    """Report a function's faults as a ConfigError, and leave the run's random generator as it was."""
    try:
        with torch.random.fork_rng(devices=[]), torch.enable_grad():
            yield
    except ObjectiveFailed as error:
        raise ConfigError(error.problem) from error


def try_loss(loss: ObjectiveFunction, batch: TrialBatch) -> LossOutput:
    """Check shapes, values and gradients, and that none of them depends on how the batch is divided.

    Call it inside `trial`. Returns the output for the whole batch.
    """
    whole = loss.losses(batch.whole, sum(size for _, size in batch.parts), batch.unit)
    for name, values in {"a loss": whole.losses, **{f"the metric {n}": v for n, v in whole.metrics.items()}}.items():
        if not values.isfinite().all():
            raise loss.failed(f"returned {name} that is not finite ({values[~values.isfinite()][0]}) on a trial batch")
    gradient = gradient_of(loss, whole.losses, batch.leaves)
    if not gradient.any():
        raise loss.failed(
            "has no gradient with respect to the policy; compute it from the policy's log-probabilities, without"
            " detach(), no_grad() or NumPy on that path"
        )
    if not gradient.isfinite().all():
        raise loss.failed(
            "has a gradient that is not finite on a trial batch, which includes the first step's case of an unchanged"
            " policy; look for sqrt, log or a division at 0, also in the unused branch of torch.where"
        )
    parts = [loss.losses(inputs, size, batch.unit) for inputs, size in batch.parts]
    for part in parts:
        loss.check_metric_names(part, tuple(whole.metrics))
    joined = torch.cat([part.losses for part in parts])
    if not (is_close(joined, whole.losses) and is_close(gradient_of(loss, joined, batch.leaves), gradient)):
        raise loss.failed(
            "gives other values when a batch is divided, so training would depend on micro-batches and ranks; do not"
            f" use random numbers, state, or statistics of the batch (such as a mean over all {batch.unit}s)"
        )
    for name, values in whole.metrics.items():
        if not is_close(torch.cat([part.metrics[name] for part in parts]), values):
            raise loss.failed(
                f"gives other values of the metric {name} when a batch is divided, so its mean would depend on"
                f" micro-batches and ranks; compute it from each {batch.unit} alone"
            )
    return whole


def gradient_of(loss: ObjectiveFunction, losses: Tensor, leaves: Sequence[Tensor]) -> Tensor:
    """The gradient of the summed losses with respect to all leaves, as one vector; zero where there is none."""
    if not losses.requires_grad:
        return torch.zeros(sum(leaf.numel() for leaf in leaves))
    try:
        gradients = torch.autograd.grad(losses.sum(), leaves, retain_graph=True, materialize_grads=True)
    except RuntimeError as error:
        raise loss.failed(f"cannot be differentiated: {str(error).splitlines()[0]}") from error
    return torch.cat([gradient.flatten() for gradient in gradients])


def is_close(first: Tensor, second: Tensor) -> bool:
    """Whether two results differ by no more than rounding, at whatever scale they have."""
    scale = second.detach().abs().max().item()
    return torch.allclose(first.double(), second.double(), rtol=1e-4, atol=1e-6 * scale)

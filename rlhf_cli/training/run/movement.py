"""How far training has moved a model, measured on a few fixed rows (the probe) before and after.

Training metrics cannot tell: each step has other rows, and their losses differ more than a weak run changes them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from rlhf_cli.common.notices import DIVERGED, FAILED_RESULT, notify, was_raised
from rlhf_cli.common.stats.means import mean_of
from rlhf_cli.training.run.session import Run

SMALL_DATASET = 1000  # rows
LARGE_RUN = 5000  # distinct rows trained on
PROBE_ROWS = 16
PROBE_TOKENS = 512  # trained tokens of a row that are measured; checkpoints store a number for each
DIVERGED_RISE = 0.1  # of the loss on training rows, both as a fraction and in nats
CHANCE_LOSS = math.log(2)  # of a pair
SPIKE = 5  # times the first loss; a small batch with a few confident errors reaches twice that by chance

# A model has hardly moved below these values.
LOSS_FRACTION = 0.1  # SFT: the mean absolute change of a token's loss, relative to the initial loss
REPEATED_LOSS_FRACTION = 0.25  # a few rows that are trained on repeatedly should be fitted well
LARGE_RUN_LOSS_FRACTION = 0.02  # a large run may refine a model on data that it already predicts well
RESPONSE_NATS = 1.0  # DPO: the mean change in log-probability of the chosen or the rejected responses
SCATTER_NATS = 3.0  # DPO: the mean absolute change, since large changes can cancel in the mean of a few rows
SCORE_GAP = 0.1  # reward models: the change of a difference in scores; it shifts a probability by up to 2.5 points
KL_NATS = 0.02  # RL: the KL per response; below it no event's probability changes by over 10 points (Pinsker)


class Movement(NamedTuple):
    """The change of a model in its stage's unit, the least that counts, and the wording of the notice.

    Attributes:
        is_worse: Whether the loss on the probe has clearly risen; None if the probe measures no loss.
    """

    value: float
    threshold: float
    description: str
    subject: str = "policy"
    is_worse: bool | None = None

    @property
    def is_small(self) -> bool:
        return self.value < self.threshold


def probe_rows(repeats: np.ndarray) -> np.ndarray:
    """Indices of rows that are trained on, spread evenly over the dataset. repeats: (N,) per epoch."""
    trained = np.flatnonzero(repeats)
    count = min(PROBE_ROWS, len(trained))
    return trained[np.arange(count) * len(trained) // count]


def text_movement(before: np.ndarray, after: np.ndarray, num_rows: int, epochs: float) -> Movement:
    """Compare the log-probabilities (N,) of the probe's trained tokens. num_rows: per epoch."""
    fraction = float(np.abs(after - before).sum() / max(-before.sum(), 1e-9))
    threshold = LOSS_FRACTION
    if num_rows * min(epochs, 1.0) >= LARGE_RUN:
        threshold = LARGE_RUN_LOSS_FRACTION
    elif num_rows < SMALL_DATASET and epochs >= 2:
        threshold = REPEATED_LOSS_FRACTION
    description = f"its loss on a sample of training rows went from {-before.mean():.3f} to {-after.mean():.3f}"
    has_risen = bool(-after.mean() > -before.mean() * (1 + DIVERGED_RISE) + DIVERGED_RISE)
    is_worse = not np.isfinite(after).all() or (has_risen and mean_of((before - after).tolist()).is_clear)
    return Movement(fraction, threshold, description, is_worse=is_worse)


def preference_movement(change: np.ndarray, is_chosen: np.ndarray, is_rejected: np.ndarray) -> Movement:
    """Summarize the change (S,) in log-probability of the probe's responses. The masks have the same shape."""
    chosen = float(change[is_chosen].sum() / max(1, is_chosen.sum()))  # KTO's probe may have only one kind
    rejected = float(change[is_rejected].sum() / max(1, is_rejected.sum()))
    scatter = float(np.abs(change).mean()) * RESPONSE_NATS / SCATTER_NATS
    description = (
        f"on a sample of training rows, the log-probability of chosen responses changed by {chosen:+.2f} nats and of"
        f" rejected ones by {rejected:+.2f}"
    )
    return Movement(max(abs(chosen), abs(rejected), scatter), RESPONSE_NATS, description)


def with_chosen_loss(movement: Movement, before: np.ndarray, after: np.ndarray, uniform: np.ndarray) -> Movement:
    """Mark a policy as worse if it has lost the chosen responses, which a preference loss need not show.

    Healthy runs lower their likelihood too, so the loss must reach twice its start and twice that of guessing.

    Args:
        before, after, uniform: Their log-probabilities (C,), the last under a uniform choice of each token.
    """
    has_collapsed = not after.sum() >= 2 * min(before.sum(), uniform.sum())  # also if it is NaN
    return movement._replace(is_worse=True) if has_collapsed else movement


def score_movement(changes: Sequence[np.ndarray]) -> Movement:
    """Summarize how the scores of each row's responses, or its logits, changed. A common shift does not count."""
    gap = float(np.mean([np.ptp(change) for change in changes]))
    description = f"on a sample of training rows, the gaps between its scores changed by {gap:.3f}"
    return Movement(gap, SCORE_GAP, description, "reward model")


def policy_movement(before: np.ndarray, after: np.ndarray, num_responses: int) -> Movement:
    """Estimate the KL (k3) from the log-probabilities (N,) of tokens that the initial policy sampled."""
    change = after - before
    kl = float((np.expm1(change) - change).sum() / num_responses)
    return Movement(kl, KL_NATS, f"its KL divergence from the initial policy is {kl:.3f} nats per response")


def find_divergence(movement: Movement | None, losses: Sequence[float], least: float = CHANCE_LOSS) -> str | None:
    """Describe how training has diverged, if it has.

    Args:
        movement: That of the model. If it measures no loss, the training losses decide: they have spiked and ended no
            better than they began, or have clearly doubled. A model with constant scores ends at chance.
        least: A lower first loss counts as this, since its batch may have been easy.
    """
    if movement is not None and movement.is_worse is not None:
        return movement.description if movement.is_worse else None
    if not losses:
        return None
    start = max(losses[0], least)
    final = losses[min(3 * len(losses) // 4, len(losses) - 2) :]  # the last quarter, but never one lucky batch
    end = np.mean(final)
    if (max(losses) > SPIKE * start and end > 0.95 * start) or mean_of(loss - 2 * start for loss in final).is_clear:
        return f"its training loss went from {losses[0]:.3f} up to {max(losses):.3f}, and ended at {end:.3f}"
    return None


def check_movement(run: Run, step: int, kept: Movement, advice: str) -> None:
    """Record the movement of the saved model, and warn if it is small, unless training has failed in another way."""
    run.update_manifest(movement={"value": kept.value, "threshold": kept.threshold})
    if kept.is_small and not was_raised(DIVERGED, FAILED_RESULT):
        message = f"the {kept.subject} has hardly moved: {kept.description}. {advice}"
        notify("hardly_moved", message, step=step, defer=True)


def kept_too_early(kept: str, option: str) -> str:
    """Advice for a run whose best evaluation came before the model had moved. kept: such as "step 2"."""
    return (
        f"The result is from {kept}, which had the best evaluation; further training did change the model, but not for"
        f" the better. Check the data, or add more; to save the last model instead, set {option}"
    )

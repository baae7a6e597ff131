"""Fit a new score head on the frozen model before training starts.

A few hundred steps of Adam cannot find this head, and a random one sends noise into the pretrained layers (linear
probing before fine-tuning: Kumar et al., arXiv 2202.10054).

Shapes: G rows, S sequences, H hidden size, C scores per sequence.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data import batches
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.distributed import zero_state
from rlhf_cli.distributed.engine import Engine, full_shape
from rlhf_cli.distributed.ranks import from_main, gather_objects
from rlhf_cli.errors import RunFailed
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.stages.rm.linear import FittedHead, RowLosses, fit_head
from rlhf_cli.training.supervised.responses import ResponseReader

MOST_SEQUENCES = 40_000  # read once, without gradients; their hidden states take 0.7 GB for a 7B model, 1.3 if pooled
MOST_DOUBLES = 2**25  # larger features stay in fp32

HiddenStates = Callable[[Engine, ComparisonRows, Sequence[int]], Tensor]  # one micro-batch -> (S, H)


def fit_score_head(
    engine: Engine,
    reader: ResponseReader,
    hidden_states: HiddenStates,
    source: ComparisonRows,
    rows: np.ndarray,
    losses: RowLosses,
    prompts: np.ndarray,
    num_validated: int | None = None,
) -> FittedHead:
    """Fit the head to `rows` (G,), and put it into the model. Must be called on all ranks.

    Args:
        prompts: Shape (G,); equal for the rows of one prompt.
        num_validated: See `fit_head`.

    Raises:
        RunFailed: A hidden state is not finite.
    """
    (head,) = (weight for weight in plain_model(engine.module).score.parameters() if weight.requires_grad)
    features = _collect(engine, reader, hidden_states, source, rows, losses.sequences, full_shape(head)[1])
    fitted = from_main(lambda: fit_head(_placed(features, reader.run.ranks.device), losses, prompts, num_validated))
    zero_state.set_weight(engine, head, fitted.weight)
    return fitted


@torch.no_grad()
def _collect(
    engine: Engine,
    reader: ResponseReader,
    hidden_states: HiddenStates,
    source: ComparisonRows,
    rows: np.ndarray,
    sequences: np.ndarray,
    width: int,
) -> Tensor:
    """Return the hidden states (S, H) that the head reads. Only rank 0 keeps them; the others get (0, H)."""
    run = reader.run
    features = np.empty((len(sequences) if run.ranks.is_main else 0, width), np.float32)
    engine.module.eval()
    for window in batches.windows(len(rows), reader.micro_batch_size, run.ranks.data_size):
        run.phase(f"fitting the score head: row {window[0] + 1:,} of {len(rows):,}")
        own = []
        for micro_batch in reader.micro_batches(source, rows[window]):
            numbers = [sequence for row in micro_batch for sequence in source.sequences(row)]
            own.append((numbers, hidden_states(engine, source, micro_batch).cpu().numpy()))
        for numbers, states in (part for parts in gather_objects(own) for part in parts):
            if not (is_finite := np.isfinite(states).all(1)).all():
                place = source.place(source.owners[numbers[is_finite.argmin()]])
                raise RunFailed(
                    f"the model's hidden state is not finite for {place['path']}:{place['line']}; use"
                    " model.dtype=bf16 or fp32, or check the weights in model.path"
                )
            if run.ranks.is_main:
                features[np.searchsorted(sequences, numbers)] = states
    engine.module.train()
    return torch.from_numpy(features)


def _placed(features: Tensor, device: torch.device) -> Tensor:
    """Move the features to the GPU if it has room for them and for the (H, H) matrices of the fit."""
    if features.numel() <= MOST_DOUBLES:
        features = features.double()
    if device.type == "cuda":
        torch.cuda.empty_cache()
        if features.nbytes + 8 * 8 * features.shape[1] ** 2 + 2**30 > torch.cuda.mem_get_info(device)[0]:
            return features
    return features.to(device)

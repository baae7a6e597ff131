"""Compare decoding with recurrent states in place against the model's plain forward pass, once for each model."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from rlhf_cli.common.notices import notify
from rlhf_cli.models import architecture
from rlhf_cli.models.memory.errors import is_memory_error

PROMPT_LENGTHS = (8, 3, 6)
NUM_STEPS = 3
# The largest accepted mean error of the logits, relative to the effect of another prompt.
TOLERANCE = 1e-2
LOW_PRECISION_TOLERANCE = 0.25  # rounding also changes which experts a token gets
KEEPS_STATES = "keeps_states_in_place"  # the attribute of a model


def keeps_states(model: Any, make_decoder: Callable[[Any, int, int], Any]) -> bool:
    """Whether `make_decoder(model, rows, columns)` gives the model's logits. It needs no communication."""
    if not hasattr(model, KEEPS_STATES):
        try:
            problem = None if _is_equal(model, make_decoder) else "its logits would differ"
        except Exception as failure:  # a model may use transformers' cache in any way
            if is_memory_error(failure):
                raise
            problem = repr(failure)
        setattr(model, KEEPS_STATES, problem is None)
        if problem is not None:
            name = type(model).__name__
            notify("slow_path", f"{name} generates without continuous batching: {problem}", subject=name)
    return bool(getattr(model, KEEPS_STATES))


@torch.no_grad()
def _is_equal(model: Any, make_decoder: Callable[[Any, int, int], Any]) -> bool:
    """Different prompts continue with the same tokens."""
    generator = np.random.default_rng(0)
    low = architecture.vocab_size(model) // 4  # special tokens are usually at the ends of the vocabulary
    *prompts, suffix = (generator.integers(low, 3 * low, length) for length in (*PROMPT_LENGTHS, NUM_STEPS))
    decoder = make_decoder(model, len(prompts), max(PROMPT_LENGTHS) + NUM_STEPS)
    decoder.prefill([np.append(prompt, suffix[0]) for prompt in prompts])
    steps = [decoder.step(torch.full((len(prompts),), int(token), device=decoder.device)) for token in suffix]
    rows = [torch.from_numpy(np.append(prompt, suffix))[None].to(decoder.device) for prompt in prompts]
    expected = torch.cat([model(input_ids=row, use_cache=False).logits[:, -NUM_STEPS:] for row in rows]).float()
    error = (torch.stack(steps, 1) - expected).abs().mean()
    effect = (expected.roll(1, 0) - expected).abs().mean()
    return bool(error <= (TOLERANCE if model.dtype.itemsize >= 4 else LOW_PRECISION_TOLERANCE) * effect)

"""Find out, once for each model, how it can decode from a paged cache. No probe needs communication."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from rlhf_cli.common.notices import notify
from rlhf_cli.models import architecture
from rlhf_cli.models.layout.recurrent import num_attention_layers
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.models.memory.errors import is_memory_error

PROMPT_LENGTHS = (8, 3, 6)
NUM_STEPS = 3
# The largest accepted mean error of the logits, relative to the effect of another prompt.
TOLERANCE = 1e-2
LOW_PRECISION_TOLERANCE = 0.25  # rounding also changes which experts a token gets
KEEPS_STATES = "keeps_states_in_place"  # the attribute of a model
READS_PAGES = "reads_pages_in_place"  # likewise

MakeDecoder = Callable[[Any, int, int, int, bool], Any]  # as `PagedDecoder`

log = logging.getLogger(__name__)


@torch.no_grad()
def reads_pages(model: Any, make_decoder: MakeDecoder) -> bool:
    """Whether every attention layer of a model can read its pages in place."""
    if not hasattr(model, READS_PAGES):
        decoder = make_decoder(model, 2, 1, 1, True)
        tokens = torch.zeros(2, 1, dtype=torch.int64, device=decoder.device)
        try:
            decoder.call(architecture.backbone(model), tokens, tokens - 1)
            is_possible = decoder.current.paged.num_calls >= num_attention_layers(model)
        except Exception as failure:  # a model may use transformers' cache in any way
            if is_memory_error(failure):
                raise
            log.info("%s decodes from copies of its KV cache: %r", type(model).__name__, failure)
            is_possible = False
        setattr(model, READS_PAGES, is_possible and "position_ids" in inspect.signature(model.forward).parameters)
    return bool(getattr(model, READS_PAGES))


def keeps_states(model: Any, make_decoder: MakeDecoder, in_place: bool) -> bool:
    """Whether decoding with recurrent states in place gives the logits of the model's plain forward pass."""
    if not hasattr(model, KEEPS_STATES):
        try:
            problem = None if _is_equal(model, make_decoder, in_place) else "its logits would differ"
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
def _is_equal(model: Any, make_decoder: MakeDecoder, in_place: bool) -> bool:
    """Different prompts continue with the same tokens."""
    generator = np.random.default_rng(0)
    low = architecture.vocab_size(model) // 4  # special tokens are usually at the ends of the vocabulary
    *prompts, suffix = (generator.integers(low, 3 * low, length) for length in (*PROMPT_LENGTHS, NUM_STEPS))
    lengths = np.array(PROMPT_LENGTHS) + NUM_STEPS
    decoder = make_decoder(model, len(prompts), lengths.max(), int((lengths // memory.PAGE_TOKENS + 1).sum()), in_place)
    decoder.prefill([np.append(prompt, suffix[0]) for prompt in prompts])
    decoder.reserve(lengths)
    first = torch.tensor(PROMPT_LENGTHS, device=decoder.device)[:, None]
    steps = [decoder.step(torch.full_like(first, token), first + step) for step, token in enumerate(suffix.tolist())]
    rows = [torch.from_numpy(np.append(prompt, suffix))[None].to(decoder.device) for prompt in prompts]
    expected = torch.cat([model(input_ids=row, use_cache=False).logits[:, -NUM_STEPS:] for row in rows]).float()
    error = (torch.cat(steps, 1) - expected).abs().mean()
    effect = (expected.roll(1, 0) - expected).abs().mean()
    return bool(error <= (TOLERANCE if model.dtype.itemsize >= 4 else LOW_PRECISION_TOLERANCE) * effect)

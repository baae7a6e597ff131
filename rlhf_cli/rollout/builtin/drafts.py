"""Guess the next tokens of a text from its own past, so that one step can check several.

A token is a function of its logits and of its position's noise. A draft is accepted only where it is the token that was
sampled, so the responses are the same as without drafts.

Shapes: n rows, C columns of their texts, Q tokens of each in a step.
"""

from __future__ import annotations

import torch
from torch import Tensor

from rlhf_cli.models.memory.block_sizes import active_parameters
from rlhf_cli.models.trainable import count_parameters
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.rollout.builtin.decoder import Decoder

MAX_TOKENS = 4  # of a row in a step: its last token, and the draft
MAX_MATCH = 4
# Up to so many tokens, reading the weights takes most of a step. By the device, and the bytes of a weight.
CHEAP_TOKENS = {("cuda", 2): 256, ("cpu", 4): 3}
MIN_CHANCE = 0.2  # that a drafted token is accepted
PRIOR_HITS, PRIOR_GUESSES = 12, 32


def look_up(text: Tensor, lengths: Tensor, count: int) -> Tensor:
    """The `count` tokens that followed the longest match of each row's end, and of equal ones the latest.

    text (n, C), lengths (n, 1) -> (n, count). A draft that reaches the end of its text repeats itself.
    """
    columns = torch.arange(text.shape[1], dtype=text.dtype, device=text.device)
    is_match = columns < lengths - 1
    ranks = columns * is_match
    for back in range(MAX_MATCH):
        last = text.gather(1, (lengths - 1 - back).clamp(min=0))
        is_match &= (text.roll(back, 1) == last) & (columns >= back)
        ranks.add_(is_match, alpha=len(columns))
    start = ranks.argmax(1, keepdim=True) + 1
    return text.gather(1, start + torch.arange(count, device=text.device) % (lengths - start).clamp(min=1))


class DraftRule:
    """Drafts as many tokens as keep a step bound by its weights and are each accepted at least one time in five.

    It decides by counts alone, so a resumed run repeats.
    """

    def __init__(self, decoder: Decoder):
        model = decoder.model
        self.cheap_tokens = self.min_rows = 0
        # A recurrent state cannot go back, and quantized weights are fast only for a single token.
        is_suited = decoder.reads_pages and decoder.takes_prefixes and getattr(model, "hf_quantizer", None) is None
        if fast_paths.are_on and is_suited:
            self.cheap_tokens = CHEAP_TOKENS.get((decoder.device.type, model.dtype.itemsize), 0)
            # With fewer rows, a mixture of experts would read further weights for the drafts.
            self.min_rows = round(2 * (count_parameters(model).total / active_parameters(model) - 1))
        self.hits = PRIOR_HITS
        self.guesses = PRIOR_GUESSES

    def applies_to(self, num_rows: int) -> bool:
        """Whether drafts are looked up. They are then compared with the samples even if the model checks none."""
        return self.min_rows <= num_rows <= self.cheap_tokens // 2

    def num_tokens(self, num_rows: int) -> int:
        """The tokens of each row in the next step."""
        most = min(MAX_TOKENS, self.cheap_tokens // num_rows) if self.applies_to(num_rows) else 1
        return sum((self.hits / self.guesses) ** place >= MIN_CHANCE for place in range(most))

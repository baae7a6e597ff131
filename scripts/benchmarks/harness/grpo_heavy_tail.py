"""The reward file of our program in `grpo.py --heavy-tail`. Loading it makes the rank sample the forced lengths.

Only the logits change, so the scheduler learns a response's length when it ends, as in any run.
"""

from __future__ import annotations

from unittest import mock

import torch
from torch import Tensor

from harness import grpo_reward
from harness.grpo_lengths import force_ends, forced_lengths
from rlhf_cli.ops.sampling import draw_tokens
from rlhf_cli.options.schema import SamplingConfig
from rlhf_cli.rollout.builtin import rows, sampler
from rlhf_cli.rollout.request import Request


class ForcedRows(rows.RunningRows):
    """Needs as many slots as a batch has responses, and one step per call, as on a CPU."""

    def advance(self) -> tuple[int, dict[int, int]]:
        assert self.steps_per_look == 1
        with mock.patch.object(rows, "draw_tokens", self._draw):
            return super().advance()

    def _draw(self, logits: Tensor, keys: Tensor, tokens: Tensor, sampling: SamplingConfig, compiled: bool) -> Tensor:
        wanted = torch.tensor([self._length(row.request) for row in self.rows])
        is_last = torch.from_numpy(self.lengths) + 1 == wanted
        is_end = self.table[self.states] >= self.stops.num_open
        return draw_tokens(force_ends(logits, is_end, is_last), keys, tokens, sampling, compiled)

    def _length(self, request: Request) -> int:
        batch, index = divmod(request.sample, 1 << 32)  # see rl.ppo.flight.sample_number
        return forced_lengths(batch, int(self.sampling.batch_size), request.max_new_tokens)[index]


def score(prompts: list[str], responses: list[str]) -> list[float]:
    return grpo_reward.score(prompts, responses)


sampler.RunningRows = ForcedRows

"""Compare the generation engine with the policy, by the log-probabilities of the tokens that it has sampled.

Only tokens of the current weights count: not tool results, older tokens under ppo.lag, or responses from the data.

Shapes: R responses, T sampled tokens of the longest.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data.sample import Sample
from rlhf_cli.rollout.engine import EngineName
from rlhf_cli.training.rl.passes import ForwardPasses

METRIC = "rollout/logprob_gap"
MAX_GAP = 0.5  # nats per token; rounding in bf16 makes 0.05 to 0.1
MIN_TOKENS = 16  # fewer get the allowance of this many, since rounding can send a single token to other experts
MIN_TEMPERATURE = 0.1  # below it the limit grows, as the rounding errors of the logits do
# A pass that is made only for the comparison reads one response in 16, within these bounds.
RESPONSES_PER_CHECKED = 16
MIN_CHECKED = 4
MAX_CHECKED = 16
# Of the built-in engine's gap. In fp32, further digits depend on its batches, and thus on ranks and restarts.
DECIMALS = 4
BISECTIONS = 20
NO_TOKENS = np.zeros(0, np.float32)

NAMES = {"own": "the built-in engine", "vllm": "vLLM"}
ADVICE = {
    "own": "a fast path or its KV cache is wrong for this model; set fast_paths=false, or generation.engine=vllm",
    "vllm": "it has stale weights or implements the model differently; set generation.engine=own",
}


class EngineGap(NamedTuple):
    """The result of an iteration's comparison, the same on every rank. RAFT stores it under these names.

    Attributes:
        mean: The mean absolute difference in nats per token; None if it is not finite.
        is_wrong: Neither rounding nor the sampling options explain it.
    """

    engine: EngineName
    mean: float | None
    is_wrong: bool

    @property
    def metrics(self) -> dict[str, float]:
        return {} if self.mean is None else {METRIC: self.mean}

    @property
    def fault(self) -> str:
        """What is wrong and what to do; empty if nothing is."""
        if not self.is_wrong:
            return ""
        amount = "an amount that is not finite" if self.mean is None else f"{self.mean:.2f} nats per token"
        symptom = f"{NAMES[self.engine]}'s log-probabilities differ from the policy's by {amount}"
        return f"{symptom}: {ADVICE[self.engine]}"


class EngineCheck:
    """The comparison of one iteration. All ranks create it together, before the policy is updated.

    Args:
        iteration: The version of the policy's weights, which the engine was given for these samples.
        gets_logprobs: `result` will get the policy's log-probabilities. Otherwise the policy reads a few responses now.
    """

    def __init__(self, passes: ForwardPasses, samples: Sequence[Sample], iteration: int, gets_logprobs: bool = False):
        self._engine = passes.models.engine_name
        self._sampling = sampling = passes.config.generation
        self._reported = [NO_TOKENS if sample.logprobs is None else sample.logprobs for sample in samples]
        self._is_current = [(NO_TOKENS if s.versions is None else s.versions) == iteration for s in samples]
        self._of_sample: EngineGap | None = None
        # vLLM reports the probabilities after top_k and top_p, and the built-in engine those before.
        is_filtered = self._engine == "vllm" and (sampling.top_k > 0 or sampling.top_p < 1)
        rows = checked_rows(np.array([np.count_nonzero(is_current) for is_current in self._is_current]))
        if rows and (is_filtered or not gets_logprobs):
            logprobs, entropy = passes.logprobs_and_entropy([samples[row] for row in rows])
            allowed = filter_allowance(entropy, sampling.top_k, sampling.top_p) if is_filtered else None
            self._of_sample = self._compare(logprobs, rows, allowed)

    def result(self, logprobs: Tensor | None = None, rows: Sequence[int] = ()) -> EngineGap | None:
        """Return the gap, or None if no token can be compared.

        Args:
            logprobs: Of the responses `rows`, under the policy before the update and at the sampling temperature.
        """
        if logprobs is None or not any(self._is_current[row].any() for row in rows):
            return self._of_sample
        gap = self._compare(logprobs, list(rows), None)
        return gap if self._of_sample is None else gap._replace(is_wrong=self._of_sample.is_wrong)

    def _compare(self, logprobs: Tensor, rows: list[int], allowed: Tensor | None) -> EngineGap:
        """Compare the responses `rows`. The engine's values may exceed `logprobs` by `allowed`, of the same shape."""
        masks = [self._is_current[row] for row in rows]
        reported = _kept_tokens((self._reported[row] for row in rows), masks)
        difference = reported - _kept_tokens(logprobs.numpy(), masks)
        unexplained = difference.abs()
        mean = unexplained.mean().item()
        if not math.isfinite(mean):
            return EngineGap(self._engine, None, True)
        if allowed is not None:
            unexplained = torch.maximum(difference - _kept_tokens(allowed.numpy(), masks), -difference).clamp(min=0)
        limit = MAX_GAP * max(MIN_TOKENS, len(difference)) * max(1.0, MIN_TEMPERATURE / self._sampling.temperature)
        is_wrong = unexplained.sum().item() > limit
        return EngineGap(self._engine, round(mean, DECIMALS) if self._engine == "own" else mean, is_wrong)


def _kept_tokens(by_response: Iterable[np.ndarray], masks: Sequence[np.ndarray]) -> Tensor:
    """Join the values that each response's mask keeps. Padding after the mask's end is dropped."""
    kept = [values[: len(mask)][mask] for values, mask in zip(by_response, masks, strict=True)]
    return torch.from_numpy(np.concatenate(kept))


def checked_rows(num_tokens: np.ndarray) -> list[int]:
    """Choose a few responses by their numbers of comparable tokens, (R,).

    Their lengths are spread evenly, from the longest, which has been through the most shapes of the engine's batch.
    """
    longest_first = np.argsort(-num_tokens, kind="stable")[: np.count_nonzero(num_tokens)]
    wanted = min(max(MIN_CHECKED, len(num_tokens) // RESPONSES_PER_CHECKED), MAX_CHECKED)
    count = min(wanted, len(longest_first))
    return [int(longest_first[i * len(longest_first) // count]) for i in range(count)]


def filter_allowance(entropy: Tensor, top_k: int, top_p: float) -> Tensor:
    """Bound the rise of a log-probability when a distribution with this entropy is filtered and normalized again.

    The rise is −log m, if the kept tokens have the probability m. The k likeliest tokens have at most m each, and all
    others at most m / k, so the entropy is at least −log m + (1 − m) log k. top_p keeps at least that fraction of m,
    and the likeliest token, whose probability is at least exp(−entropy).
    """
    low = torch.zeros_like(entropy)
    high = entropy if top_k else low
    for _ in range(BISECTIONS if top_k else 0):
        middle = (low + high) / 2
        is_possible = middle + (1 - (-middle).exp()) * math.log(top_k) <= entropy
        low = middle.where(is_possible, low)
        high = high.where(is_possible, middle)
    return torch.minimum(high - math.log(top_p), entropy)

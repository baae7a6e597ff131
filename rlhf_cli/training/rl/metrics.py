"""Metrics of a PPO, GRPO or RAFT iteration, under the names that TRL uses (see docs/reference/metrics.md)."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from torch import nn

from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.ranks import map_over_ranks
from rlhf_cli.models.architecture import text_config
from rlhf_cli.models.memory.block_sizes import attention_flops
from rlhf_cli.models.trainable import multiplied_parameters
from rlhf_cli.ops.diversity import SEPARATORS, distinct_n, expectation_adjusted_distinct, repetition
from rlhf_cli.reporting.metrics import PeakFlops, flops_per_token
from rlhf_cli.reward.shaping import Scores
from rlhf_cli.rollout.stops import token_pieces
from rlhf_cli.training.rl.micro_batches import count_tokens
from rlhf_cli.training.rl.models import Models


def reward_metrics(scores: Scores, rows: Sequence[int] | slice = slice(None)) -> dict[str, float]:
    """Means of each source, over `rows`, and hit rates of each rule, over all."""
    means = {name: values[rows].nanmean() for name, values in scores.by_source.items()}
    metrics = {f"reward/{name}": mean.item() for name, mean in means.items() if not mean.isnan()}
    return metrics | {f"rules/{name}": hit.double().mean().item() for name, hit in scores.hits.items()}


def text_metrics(samples: Sequence[Sample], tokenizer: Any, vocab_size: int) -> dict[str, float]:
    """text/...: length, endings, diversity, separators and repetition, without end tokens. All ranks call it."""
    tokens = [sample.text_ids for sample in samples]
    is_separator = _separator_mask(tokenizer, vocab_size)
    count = len(samples)
    return {
        "text/length": sum(sample.num_sampled for sample in samples) / count,
        "val/num_eos_tokens": float(sum(sample.ending == "eos" for sample in samples)),
        "text/eos_rate": sum(sample.ending == "eos" for sample in samples) / count,
        "text/stop_rate": sum(sample.ending == "stop" for sample in samples) / count,
        "text/distinct_1": distinct_n(tokens, 1),
        "text/distinct_2": distinct_n(tokens, 2),
        "text/adjusted_distinct_1": expectation_adjusted_distinct(tokens, 1, vocab_size),
        "text/separator_ratio": sum(int(is_separator[row].sum()) for row in tokens) / max(1, sum(map(len, tokens))),
        "text/repetition": repetition(tokens, map_samples=map_over_ranks),
        "text/blank_rate": sum(not sample.text.strip() for sample in samples) / count,
    }


def matched_distinct_2(samples: Sequence[Sample], initial_length: float | None) -> float:
    """Distinct-2 on at most `initial_length` tokens per response, on average, so that growth does not lower it."""
    length = sum(sample.num_sampled for sample in samples) / len(samples)
    return distinct_n([sample.text_ids for sample in samples], 2, min(1.0, (initial_length or length) / length))


@lru_cache(maxsize=4)
def _separator_mask(tokenizer: Any, vocab_size: int) -> np.ndarray:
    """(V,) bool: the tokens that ops.diversity counts as separators."""
    return np.array([piece.decode(errors="replace") in SEPARATORS for piece in token_pieces(tokenizer, vocab_size)])


class Work(NamedTuple):
    """The tokens of an iteration that the policy read without gradients, the reference read, and the policy trained."""

    read: int
    reference: int
    trained: int
    has_generated: bool = True  # False if the responses come from the data


def iteration_flops(models: Models, samples: Sequence[Sample], work: Work) -> float:
    """The floating-point operations that an iteration needed, for perf/mfu. Skipped passes do not count."""
    rows = range(len(samples))
    policy = multiplied_parameters(models.policy.module)
    generated = count_tokens(samples, rows, share_prompts=True) if work.has_generated else 0
    flops = 2.0 * policy.total * (generated + work.read + work.reference) + flops_per_token(*policy) * work.trained
    num_forward = generated + work.read + work.reference + 3 * work.trained
    flops += _attention_per_token(models.policy.module, samples) * num_forward
    # The reference counts as the size of the policy above; the difference is charged with the reward models.
    flops += 2.0 * (models.num_read - policy.total) * count_tokens(samples, rows, share_prompts=False)
    if models.critic is not None:
        critic = multiplied_parameters(models.critic.module)
        flops += 2.0 * critic.total * generated + flops_per_token(*critic) * work.trained
        flops += _attention_per_token(models.critic.module, samples) * (generated + 3 * work.trained)
    return flops


def _attention_per_token(model: nn.Module, samples: Sequence[Sample]) -> float:
    """The mean FLOPs of attention in a forward pass."""
    sequences = [sequence for sample in samples for sequence in sample.sequences]
    lengths = np.array([len(sequence.prompt_ids) + len(sequence.response_ids) for sequence in sequences])
    return attention_flops(text_config(model), lengths) / max(1, int(lengths.sum()))


class Clock:
    """Seconds of each phase of an iteration. resumed: an earlier start worked on it, too, nobody knows how long."""

    def __init__(self) -> None:
        self._last = time.monotonic()
        self.reset()

    def reset(self) -> None:
        """Begin the next iteration at the last lap, so that no time is lost between the two."""
        self.seconds = {"generate": 0.0, "score": 0.0, "train": 0.0, "other": 0.0}
        self.resumed = False

    def split(self) -> float:
        """The seconds since the last lap or split. They are not added to any phase."""
        before = self._last
        self._last = time.monotonic()
        return self._last - before

    def lap(self, phase: str) -> None:
        """What has passed since the last lap was this."""
        self.seconds[phase] += self.split()

    @property
    def total(self) -> float:
        return sum(self.seconds.values())

    def metrics(
        self, samples: int, tokens: int, flops: float, peak: PeakFlops, has_generated: bool
    ) -> dict[str, float]:
        """The perf/... metrics of an iteration. Speeds are NaN if it was resumed.

        Args:
            samples, tokens: Its responses and their tokens, over all ranks.
            flops: The work of one rank.
        """
        total, generating = (
            math.nan if self.resumed else max(seconds, 1e-9) for seconds in (self.total, self.seconds["generate"])
        )
        return {
            "perf/samples_per_s": samples / total,
            "perf/tokens_per_s": tokens / total,
            **({"perf/rollout_tokens_per_s": tokens / generating} if has_generated else {}),
            **{f"perf/{name}_s": seconds for name, seconds in self.seconds.items()},
            "perf/mfu": peak.utilization(flops / total),
        }

    def shares(self) -> str:
        """The percentages of the time spent on generating, scoring and training."""
        parts = [self.seconds[phase] for phase in ("generate", "score", "train")]
        return "/".join(f"{100 * part / (self.total or 1.0):.0f}" for part in parts)

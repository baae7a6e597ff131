"""Evaluate the current policy on held-out prompts and text."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.environment.metrics import episode_metrics
from rlhf_cli.files import write_rows
from rlhf_cli.ops.diversity import distinct_n
from rlhf_cli.reward.rewards import find_unscored, nan_to_none, with_crashes_last
from rlhf_cli.rl.evaluation.selection import Evaluation
from rlhf_cli.rl.evaluation.subsets import mean_metrics, pick_prompts, subset_metrics
from rlhf_cli.rl.generation import SampleGenerator
from rlhf_cli.rl.metrics import reward_metrics
from rlhf_cli.rl.models import Models
from rlhf_cli.rl.passes import ForwardPasses
from rlhf_cli.rl.samples import length_and_reference, sample_row
from rlhf_cli.rl.scoring import SampleScorer, ScoredResponses, crashed
from rlhf_cli.rl.state import RlState
from rlhf_cli.rollout.jobs import request_for
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.run.data.tax_text import load_tax_text
from rlhf_cli.runtime.engine import Engine
from rlhf_cli.supervised.tax import TaxMeter
from rlhf_cli.supervised.text import TextReader, loss_metrics

EVALUATION = 1 << 62  # evaluations number their samples from here, so that all of them sample with the same noise

TrainedScores = Callable[[Sequence[Sample], ScoredResponses], Tensor]


class HeldOutPrompts:
    """The prompts of a run's evaluations. All ranks use it together."""

    def __init__(
        self, prompts: PreparedPrompts, generator: SampleGenerator, scorer: SampleScorer, passes: ForwardPasses
    ):
        self.generator = generator
        self.scorer = scorer
        self.passes = passes
        self.config = config = passes.config
        self.prompts, self.subsets = pick_prompts(prompts, config.eval)
        self.sampling = replace(config.generation, temperature=config.eval_temperature)

    def generate(self) -> list[Sample]:
        """One response to each prompt. Raises StopRequested."""
        limit = self.sampling.max_new_tokens
        requests = {i: request_for(prompt, EVALUATION + i, limit) for i, prompt in enumerate(self.prompts)}
        return list(self.generator.generate(self.prompts, requests, self.sampling).values())

    def measure(
        self,
        samples: Sequence[Sample],
        state: RlState,
        trained_scores: TrainedScores,
        rule_scores: Callable[[ScoredResponses], Tensor],
    ) -> dict[str, float]:
        """Score the responses, add them to `state.evaluations` and samples/eval_N.jsonl, and return their metrics.

        Args:
            trained_scores: Adds the penalties of training, if the run selects by the measure "score". The reward
                of an unscored response is NaN.
            rule_scores: Converts the rules' scores to the scale of the rewards.

        Raises:
            StopRequested: It may then be called again.
        """
        config = self.config
        count = len(samples)
        selected_by = config.selection.measure if config.selection else None
        scored = self.scorer.score(samples, is_held_out=True)
        has_crashed = crashed(samples)
        known = self._without_filled(scored, has_crashed)
        scored = scored._replace(rules=scored.rules._replace(score=rule_scores(known)))
        rewards = with_crashes_last(scored.with_rules(scored.reward), has_crashed, state.lowest_reward)
        state.lowest_reward = min(state.lowest_reward, rewards.min().item())
        tensors = {f"reward/{name}": scores for name, scores in scored.by_source.items()}
        metrics = {}
        if scored.by_source:
            tensors["reward"] = rewards.masked_fill(scored.with_rules(known.reward).isnan(), math.nan)
            stderr = rewards.std().item() / math.sqrt(count) if count > 1 else 0.0
            metrics = {"eval_reward": rewards.mean().item(), "eval_reward_stderr": stderr}
        if selected_by == "score":
            tensors["score"] = trained_scores(samples, known)
        if config.evaluates_kl:
            logprobs, ref_logprobs = self.passes.policy_and_reference(samples, self.sampling.temperature)
            tensors["kl"] = (logprobs - ref_logprobs).double().sum(1)
        values = {measure: nan_to_none(tensor) for measure, tensor in tensors.items()}
        for measure in (selected_by, "kl"):
            if measure in values and measure != "reward":
                metrics |= mean_metrics(f"eval_{measure}", values[measure])

        evaluation = Evaluation(iteration=state.iteration, values=values, crashed=has_crashed.nonzero()[:, 0].tolist())
        state.evaluations = [*(e for e in state.evaluations if e["iteration"] < state.iteration), evaluation]
        if self.passes.run.ranks.is_main:
            filled = {"reward": rewards.tolist()} if scored.by_source else {}  # as in eval_reward
            self._write_samples(samples, scored, state.iteration, values | filled)
        return metrics | {
            "eval_length": sum(sample.num_sampled for sample in samples) / count,
            "eval_ended": sum(sample.is_finished for sample in samples) / count,
            "eval_distinct_2": distinct_n([sample.text_ids for sample in samples], 2),
            **{f"eval_{name}": value for name, value in reward_metrics(scored).items()},
            **{f"eval_{name}": value for name, value in episode_metrics(samples).items()},
            **{f"eval_{name}": value for name, value in self.passes.models.rewards.take_metrics().items()},
            **subset_metrics(self.subsets, {name: values[name] for name in values if name in ("reward", selected_by)}),
        }

    def _without_filled(self, scored: ScoredResponses, has_crashed: Tensor) -> ScoredResponses:
        """Put NaN back where `fill_unscored` has made up a reward, which must not count as an observation."""
        if not scored.by_source:
            return scored
        is_filled = find_unscored(self.passes.models.rewards.config, scored.by_source) & ~has_crashed
        return scored._replace(reward=scored.reward.masked_fill(is_filled, math.nan))

    def _write_samples(
        self, samples: Sequence[Sample], scored: ScoredResponses, iteration: int, values: Mapping[str, Sequence[Any]]
    ) -> None:
        run_dir = self.passes.run.run_dir
        names = {"reward": "score", "score": "penalized_score", "kl": "kl"}
        columns = {column: values[measure] for measure, column in names.items() if measure in values} | self.subsets
        rows = [
            {"iteration": iteration, **sample_row(sample, self.scorer.format, scored, i)}
            | length_and_reference(self.config, self.scorer.format, sample)
            | {name: column[i] for name, column in columns.items()}
            for i, sample in enumerate(samples)
        ]
        write_rows(run_dir / "samples" / f"eval_{iteration:08d}.jsonl", with_kept_images(rows, run_dir))


def open_tax_meter(models: Models, state: RlState) -> TaxMeter | None:
    """Load the text of eval.tax_path, if it is set. All ranks call it."""
    config = models.config
    rows = load_tax_text(config.eval, config.data, models.bundle, models.positions, models.run)
    if rows is None:
        return None
    return TaxMeter(TextReader(rows, models.pad_id, config.train.micro_batch_size), state, models.run)


def tax_metrics(meter: TaxMeter, policy: Engine, iteration: int) -> dict[str, float]:
    """Measure the alignment tax. The loss is also logged under its released names, eval_loss and eval_perplexity."""
    metrics = meter.evaluate(policy, iteration)
    return loss_metrics(metrics["eval_tax_loss"]) | metrics if metrics else {}


@contextmanager
def restoring_generators(device: torch.device) -> Iterator[None]:
    """Undo any use of the global random generators, from which a user's reward function may also sample in training."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    try:
        with torch.random.fork_rng([device] if device.type == "cuda" else []):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)

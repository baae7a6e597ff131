"""Evaluate the current policy on held-out prompts and text."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.common.files import read_rows, write_rows
from rlhf_cli.common.stats.means import mean_of
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.environment.metrics import episode_metrics
from rlhf_cli.ops.diversity import overlap
from rlhf_cli.options.schema import RlConfig, RolloutConfig
from rlhf_cli.options.schema.stages.rl import EVAL_COLUMNS
from rlhf_cli.reporting.analysis.stored import evaluation_files
from rlhf_cli.reward.correct import verdicts_of
from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.reward.shaping import Response, RunningMoments, Scores, shape
from rlhf_cli.rollout.jobs import Job, request_for
from rlhf_cli.training.rl import scoring
from rlhf_cli.training.rl.alarms import KL, LENGTH
from rlhf_cli.training.rl.evaluation.record import (
    Evaluation,
    apply_floor,
    by_prompt,
    evaluation_of,
    leads,
    mean_in,
    paired_gain,
)
from rlhf_cli.training.rl.evaluation.signs import baseline_of, count_signs
from rlhf_cli.training.rl.generation import SampleGenerator
from rlhf_cli.training.rl.metrics import matched_distinct_2, reward_metrics, text_metrics
from rlhf_cli.training.rl.models import Models
from rlhf_cli.training.rl.passes import ForwardPasses
from rlhf_cli.training.rl.samples import response_rows, write_samples
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.run.data.subsets import pick_prompts, subset_metrics
from rlhf_cli.training.run.data.tax_text import load_tax_text
from rlhf_cli.training.supervised.tax import TaxMeter
from rlhf_cli.training.supervised.text import TextReader, loss_metrics

EVALUATION = 1 << 62  # evaluations number their samples from here, so that all of them sample with the same noise


class Distance(NamedTuple):
    """The KL to the reference in nats per response, and the mean length of the responses on which it was measured."""

    kl: float
    length: float


class HeldOutPrompts:
    """The prompts of a run's evaluations. All ranks use it together."""

    def __init__(self, prompts: PreparedPrompts, generator: SampleGenerator, passes: ForwardPasses):
        self.generator = generator
        self.passes = passes
        self.config = config = passes.config
        self.prompts, self.subsets = pick_prompts(prompts, config.eval, config.reward.sources)
        self.sampling = replace(config.generation, temperature=config.eval_temperature)
        limit = self.sampling.max_new_tokens
        repeated = (prompt for prompt in self.prompts for _ in range(config.eval.samples_per_prompt))
        numbered = enumerate(repeated, EVALUATION)  # no key of a training batch is as large
        self.jobs = {key: Job(prompt, request_for(prompt, key, limit)) for key, prompt in numbered}

    def generate(self, sampling: RolloutConfig | None = None) -> list[Sample]:
        """The responses to each prompt in turn, by default at eval.temperature. Raises StopRequested."""
        prompts = [job.prompt for job in self.jobs.values()]
        requests = dict(enumerate(job.request for job in self.jobs.values()))
        return list(self.generator.generate(prompts, requests, sampling or self.sampling).values())

    def _kl(self, samples: Sequence[Sample], temperature: float) -> list[float | None]:
        logprobs, ref_logprobs = self.passes.policy_and_reference(samples, temperature)
        return nan_to_none((logprobs - ref_logprobs).double().sum(1))

    def _distance_as_in_training(self) -> Distance | None:
        """Measure the KL on further responses, if it has a limit and the evaluation has another temperature."""
        config = self.config
        sampling = config.generation
        if not (config.has_learned_reward and config.evaluates_kl) or sampling.temperature == self.sampling.temperature:
            return None
        samples = self.generate(sampling)
        kl = mean_of(self._kl(samples, sampling.temperature)).mean
        return Distance(kl, fmean(sample.num_sampled for sample in samples))

    def measure(self, samples: Sequence[Sample], state: RlState) -> dict[str, float]:
        """Score the responses, add them to the history and samples/eval_N.jsonl, and return their metrics.

        Raises:
            StopRequested: It may then be called again.
        """
        models = self.passes.models
        distance = self._distance_as_in_training()
        # A judge would compare a group's responses, whose mean win rate is a half under any policy.
        apart = [replace(sample, group=number) for number, sample in enumerate(samples)]
        by_source = scoring.source_values(models, apart, is_held_out=True)
        kl = self._kl(samples, self.sampling.temperature) if self.config.evaluates_kl else None
        responses = [Response.of(sample) for sample in samples]
        scores, metrics = record_evaluation(self.config, state, state.iteration, by_source, responses, kl, distance)
        evaluation = state.history.evaluations[-1]
        selected_by = self.config.selection.measure if self.config.selection else None
        assert state.history.eval_baseline is not None
        signs = count_signs(responses, state.history.eval_baseline).by_response
        verdicts = verdicts_of(self.config.reward.sources, [scores])
        correct = verdicts[0] if verdicts else None
        if self.passes.run.ranks.is_main:
            numbers = value_columns(self.config, evaluation, state.history.evaluations[0])
            columns: dict[str, Sequence[object]] = {**numbers, "signs": signs, **self._prompt_columns()}
            if correct is not None:
                columns["correct"] = correct
            rows = response_rows(self.config, models.format, samples, scores, columns)
            write_samples(self.passes.run.run_dir, "eval", state.iteration, rows)
        text = text_metrics(samples, models.bundle.tokenizer, models.vocab_size)
        metrics["eval_matched_distinct_2"] = matched_distinct_2(samples, state.history.first_eval.get("eval_length"))
        metrics["eval_overlap"] = overlap([sample.text_ids.tolist() for sample in samples])
        measures = [name for name in ("reward", selected_by) if name in evaluation["values"]]
        means = {name: by_prompt(evaluation, evaluation["values"][name]) for name in measures}
        if correct is not None:
            means["accuracy"] = by_prompt(evaluation, correct)
            metrics |= mean_of(means["accuracy"]).metrics("eval_accuracy")
        return metrics | {
            **{f"eval_{name}": text[f"text/{name}"] for name in ("length", "distinct_2", "repetition", "blank_rate")},
            "eval_ended": sum(sample.is_finished for sample in samples) / len(samples),
            **{f"eval_{name}": value for name, value in reward_metrics(scores).items()},
            **{f"eval_{name}": value for name, value in episode_metrics(samples).items()},
            **{f"eval_{name}": value for name, value in models.rewards.take_metrics().items()},
            **subset_metrics(self.subsets, means),
        }

    def _prompt_columns(self) -> dict[str, Sequence[object]]:
        """Return each response's subsets, and its number among the responses to its prompt."""
        numbers = range(self.config.eval.samples_per_prompt)
        subsets = {kind: [label for label in labels for _ in numbers] for kind, labels in self.subsets.items()}
        return {**subsets, "sample": list(numbers) * len(self.prompts)}


def record_evaluation(
    config: RlConfig,
    state: RlState,
    iteration: int,
    by_source: Mapping[str, Tensor],
    responses: Sequence[Response],
    kl: list[float | None] | None,
    distance: Distance | None = None,
) -> tuple[Scores, dict[str, float]]:
    """Add an evaluation to the state. Returns its scores, and the metrics of its reward, gain and KL.

    Args:
        distance: At the temperature of training, if `responses` and `kl` are from another. The limits apply to it.
    """
    selected_by = config.selection.measure if config.selection else None
    moments = RunningMoments(**state.history.eval_moments or {})
    scores = shape(config.scoring.for_evaluation, by_source, responses, moments, is_held_out=True)
    state.history.eval_moments = scores.moments._asdict()
    earlier = [each for each in state.history.evaluations if each["iteration"] < iteration]
    evaluation = evaluation_of(iteration, scores, selected_by == "score")
    evaluation["samples_per_prompt"] = config.eval.samples_per_prompt
    if kl is not None:
        evaluation["values"]["kl"] = kl
    metrics = {"eval_truncated": fmean(not response.is_finished for response in responses)}
    if distance is not None:
        metrics["eval_training_kl"] = distance.kl
    elif kl is not None:
        distance = Distance(mean_of(kl).mean, fmean(response.num_tokens for response in responses))
    if iteration and config.selection is not None:
        evaluation["kl"], evaluation["length"] = _drift(config, state, iteration, distance)
    state.history.eval_baseline = state.history.eval_baseline or baseline_of(responses)
    evaluation["signs"] = count_signs(responses, state.history.eval_baseline).rises
    state.history.evaluations = [*earlier, evaluation]
    apply_floor(state.history.evaluations)
    if gain := paired_gain(state.history.evaluations, iteration, selected_by):
        metrics |= gain.metrics("eval_gain")
    for measure in ("reward", selected_by, "kl"):
        if measure in evaluation["values"]:
            metrics |= mean_in(evaluation, measure).metrics(f"eval_{measure}")
    return scores, metrics


def _drift(config: RlConfig, state: RlState, iteration: int, distance: Distance | None) -> Distance:
    """Return the part of an evaluation's distance that training has added."""
    watched = state.history.watched
    if distance is not None:
        now, length = distance
        start = state.history.first_eval.get("eval_training_kl", state.history.first_eval.get("eval_kl", 0.0))
    elif watched and iteration == state.iteration:  # greedy responses give no estimate, but those of training do
        now = watched[-1][KL]
        start = watched[0][KL]
        length = watched[-1][LENGTH]
    else:
        return Distance(0.0, 0.0)
    # A branch starts at the KL of its parent's training, which counts. The distance to another model does not.
    return Distance(now if config.models.reference is None else now - start, length)


def value_columns(config: RlConfig, evaluation: Evaluation, first: Evaluation) -> dict[str, list[float | None]]:
    """Return the columns of samples/eval_N.jsonl that hold an evaluation's values."""
    values = evaluation["values"]
    columns = {column: values[name] for name, column in EVAL_COLUMNS.items() if name in values}
    measure = config.selection.measure if config.selection else None
    if measure in first["values"] and measure in values:
        columns["gain"] = leads(evaluation, first, measure)
    return columns


def update_stored_values(config: RlConfig, state: RlState, run_dir: Path) -> None:
    """Correct the scores and gains in samples/ that a lower floor has changed. Only rank 0 calls it.

    Sweeps and reports rank a run by these gains.
    """
    files = evaluation_files(run_dir)
    for evaluation in state.history.evaluations:
        path = files.get(evaluation["iteration"])
        if path is None:
            continue
        rows = read_rows(path, lambda row: "gain" in row)[0]
        columns = value_columns(config, evaluation, state.history.evaluations[0])
        if {len(values) for values in columns.values()} != {len(rows)}:
            continue
        updated = [row | {name: values[i] for name, values in columns.items()} for i, row in enumerate(rows)]
        if updated != rows:
            write_rows(path, updated)


def open_tax_meter(models: Models, state: RlState) -> TaxMeter | None:
    """Load the text of eval.tax_path, if it is set. All ranks call it."""
    config = models.config
    rows = load_tax_text(config.eval, config.data, models.bundle, models.positions, models.run)
    if rows is None:
        return None
    return TaxMeter(TextReader(rows, models.pad_id, config.train.micro_batch_size), state.history, models.run)


def tax_metrics(meter: TaxMeter, policy: Engine, iteration: int) -> dict[str, float]:
    """Measure the alignment tax. The loss is also logged as eval_loss and eval_perplexity."""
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

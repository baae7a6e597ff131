"""The forward passes between generation and the update, over no more responses than the update needs.

| KL penalty    | old log-probabilities                             | reference                       |
| in the reward | all responses: the advantages depend on them      | all responses                   |
| in the loss   | those that are trained only after the first step  | all responses                   |
| none          | the same, and the rest of the reference's sample  | a sample, for objective/kl only |

A user's loss gets the reference of all responses, as a penalty in the loss does, unless it declares that it needs none.
`add_logprobs` decides where they come from.

Shapes: R responses, T tokens of the longest.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data.sample import Sample
from rlhf_cli.models.architecture import has_varying_rope, plain_model
from rlhf_cli.options.schema import PpoConfig
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.update import Updater, mini_batches
from rlhf_cli.training.rl.forward import token_values
from rlhf_cli.training.rl.metrics import Work
from rlhf_cli.training.rl.micro_batches import count_tokens
from rlhf_cli.training.rl.models import Models
from rlhf_cli.training.rl.passes import ForwardPasses, num_kl_samples

MIN_DISTANCE = 1e-3  # nats per token: over a hundred times the rounding between two ways to compute them in fp32


def measure_rollout(
    passes: ForwardPasses, samples: Sequence[Sample], kl_in_reward: bool, version: int | None = None
) -> RolloutBatch:
    """Collect what the advantages of these responses depend on, except their scores. Raises StopRequested.

    Args:
        kl_in_reward: The advantages depend on the log-probabilities of all responses.
        version: With ppo.lag, the number of iterations that the policy has been trained for.
    """
    lengths = np.array([sample.num_sampled for sample in samples])
    keep_mask = torch.from_numpy(np.arange(lengths.max()) < lengths[:, None])
    batch = RolloutBatch(
        samples=samples,
        keep_mask=keep_mask,
        logprobs=torch.zeros(keep_mask.shape),
        ref_logprobs=torch.zeros(keep_mask.shape),
        values=None,
        scores=torch.full((len(samples),), torch.nan),
        groups=torch.tensor([sample.group for sample in samples]),
        has_logprobs=torch.zeros(len(samples), dtype=torch.bool),
    )
    if kl_in_reward:
        rows = np.arange(len(samples))
        add_logprobs(passes, batch, [rows], rows, rows[:0], kl_in_reward=True)
        passes.run.raise_if_stop_requested()
    critic = passes.models.critic
    if critic is not None:
        batch.values = passes.measure(partial(token_values, critic.forward), samples)
    config = passes.models.config
    assert isinstance(config, PpoConfig)
    needs_ratios = passes.models.engine_name == "vllm" or version is not None or config.ppo.ratio_masks
    if samples[0].logprobs is not None and needs_ratios:
        batch.engine_logprobs = _per_token([sample.logprobs for sample in samples], keep_mask)
    if version is not None:
        batch.lags = _per_token([sample.versions for sample in samples], keep_mask).neg_().add_(version)
    return batch


def add_logprobs(
    passes: ForwardPasses,
    batch: RolloutBatch,
    reference_parts: Sequence[np.ndarray],
    needed_rows: np.ndarray,
    first_rows: np.ndarray,
    kl_in_reward: bool = False,
) -> None:
    """Give a batch its log-probabilities under the reference and the old policy. Only this decides on their source.

    Args:
        reference_parts: The responses that the reference reads, each part in micro-batches of its own.
        needed_rows: The responses that need old log-probabilities.
        first_rows: Those of the first optimizer step. Its own forward pass provides theirs, since the policy has not
            changed by then.
    """
    models = passes.models
    samples = batch.samples
    temperature = models.config.generation.temperature
    parts = list(filter(len, reference_parts))
    if models.ends.ids:  # merging end tokens takes a pass of the policy anyway; see run/model/end_tokens.py
        for rows in parts:
            logprobs, ref_logprobs = passes.with_merged_ends(samples, temperature, rows.tolist())
            batch.add_logprobs(rows, logprobs)
            batch.ref_logprobs[rows] = ref_logprobs[rows]
    elif parts:
        with models.reference.gathered() as call:
            for rows in parts:
                batch.ref_logprobs[rows] = passes.logprobs(call, samples, temperature, rows)[rows]

    # The generation engine's own are free, where they are exact.
    if samples[0].logprobs is not None and reuses_logprobs(models):
        sampled = _per_token([sample.logprobs for sample in samples], batch.keep_mask)
        # A penalty must be exactly zero for equal weights, since whitening would turn its rounding into advantages.
        has_moved = (sampled - batch.ref_logprobs).abs().sum() > MIN_DISTANCE * int(batch.keep_mask.sum())
        if not kl_in_reward or (has_moved and not models.ends.ids):
            batch.add_logprobs(np.setdiff1d(np.arange(len(samples)), first_rows), sampled)

    # The rest takes a pass of the policy.
    missing = np.setdiff1d(needed_rows, [*first_rows, *batch.measured_rows])
    if len(missing):
        batch.add_logprobs(missing, passes.logprobs(models.policy.forward, samples, temperature, missing))


def reuses_logprobs(models: Models) -> bool:
    """Whether the engine's log-probabilities can be the old ones: it has the same weights, and rounds as finely."""
    config = models.config
    assert isinstance(config, PpoConfig)
    is_exact = models.engine_name == "own" and models.dtype == torch.float32 and config.model.quantization == "none"
    if config.ppo.lag or (config.ppo.kl_coef and config.ppo.kl_in == "loss") or not is_exact:
        return False
    return not has_varying_rope(plain_model(models.policy.module))


def _per_token(values: Sequence[Any], keep_mask: Tensor) -> Tensor:
    """One array per response -> (R, T)."""
    padded = np.zeros(keep_mask.shape, values[0].dtype)
    for row, is_kept, own in zip(padded, keep_mask.numpy(), values, strict=True):
        row[is_kept] = own
    return torch.from_numpy(padded)


def measure_for_update(passes: ForwardPasses, batch: RolloutBatch, updater: Updater, iteration: int) -> None:
    """Add the log-probabilities that the update and the metrics need and that the first step will not provide."""
    if batch.measured_rows:  # for a penalty in the reward
        return
    samples = batch.samples
    config = updater.config
    first_rows, *later_rows = (
        updater.policy_rows(batch, rows) for rows in mini_batches(config, iteration, len(samples))
    )
    loss_reads_reference = bool(batch.kl_coef) or updater.policy_loss.traits.needs_reference
    reference_rows = np.arange(len(samples))
    if not loss_reads_reference:
        # Prompts come in random order, so the first responses to the first prompts are an unbiased sample.
        across_prompts = reference_rows.reshape(-1, config.ppo.group_size).T.ravel()
        reference_rows = across_prompts[: num_kl_samples(config, len(samples))]
    batch.has_reference = torch.from_numpy(np.isin(np.arange(len(samples)), reference_rows))

    other_rows = np.setdiff1d(np.concatenate([reference_rows, *later_rows]), first_rows)
    # A penalty has to be exactly zero for equal weights, so the reference gets the micro-batches of the policy.
    parts = [first_rows, other_rows] if loss_reads_reference else [reference_rows]
    is_initial = iteration == 0 and config.ppo.ref is None and config.ppo.continue_from is None
    batch.is_reference_policy = is_initial and not loss_reads_reference and not passes.models.ends.ids
    add_logprobs(passes, batch, [] if batch.is_reference_policy else parts, other_rows, first_rows)


def planned_work(batch: RolloutBatch, updater: Updater, iteration: int, passes: ForwardPasses) -> Work:
    """The tokens of an iteration's passes. Call it between `measure_for_update` and the update."""
    num_responses = len(batch.samples)

    def tokens(rows: Iterable[int]) -> int:
        return count_tokens(batch.samples, rows, passes.batching.share_prompts)

    steps = mini_batches(updater.config, iteration, num_responses)
    trained = sum(tokens(updater.policy_rows(batch, rows)) for rows in steps)
    read = 0 if reuses_logprobs(passes.models) else tokens(batch.measured_rows)
    return Work(read, tokens(torch.arange(num_responses)[batch.kl_rows].tolist()), trained)

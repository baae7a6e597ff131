"""The metrics and sample responses of a PPO or GRPO iteration, under TRL's names (see docs/reference/metrics.md)."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.common.stats.means import Mean, mean_of
from rlhf_cli.ops.masks import masked_sum
from rlhf_cli.reporting.tables import kl_cell
from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.reward.shaping import Scores
from rlhf_cli.rollout.engine import EngineName
from rlhf_cli.rollout.generation import Counts
from rlhf_cli.stages.ppo.alarms import CRITIC_ITERATIONS, EXPLAINED, find_mask_alarm, find_ppo_alarms
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.mismatch import MASKED_TOKENS
from rlhf_cli.stages.ppo.state import PpoLoop
from rlhf_cli.training.rl.alarms import find_bonus_alarm, watched_metrics
from rlhf_cli.training.rl.engine_check import EngineGap
from rlhf_cli.training.rl.learning_signal import due_alarms, find_symptoms, with_constant_tasks
from rlhf_cli.training.rl.metrics import reward_metrics, text_metrics


def report_iteration(
    loop: PpoLoop, batch: RolloutBatch, scores: Scores, line: dict[str, Any], gap: EngineGap | None
) -> None:
    """Complete a finished iteration's line of metrics, check it for alarms, and store and show its responses."""
    config = loop.config
    models = loop.models
    samples = batch.samples
    line |= text_metrics(samples, models.bundle.tokenizer, models.vocab_size)
    line |= lag_metrics(batch, config.ppo.weight_cap)
    critic = {EXPLAINED: line[EXPLAINED]} if EXPLAINED in line else {}
    kl = Mean(line["objective/kl"], line.get("objective/kl_stderr"), int(line["objective/kl_samples"]))
    loop.monitor.watch(watched_metrics(kl, line, samples, scores) | critic, samples)
    symptoms = find_symptoms(config, samples, scores)
    if config.ppo.has_own_advantage and batch.advantages.any():
        symptoms.pop("equal_rewards", None)  # it does not only compare within groups
    alarms = due_alarms(symptoms, loop.state, config.ppo.num_iterations) | find_bonus_alarm(scores)
    alarms = with_constant_tasks(alarms, config, scores, loop.state)
    watched = loop.state.history.watched if loop.state.iteration > CRITIC_ITERATIONS else []
    alarms |= find_ppo_alarms(kl, watched) | find_mask_alarm(config.ppo, line.get(MASKED_TOKENS, 0.0))
    loop.report(line, progress_line(line, bool(config.reward.sources)), alarms, gap)
    loop.store_responses(samples, scores, response_columns(batch))


def objective_metrics(batch: RolloutBatch, scores: Scores, kl_coef: float, rewards: Tensor) -> dict[str, float]:
    """The objective/... and reward/... metrics, which are means over the responses that have a value.

    The KL and the entropy (−log p of the sampled tokens) are in nats per response. Without a KL penalty, the KL and
    the reference's perplexity are estimated from a sample of the responses, and so is the entropy unless all of them
    have log-probabilities.

    Args:
        rewards: Per token, with any KL penalty and with 0 on padding; (R, T).
    """
    _, reference, keep = batch.kl_sample()
    kl = {kind: masked_sum(batch.sampled_kl(kind), keep, dim=-1).double() for kind in ("k1", "k2", "k3")}
    # The responses that lack log-probabilities are not a random choice.
    rows = slice(None) if batch.has_logprobs is None or batch.has_logprobs.all() else batch.kl_rows
    entropy = -masked_sum(batch.reweighted(batch.logprobs[rows], rows), batch.keep_mask[rows], dim=-1).double()
    is_scored = ~batch.scores.isnan()
    total = rewards.sum(-1).double()[is_scored]
    known = batch.scores.double()[is_scored]
    metrics = {
        **mean_of(kl["k1"].tolist()).metrics("objective/kl"),
        "objective/kl_samples": float(len(keep)),
        "objective/kl_k2": kl["k2"].mean().item(),
        "objective/kl_k3": kl["k3"].mean().item(),
        "objective/kl_coef": kl_coef,
        "objective/entropy": entropy.mean().item(),
        "objective/non_score_reward": (total - known).mean().item(),
        "objective/rlhf_reward": total.mean().item(),
        "objective/scores": known.mean().item(),
        "objective/scores_std": known.std().item() if len(known) > 1 else 0.0,
        "objective/ref_perplexity": math.exp(min(700.0, -masked_sum(reference, keep).item() / int(keep.sum()))),
        "train_reward": scores.plain_reward.nanmean().item(),
        "objective/reward": scores.total.nanmean().item(),
    }
    return metrics | reward_metrics(scores)


def engine_metrics(counts: Counts, engine: EngineName) -> dict[str, float]:
    """rollout/...: the engine's work in an iteration, also on later batches."""
    metrics: dict[str, float] = {
        "rollout/prefilled_tokens": counts.prefilled,
        "rollout/prefilled_again_tokens": counts.prefilled_again,
    }
    if engine == "vllm":
        return metrics | {"rollout/weight_loads": counts.weight_loads}
    return metrics | {
        "rollout/decode_steps": counts.decode_steps,
        "rollout/prefill_passes": counts.prefill_passes,
        "rollout/slot_use": counts.used_slots / max(1, counts.slots),
        "rollout/tokens_per_step": counts.sampled / max(1, counts.sampling_slots),
    }


def lag_metrics(batch: RolloutBatch, cap: float | None) -> dict[str, float]:
    """rollout/...: how many iterations old the tokens are, and how many of their importance weights are truncated."""
    if batch.lags is None:
        return {"rollout/lag": 0.0}
    assert batch.engine_logprobs is not None
    assert cap is not None
    keep_mask = batch.keep_mask.numpy()
    lags = batch.lags.numpy()[keep_mask]
    policy = batch.logprobs.numpy()
    engine = batch.engine_logprobs.numpy()
    is_capped = [(policy[row] - engine[row])[keep_mask[row]] > math.log(cap) for row in batch.measured_rows]
    return {
        "rollout/lag": float(lags.mean()),
        "rollout/max_lag": float(lags.max()),
        "rollout/capped_weights": float(np.concatenate(is_capped).mean()),
    }


def progress_line(line: dict[str, float], has_reward: bool) -> dict[str, str]:
    """The metrics of the iteration's row, by label."""
    return {
        **({"reward": f"{line['train_reward']:.3f}"} if has_reward else {}),
        "KL": kl_cell(line["objective/kl"], line.get("objective/kl_stderr")),
        "length": f"{line['text/length']:.0f}",
        "tokens/s": f"{line['perf/tokens_per_s']:,.0f}",
    }


def response_columns(batch: RolloutBatch) -> dict[str, list[Any]]:
    """The columns that PPO and GRPO add to rollouts/. A response's advantage is the mean over its tokens."""
    advantages = batch.advantages.sum(-1) / batch.lengths(range(len(batch.scores)))
    kl = torch.full_like(advantages, math.nan)
    kl[batch.kl_rows] = masked_sum(batch.sampled_kl("k1"), batch.keep_mask[batch.kl_rows], dim=-1)
    return {
        "score": nan_to_none(batch.scores),
        "advantage": nan_to_none(advantages),
        "trained": batch.is_trained.tolist(),
        "kl": nan_to_none(kl),
        **({} if batch.lags is None else {"lag": batch.lags[:, 0].tolist()}),
    }

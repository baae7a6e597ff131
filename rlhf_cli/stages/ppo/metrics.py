"""The metrics and sample responses of a PPO or GRPO iteration, under TRL's names (see docs/reference/metrics.md)."""

from __future__ import annotations

import math
from typing import Any

from torch import Tensor

from rlhf_cli.common.stats.means import Mean, mean_of
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.ops.kl import kl_estimate
from rlhf_cli.ops.masks import masked_sum
from rlhf_cli.options.schema import PpoConfig
from rlhf_cli.reporting.tables import kl_cell
from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.reward.shaping import Scores
from rlhf_cli.rollout.engine import EngineName
from rlhf_cli.rollout.generation import Counts
from rlhf_cli.stages.ppo.alarms import CRITIC_ITERATIONS, EXPLAINED, find_mask_alarm, find_ppo_alarms
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.lag_advice import suggest_lag
from rlhf_cli.stages.ppo.mismatch import MASKED_TOKENS
from rlhf_cli.stages.ppo.state import PpoState
from rlhf_cli.training.rl.alarms import find_bonus_alarm, watched_metrics
from rlhf_cli.training.rl.engine_check import EngineGap
from rlhf_cli.training.rl.learning_signal import due_alarms, find_symptoms, with_constant_tasks
from rlhf_cli.training.rl.loop import IterationLoop
from rlhf_cli.training.rl.metrics import reward_metrics, text_metrics


def report_iteration(
    config: PpoConfig,
    loop: IterationLoop[PpoState],
    batch: RolloutBatch,
    scores: Scores,
    line: dict[str, Any],
    gap: EngineGap | None,
) -> None:
    """Complete a finished iteration's line of metrics, check it for alarms, and store and show its responses."""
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
    watched = loop.state.watched if loop.state.iteration > CRITIC_ITERATIONS else []
    alarms |= find_ppo_alarms(kl, watched) | find_mask_alarm(config.ppo, line.get(MASKED_TOKENS, 0.0))
    loop.report(line, progress_line(line, bool(config.reward.sources)), alarms, gap)
    if loop.run.ranks.is_main:
        suggest_lag(config, plain_model(models.policy.module).config, line, loop.run.ranks.device.type == "cuda")
    loop.store_responses(samples, scores, response_columns(batch))


def objective_metrics(batch: RolloutBatch, scores: Scores, kl_coef: float, rewards: Tensor) -> dict[str, float]:
    """The objective/... and reward/... metrics, which are means over the responses that have a value.

    The KL and the entropy (−log p of the sampled tokens) are in nats per response. Without a KL penalty, the KL and
    the reference's perplexity are estimated from a sample of the responses, and so is the entropy unless all of them
    have log-probabilities.

    Args:
        rewards: Per token, with any KL penalty; (R, T).
    """
    _, reference, keep = batch.kl_sample()
    kl = {kind: masked_sum(batch.sampled_kl(kind), keep, dim=-1).double() for kind in ("k1", "k2", "k3")}
    entropy = -masked_sum(batch.logprobs * batch.staleness_weights, batch.keep_mask, dim=-1).double()
    if batch.has_logprobs is not None and not batch.has_logprobs.all():
        entropy = entropy[batch.has_reference]  # the responses that were skipped are not a random choice
    is_scored = ~batch.scores.isnan()
    total = masked_sum(rewards, batch.keep_mask, dim=-1).double()[is_scored]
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
    }


def lag_metrics(batch: RolloutBatch, cap: float | None) -> dict[str, float]:
    """rollout/...: how many iterations old the tokens are, and how many of their importance weights are truncated."""
    if batch.lags is None:
        return {"rollout/lag": 0.0}
    assert batch.engine_logprobs is not None
    assert cap is not None
    known = batch.measured_mask
    is_capped = batch.logprobs - batch.engine_logprobs > math.log(cap)
    return {
        "rollout/lag": batch.lags[batch.keep_mask].double().mean().item(),
        "rollout/max_lag": float(batch.lags[batch.keep_mask].max()),
        "rollout/capped_weights": is_capped[known].double().mean().item(),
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
    advantages = masked_sum(batch.advantages, batch.keep_mask, dim=-1) / batch.keep_mask.sum(-1)
    per_token = kl_estimate(batch.logprobs, batch.ref_logprobs, "k1") * batch.staleness_weights
    kl = masked_sum(per_token, batch.keep_mask, dim=-1)
    return {
        "score": nan_to_none(batch.scores),
        "advantage": nan_to_none(advantages),
        "trained": batch.trained_mask.any(-1).tolist(),
        "kl": nan_to_none(kl if batch.has_reference is None else kl.where(batch.has_reference, math.nan)),
        **({} if batch.lags is None else {"lag": batch.lags[:, 0].tolist()}),
    }

"""The metrics and sample responses of a PPO or GRPO iteration, under TRL's names (see docs/reference/metrics.md)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from torch import Tensor

from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.files import write_rows
from rlhf_cli.ops.kl import kl_estimate
from rlhf_cli.ops.masks import masked_mean, masked_sum
from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.reward.source import ResponseFormat
from rlhf_cli.rl.metrics import Clock, reward_metrics
from rlhf_cli.rl.samples import sample_row, show_samples
from rlhf_cli.rl.scoring import ScoredResponses
from rlhf_cli.rollout.engine import EngineName
from rlhf_cli.rollout.generation import Counts
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.run.session import Run
from rlhf_cli.runtime.output.metrics import MetricsLog
from rlhf_cli.schema import RlConfig
from rlhf_cli.stages.ppo.batch import RolloutBatch

ENGINE_GAP = "rollout/logprob_gap"


def objective_metrics(
    batch: RolloutBatch, scored: ScoredResponses, kl_coef: float, rewards: Tensor
) -> dict[str, float]:
    """The objective/... and reward/... metrics, which are means over the responses.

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
    total = masked_sum(rewards, batch.keep_mask, dim=-1).double()
    scores = batch.scores.double()
    metrics = {
        "objective/kl": kl["k1"].mean().item(),
        "objective/kl_stderr": kl["k1"].std().item() / math.sqrt(len(keep)) if len(keep) > 1 else 0.0,
        "objective/kl_samples": float(len(keep)),
        "objective/kl_k2": kl["k2"].mean().item(),
        "objective/kl_k3": kl["k3"].mean().item(),
        "objective/kl_coef": kl_coef,
        "objective/entropy": entropy.mean().item(),
        "objective/non_score_reward": (total - scores).mean().item(),
        "objective/rlhf_reward": total.mean().item(),
        "objective/scores": scores.mean().item(),
        "objective/scores_std": scores.std().item() if len(scores) > 1 else 0.0,
        "objective/ref_perplexity": math.exp(min(700.0, -masked_sum(reference, keep).item() / int(keep.sum()))),
        "objective/reward": scored.reward.mean().item(),
    }
    return metrics | reward_metrics(scored)


def engine_gap(batch: RolloutBatch) -> dict[str, float]:
    """How far the engine's log-probabilities are from those of the same weights in the trainer, in nats per token."""
    known = batch.measured_mask
    if batch.lags is not None:
        known = known & (batch.lags == 0)
    if batch.engine_logprobs is None or not known.any():
        return {}
    return {ENGINE_GAP: masked_mean((batch.logprobs - batch.engine_logprobs).abs(), known).item()}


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


def progress_line(line: dict[str, float], has_reward: bool, clock: Clock) -> dict[str, str]:
    """The metrics that the progress bar shows, by label."""
    return {
        **({"reward": f"{line['objective/scores']:.3f}"} if has_reward else {}),
        "KL": f"{line['objective/kl']:.2f} ± {line['objective/kl_stderr']:.2f}",
        "length": f"{line['text/length']:.0f}",
        "tokens/s": f"{line['perf/tokens_per_s']:,.0f}",
        "generate/score/train": clock.shares(),
    }


def response_columns(batch: RolloutBatch) -> dict[str, list[Any]]:
    """The columns that PPO and GRPO add to rollouts/. A response's advantage is the mean over its tokens."""
    advantages = masked_sum(batch.advantages, batch.keep_mask, dim=-1) / batch.keep_mask.sum(-1)
    return {
        "score": batch.scores.tolist(),
        "advantage": [nan_to_none(advantage) for advantage in advantages],
        "trained": batch.trained_mask.any(-1).tolist(),
        "kl": [nan_to_none(kl) for kl in _response_kl(batch)],
        **({} if batch.lags is None else {"lag": batch.lags[:, 0].tolist()}),
    }


def _response_kl(batch: RolloutBatch) -> Tensor:
    """(R,) log(policy / reference), NaN where it was not measured."""
    per_token = kl_estimate(batch.logprobs, batch.ref_logprobs, "k1") * batch.staleness_weights
    kl = masked_sum(per_token, batch.keep_mask, dim=-1)
    return kl if batch.has_reference is None else kl.masked_fill(~batch.has_reference, math.nan)


def write_samples(
    samples: Sequence[Sample],
    format: ResponseFormat,
    scored: ScoredResponses,
    batch: RolloutBatch,
    iteration: int,
    run: Run[RlConfig],
    log: MetricsLog,
) -> None:
    """Write samples/iteration_N.jsonl, and show some responses in the terminal and TensorBoard. Rank 0 only.

    Args:
        iteration: The number of iterations that the policy had been trained for when it generated them.
    """
    kl = _response_kl(batch)
    rows = [
        {
            "iteration": iteration,
            "score": batch.scores[i].item(),
            "reward": scored.reward[i].item(),
            "rules": [name for name, hit in scored.rules.hits.items() if hit[i]],
            "kl": nan_to_none(kl[i]),
            "tokens": sample.num_sampled,
            **({} if batch.lags is None else {"lag": int(batch.lags[i, 0])}),
            **sample_row(sample, format, scored, i),
        }
        for i, sample in enumerate(samples)
    ]
    write_rows(run.run_dir / "samples" / f"iteration_{iteration:08d}.jsonl", with_kept_images(rows, run.run_dir))
    cells = [
        [sample.shown_prompt, sample.shown, f"{row['score']:.3f}", _format_kl(row["kl"])]
        for row, sample in zip(rows, samples, strict=True)
    ]
    show_samples(("prompt", "response", "score", "KL"), cells, iteration + 1, run, log)


def _format_kl(kl: float | None) -> str:
    return "" if kl is None else f"{kl:.2f}"

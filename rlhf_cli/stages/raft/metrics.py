"""The metrics, alarms and sample responses of a RAFT iteration."""

from __future__ import annotations

import math
from typing import Any

import torch

from rlhf_cli.common.stats.means import mean_of
from rlhf_cli.distributed.ranks import map_over_ranks
from rlhf_cli.ops.diversity import distinct_n, msttr, ngram_entropy, self_bleu, unique_n
from rlhf_cli.options.schema import RaftConfig
from rlhf_cli.reporting.tables import kl_cell
from rlhf_cli.reward.shaping import Tier
from rlhf_cli.stages.raft.loop import RaftLoop
from rlhf_cli.stages.raft.selection import Selection, response_columns
from rlhf_cli.training.rl.alarms import find_bonus_alarm, watched_metrics
from rlhf_cli.training.rl.learning_signal import due_alarms, find_symptoms, with_constant_tasks
from rlhf_cli.training.rl.metrics import reward_metrics, text_metrics

# Self-BLEU compares every pair of responses, so it is measured on a sample.
BLEU_PROMPTS = 32
BLEU_RESPONSES = 4
RENAMED = {"text/distinct_1": "raft/distinct_1", "text/distinct_2": "raft/distinct_2"}


def report_iteration(loop: RaftLoop, selection: Selection, line: dict[str, Any]) -> None:
    """Complete a finished iteration's line of metrics, check it for alarms, and store and show its responses."""
    config = loop.config
    samples = selection.samples
    scores = selection.scores
    unranked = [samples[i] for i in first_responses(config)]
    text = text_metrics(unranked, loop.models.bundle.tokenizer, loop.models.vocab_size)
    line |= sample_metrics(selection, config) | {RENAMED.get(name, name): value for name, value in text.items()}
    without_kl = scores._replace(score=scores.task_score)
    loop.monitor.watch(watched_metrics(mean_of(selection.kl.tolist()), text, samples, without_kl), unranked)
    shown = {
        "reward": f"{line['train_reward']:.3f}",
        "KL": kl_cell(line["raft/kl"], line.get("raft/kl_stderr")),
        "selected": f"{line['raft/reward_selected']:.3f}",
        "length": f"{line['text/length']:.0f}",
        "tokens/s": f"{line['perf/rollout_tokens_per_s']:,.0f}",
    }
    symptoms = find_symptoms(config, samples, scores)
    alarms = due_alarms(symptoms, loop.state, config.raft.num_iterations) | find_bonus_alarm(scores)
    alarms = with_constant_tasks(alarms, config, scores, loop.state)
    if not len(selection.chosen):
        alarms["no_passing_responses"] = (
            f"iteration {loop.state.iteration} has no response to train on, because all are discarded, unscored or"
            " below raft.min_reward. Read why_not in samples/, then use easier prompts or a lower raft.top_fraction"
        )
    loop.report(line, shown, alarms, selection.gap)
    loop.store_responses(samples, scores, response_columns(selection), has_own_files=True)


def first_responses(config: RaftConfig) -> range:
    """The indices of an unbiased sample of the policy: the first response to each prompt, whatever its rank."""
    return range(0, config.raft.num_samples, config.raft.samples_per_prompt)


def sample_metrics(selection: Selection, config: RaftConfig) -> dict[str, float]:
    """The raft/... metrics of an iteration: rewards, discarded responses, the KL in nats per response, and diversity.

    As in the paper, diversity is that of the first response to each prompt, without end tokens. A mean over no
    responses is NaN. All ranks call it.
    """
    scores = selection.scores
    own = list(first_responses(config))
    rewards = scores.reward
    chosen = selection.chosen
    weights = torch.ones_like(rewards[chosen]) if selection.weights is None else selection.weights
    measured = ~torch.isnan(selection.kl)
    lengths = torch.tensor([sample.num_sampled for sample in selection.samples])[measured]
    per_token = selection.ref_logprobs[measured].sum().item() / int(lengths.sum())
    left = {selection.samples[i].group for i in selection.is_eligible.nonzero()[:, 0].tolist()}
    known = rewards[own][~rewards[own].isnan()]
    texts = [sample.text_ids for sample in selection.samples]
    tokens = [texts[i] for i in own]
    num_compared = min(BLEU_RESPONSES, config.raft.samples_per_prompt)
    compared = [[text.tolist() for text in texts[i : i + num_compared]] for i in own[:BLEU_PROMPTS]]
    return reward_metrics(scores, own) | {
        "train_reward": scores.plain_reward[own].nanmean().item(),
        "raft/reward_policy": known.mean().item(),
        "raft/reward_policy_std": known.std().item() if len(known) > 1 else 0.0,
        "raft/reward_selected": ((rewards[chosen] * weights).sum() / weights.sum()).item(),
        "raft/selected": float(len(chosen)),
        "raft/discarded": (scores.tiers == Tier.DISCARDED).double().mean().item(),
        "raft/below_min_reward": ((selection.ranks > 0) & ~selection.is_eligible).double().mean().item(),
        "raft/skipped_prompts": float(config.raft.num_prompts - len(left)),
        **mean_of(selection.kl.tolist()).metrics("raft/kl"),
        "raft/kl_coef": selection.kl_coef,
        "raft/perplexity": math.exp(min(700.0, -per_token)),
        "raft/unique_1": float(unique_n(tokens, 1)),
        "raft/unique_2": float(unique_n(tokens, 2)),
        "raft/msttr_100": msttr(tokens, 100),
        "raft/entropy_1": ngram_entropy(tokens, 1),
        "raft/entropy_2": ngram_entropy(tokens, 2),
        "raft/distinct_2_selected": distinct_n([texts[i] for i in chosen.tolist()], 2) if len(chosen) else math.nan,
        "raft/self_bleu": self_bleu(compared, map_groups=map_over_ranks) if num_compared > 1 else math.nan,
    }

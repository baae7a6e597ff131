"""The production update on a task so small that every answer can be listed: the optimum of reward − β KL is known.

Four tokens, one of which ends an answer, and at most two of them in an answer: 13 answers, with random rewards. The
policy is a small GPT-2, trained by the production code; only answers are drawn from the list, not token by token.

Shapes: Y = 13 answers, T = 2 tokens, R drawn ones.
"""

from __future__ import annotations

import itertools
from collections import deque
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import GPT2Config, GPT2ForSequenceClassification, GPT2LMHeadModel

from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.heads.reward_head import enable_scores
from rlhf_cli.stages.ppo.advantages import AdvantageEstimator
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.losses import PolicyLoss
from rlhf_cli.stages.ppo.rewards import token_rewards
from rlhf_cli.stages.ppo.update import Updater
from rlhf_cli.training.rl.forward import measure_tokens, predict_tokens, token_values
from tests.support.ppo_models import as_samples, ppo_config
from tests.support.ppo_updates import engine_of, whole_mask

END, PAD = 3, 0
ANSWERS = [(END,), *(pair for pair in itertools.product(range(4), repeat=2) if pair[0] != END)]
PAIRS = [(np.array([1, 2]), np.array(answer)) for answer in ANSWERS]
SAMPLES = as_samples(PAIRS)
GROUP = 8  # answers that rloo and grpo compare
SEED = 4  # of rewards, and of the policy that training starts from
ITERATIONS = 28  # as many as the slowest of the estimators needs
BETA, TEMPERATURE = 0.5, 0.8


def small_model(kind: Any, seed: int, **more: int) -> Any:
    """GPT-2, because it knows positions: to a Llama the prefixes 0 and 0 0 look the same, with one token to see."""
    torch.manual_seed(seed)
    shape = {"vocab_size": 4, "n_embd": 48, "n_layer": 2, "n_head": 2, "n_positions": 8}
    dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    ends = {"bos_token_id": None, "eos_token_id": END}
    return kind(GPT2Config(**shape, **dropout, **ends, **more, initializer_range=0.1, use_cache=False))


def solve(ranks: Ranks, advantage: str, lag: int) -> tuple[float, float, float]:
    """What there is to gain of reward − β KL, the share of it that the production update gains, and KL(π‖π*).

    With a lag, every response is as old as it may be, and there are half as many iterations again.
    """
    iterations = ITERATIONS * 3 // 2 if lag else ITERATIONS
    torch.set_num_threads(1)
    config = ppo_config(
        Path("policy"), [{"path": "rm"}], 1, generation={"temperature": TEMPERATURE, "max_new_tokens": 2},
        optim={"lr": 1e-3, "schedule": "linear", "min_lr_ratio": 0.0, "warmup_ratio": 0.0, "weight_decay": 0},
        train={"micro_batch_size": 256, "seed": SEED}, num_iterations=iterations, rollout_batch_size=256, lag=lag,
        samples_per_prompt=GROUP, ppo_epochs=2, num_mini_batches=2, kl_coef=BETA, advantage=advantage,
        **({"critic_lr": 1e-2} if advantage == "gae" else {}),
    )  # fmt: skip
    model, critic = small_model(GPT2LMHeadModel, SEED), None
    enable_loss(model)
    policy = engine_of(model, config, ranks)
    if config.ppo.has_critic:
        judge = small_model(GPT2ForSequenceClassification, SEED + 1, num_labels=1)
        enable_scores(judge)
        critic = engine_of(judge, config, ranks)
    logprobs_of = lambda batch: predict_tokens(policy.forward, batch, TEMPERATURE).logprobs
    values_of = lambda batch: token_values(critic.forward, batch)  # type: ignore[union-attr]
    measure = lambda of_batch: measure_tokens(of_batch, SAMPLES, PAD, len(PAIRS), ranks)  # (Y, T)
    scores = torch.from_numpy(np.random.default_rng(SEED).normal(0, 1, len(PAIRS)))
    updater = Updater(policy, critic, config, PolicyLoss(config.ppo), PAD)
    reference = measure(logprobs_of)
    versions = deque(maxlen=lag + 1)
    for iteration in range(iterations):
        logprobs, values = measure(logprobs_of), None if critic is None else measure(values_of)
        versions.append(logprobs)
        chances = versions[0].double().sum(1).exp().numpy()
        assert abs(chances.sum() - 1) < 1e-4  # these are all answers there are, each counted once
        rows = np.random.default_rng([SEED, iteration]).choice(len(PAIRS), 256, p=chances / chances.sum())
        batch = RolloutBatch(
            [SAMPLES[i] for i in rows], whole_mask(PAIRS)[rows], logprobs[rows], reference[rows],
            None if values is None else values[rows], scores[rows].float(), torch.arange(len(rows)) // GROUP,
        )  # fmt: skip
        if lag:
            batch.engine_logprobs = versions[0][rows]
            batch.lags = torch.full(batch.keep_mask.shape, len(versions) - 1)
        rewards = token_rewards(batch.scores, batch.logprobs, batch.ref_logprobs, batch.keep_mask, BETA)
        estimator = AdvantageEstimator(config.ppo)
        batch.advantages, batch.returns = estimator(rewards, batch.scores, batch.values, batch.keep_mask, batch.groups)
        updater.update(batch, iteration)
    log_policy, log_ref = measure(logprobs_of).double().sum(1), reference.double().sum(1)
    value = lambda log_p: float((log_p.exp() * (scores - BETA * (log_p - log_ref))).sum())
    best = float(BETA * torch.logsumexp(log_ref + scores / BETA, 0))
    optimum = log_ref + (scores - best) / BETA  # π* ∝ π_ref e^(r/β)
    assert abs(value(optimum) - best) < 1e-6  # so both formulas are right or none is
    for engine in (policy, critic):
        if engine is not None:
            engine.destroy()
    start, kl = value(log_ref), float((log_policy.exp() * (log_policy - optimum)).sum())
    return best - start, (value(log_policy) - start) / (best - start), kl


@pytest.mark.distributed
@pytest.mark.parametrize("lag", [0, 2])
@pytest.mark.parametrize("advantage", ["gae", "rloo"])
@pytest.mark.exhaustive
def test_the_optimum_is_reached(run_on_ranks: Any, advantage: str, lag: int) -> None:
    """With the KL penalty in the reward every estimator should: at the optimum score − β KL is the same for all
    answers, so what compares answers is zero there, and near it each pair of answers is pushed in the right direction.
    For gae what is still to come is the same for all that can follow, a number that a critic can learn."""
    to_gain, gained, kl = run_on_ranks(
        1, "tests.stages.ppo.test_ppo_exact:solve", timeout=500.0, advantage=advantage, lag=lag
    )[0]
    assert to_gain > 0.2
    assert gained >= 0.95
    assert kl <= 0.1

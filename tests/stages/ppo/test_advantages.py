"""Whitening, KL, rewards of tokens, GAE and the other estimators, and when the signs of over-optimisation go off, by
hand."""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor

from rlhf_cli.common.stats.means import Mean
from rlhf_cli.ops.gae import compute_gae
from rlhf_cli.ops.kl import kl_estimate, next_kl_coef
from rlhf_cli.ops.masks import masked_mean, masked_sum, masked_variance, whiten
from rlhf_cli.ops.ranking import equal_groups
from rlhf_cli.options.schema import PpoMethodConfig
from rlhf_cli.options.schema.reward import ScorePlan
from rlhf_cli.reward.shaping import Response, shape
from rlhf_cli.stages.ppo.advantages import AdvantageEstimator
from rlhf_cli.stages.ppo.alarms import EXPLAINED, find_ppo_alarms
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.critic import explained_variance, initial_value_scale
from rlhf_cli.stages.ppo.metrics import lag_metrics, objective_metrics, response_columns
from rlhf_cli.stages.ppo.rewards import token_rewards
from rlhf_cli.training.rl.alarms import (
    KL,
    LENGTH,
    SEPARATORS,
    excessive_kl,
    find_alarms,
    lost_separators,
    watched_in_evaluations,
)
from tests.support.monitored import monitor_of

Rows = list[list[float]]
NAN = math.nan


def mask_of(lengths: list[int]) -> Tensor:
    """(R, T) with the first lengths[i] of row i kept; T is one more than the longest, so that all rows are padded."""
    return torch.arange(max(lengths) + 1)[None] < torch.tensor(lengths)[:, None]


def config(advantage: str, **other: object) -> PpoMethodConfig:
    return PpoMethodConfig(advantage=advantage, **other)  # type: ignore[arg-type]


def compute_advantages(rewards, values, keep_mask, groups, settings):
    return AdvantageEstimator(settings)(rewards, rewards.where(keep_mask, 0.0).sum(1), values, keep_mask, groups)


def assert_rows(found: Tensor, expected: Rows) -> None:
    for row, values in zip(found, expected, strict=True):
        assert row[: len(values)].tolist() == pytest.approx(values, rel=1e-6, abs=1e-6)
        assert not row[len(values) :].any()  # nan would be true


def test_masked_sums_and_whitening_by_hand() -> None:
    values = torch.tensor([[1.0, 3.0, NAN], [5.0, NAN, 99.0]])
    keep = torch.tensor([[True, True, False], [True, False, False]])
    assert masked_sum(values, keep, dim=1).tolist() == [4, 5]
    assert masked_variance(values, keep) == pytest.approx(8 / 3)  # (4 + 0 + 4) / 3
    assert whiten(values, keep, 4.0).tolist() == [[-0.5, 0, 0], [0.5, 0, 0]]
    assert whiten(values, keep, 4.0, shift_mean=False).tolist() == [[2.5, 3, 0], [3.5, 0, 0]]
    nothing = torch.zeros_like(keep)
    assert (masked_mean(values, nothing).item(), masked_variance(values, nothing)) == (0, 0)
    assert not whiten(torch.full_like(values, 7.0), keep, 1e-4).any(), "equal values become zero"
    large = whiten(torch.tensor([10000.0, 10001.0]), torch.tensor([True, True]), 0.5)
    assert large.tolist() == pytest.approx([-1, 1], abs=1e-5), "large means keep their digits"


def test_gae_by_hand() -> None:
    # γ = ½, λ = ½, so γλ = ¼. Row 1: δ = (1 + ½·4 − 2, 0 + ½·6 − 4, 8 − 6) = (1, −1, 2);
    # A_3 = 2, A_2 = −1 + ¼·2 = −½, A_1 = 1 − ¼·½ = 7/8; returns A + V. Row 2 ends after one token: δ = A = 3 − 1.
    # Row 3 is row 1 with gaps.
    rewards = torch.tensor([[1.0, 0.0, 8.0, NAN, 1.0], [3.0, NAN, 5.0, 0.0, 0.0], [NAN, 1.0, 0.0, 7.0, 8.0]])
    values = torch.tensor([[2.0, 4.0, 6.0, 1.0, NAN], [1.0, 9.0, NAN, 0.0, 0.0], [5.0, 2.0, 4.0, NAN, 6.0]])
    keep = torch.tensor([[1, 1, 1, 0, 0], [1, 0, 0, 0, 0], [0, 1, 1, 0, 1]]).bool()
    advantages, returns = compute_gae(rewards, values.requires_grad_(), keep, gamma=0.5, lam=0.5)
    assert advantages.tolist() == [[0.875, -0.5, 2.0, 0, 0], [2.0, 0, 0, 0, 0], [0, 0.875, -0.5, 0, 2.0]]
    assert returns.tolist() == [[2.875, 3.5, 8.0, 0, 0], [3.0, 0, 0, 0, 0], [0, 2.875, 3.5, 0, 8.0]]
    assert advantages.dtype == returns.dtype == torch.float32
    assert not advantages.requires_grad


def test_token_rewards_by_hand() -> None:
    # β = ½; k1 of row 1: 1, −2; the score 10 goes to its second token. Row 2: k1 = 4 and the score −1 at its only one.
    logprobs = torch.tensor([[-1.0, -3.0, NAN], [-2.0, NAN, 7.0]])
    reference = torch.tensor([[-2.0, -1.0, 5.0], [-6.0, 0.0, NAN]])
    keep, scores = mask_of([2, 1]), torch.tensor([10.0, -1.0])
    assert token_rewards(scores, logprobs, reference, keep, 0.5, "k1").tolist() == [[-0.5, 11.0, 0.0], [-3.0, 0.0, 0.0]]
    # k2 = 1/2, 2 and 8
    assert token_rewards(scores, logprobs, reference, keep, 0.5, "k2").tolist() == [[-0.25, 9.0, 0.0], [-5.0, 0.0, 0.0]]
    # exp(1000) is inf, and 0 · inf would be nan
    free = token_rewards(torch.tensor([3.0]), torch.full((1, 3), -1000.0), torch.zeros(1, 3), mask_of([2]), 0.0, "k3")
    assert free.tolist() == [[0.0, 3.0, 0.0]]
    with pytest.raises(AssertionError, match="without tokens"):
        token_rewards(scores, logprobs, reference, mask_of([2, 0]), 0.1)


def test_estimators_by_hand() -> None:
    # Responses to a prompt need not stand together. Their rewards sum up to 1, 4, 2, 8, 6.
    lengths, groups = [1, 2, 3, 1, 2], torch.tensor([7, 3, 7, 3, 7])
    rows: Rows = [[1], [-0.5, 4.5], [-0.5, -0.5, 3], [8], [-0.5, 6.5]]
    rewards = torch.tensor([[*row, *[NAN] * (4 - len(row))] for row in rows], dtype=torch.float64)
    # Group 7: 1 − (2+6)/2 = −3, 2 − (1+6)/2 = −1.5, 6 − (1+2)/2 = 4.5; group 3: 4 − 8, 8 − 4
    rloo = [-3.0, -4.0, -1.5, 4.0, 4.5]
    # Group 7: mean 3, deviations −2, −1, 3, variance 14/2; group 3: mean 6, deviations ∓2, variance 8/1
    seven, three = math.sqrt(7) + 1e-4, math.sqrt(8) + 1e-4
    grpo = [-2 / seven, -2 / three, -1 / seven, 2 / three, 3 / seven]
    for name, each in (("rloo", rloo), ("grpo", grpo)):
        advantages, returns = compute_advantages(rewards, None, mask_of(lengths), groups, config(name))
        assert_rows(advantages, [[a] * n for a, n in zip(each, lengths, strict=True)])
        assert returns is None
    # γ = ½: rewards-to-go of (0, 0, 4) are 1, 2, 4, of (1) 1: mean 2, variance (1 + 0 + 4 + 1)/4
    rewards = torch.tensor([[0.0, 0.0, 4.0, NAN], [1.0, NAN, NAN, NAN]])
    white, _ = compute_advantages(rewards, None, mask_of([3, 1]), torch.arange(2), config("reinforce++", gamma=0.5))
    assert_rows(white, [[-1 / 1.5**0.5, 0.0, 2 / 1.5**0.5], [-1 / 1.5**0.5]])


def test_gae_and_whitening_as_the_options_say() -> None:
    keep, draw = mask_of([3, 1, 4]), torch.Generator().manual_seed(0)
    rewards, values = torch.randn(2, 3, 5, generator=draw, dtype=torch.float64)
    compute = lambda **options: compute_advantages(
        rewards, values, keep, torch.arange(3), config("gae", gamma=0.7, lam=0.9, **options)
    )
    standardized = lambda x: ((x - x[keep].mean()) / x[keep].std(correction=0)).where(keep, 0.0)
    usual, scaled = (
        compute_gae(r, values, keep, 0.7, 0.9) for r in (rewards, standardized(rewards) + rewards[keep].mean())
    )
    torch.testing.assert_close(compute(), (standardized(usual[0]), usual[1]))
    torch.testing.assert_close(compute(whiten_rewards=True, whiten_advantages="never"), scaled)


def penalized_advantages(settings, task_scores, penalties):
    """For responses of one token, in groups of four."""
    task_scores = torch.tensor(task_scores, dtype=torch.float64)
    rewards = (task_scores - torch.tensor(penalties, dtype=torch.float64))[:, None]
    values = torch.zeros_like(rewards) if settings.has_critic else None
    groups = torch.arange(len(rewards)) // 4
    return AdvantageEstimator(settings)(rewards, task_scores, values, rewards > -math.inf, groups)[0][:, 0].tolist()


@pytest.mark.parametrize("options", [{}, {"whiten_advantages": "always"}, {"whiten_rewards": True}], ids=str)
@pytest.mark.parametrize("advantage", ["gae", "reinforce++", "rloo", "grpo"])
def test_a_penalty_is_not_scaled_up_where_rewards_are_equal(advantage, options):
    settings = config(advantage, **options)
    levels = [0.7, 0.2] if settings.compares_groups else [0.7, 0.7]
    found = penalized_advantages(settings, [levels[0]] * 4 + [levels[1]] * 4, [0.003, -0.003, 0.0, 0.0] * 2)
    size = 0.004 if advantage == "rloo" else 0.003
    assert found == pytest.approx([-size, size, 0, 0] * 2, abs=1e-9)


@pytest.mark.parametrize(
    ("task_scores", "penalties", "divisor"),
    [
        ([0, 0, 0, 1], [1, 0.5, 0, 0], (8.75 / 12) ** 0.5 + 1e-4),  # DAPO: the std of the totals −1, −½, 0 and 1
        ([0, 0, 0, 0.0001], [0.01, 0, 0, 0], (0.0050169 + 1e-4) * 50),  # the stds are 0.00005 and 0.005: a ratio of 100
        ([0, 0, 0, 0.001], [8, 0, 0, 0], 4.000267),  # a large penalty is still scaled down
        ([5, 5, 5, 5, 35, 35, 65, 65], [1, 0, 0, 0, 0, 0, 0, 0], (4950 / 7) ** 0.5),  # the std of all rewards
    ],
)
def test_grpo_gives_rewards_and_penalties_one_divisor(task_scores, penalties, divisor):
    totals = [score - penalty for score, penalty in zip(task_scores[:4], penalties[:4], strict=True)]
    expected = [(total - sum(totals) / 4) / divisor for total in totals]
    assert penalized_advantages(config("grpo"), task_scores, penalties)[:4] == pytest.approx(expected, rel=1e-4)


def test_choices_of_grpo_by_hand() -> None:
    rewards, groups = torch.tensor([1.0, 3.0, 2.0, 2.0, 5.0]), torch.tensor([4, 4, 1, 1, 1])
    assert equal_groups(rewards, groups).tolist() == [False] * 5
    assert equal_groups(torch.tensor([1.0, 1.0, 2.0, 2.0, 5.0]), groups).tolist() == [True, True, False, False, False]
    keep = torch.ones(5, 1, dtype=torch.bool)
    found, _ = compute_advantages(rewards[:, None], None, keep, groups, config("grpo", group_std=False))
    assert found[:, 0].tolist() == [-1, 1, -1, -1, 2]
    # 0.1 + 0.2 and 0.3 differ in fp32's last digit, and so would ±0.7 after division by their std
    nearly = torch.tensor([[0.1, 0.2], [0.3, 0.0]])
    found, _ = compute_advantages(nearly, None, nearly > -1, torch.tensor([0, 0]), config("grpo"))
    assert found.abs().max() < 1e-3


def test_kl_by_hand() -> None:
    # r = π_ref/π = 2: k1 = −ln 2, k2 = ½ ln² 2, k3 = 1 − ln 2; r = ½: ln 2, ½ ln² 2, −½ + ln 2
    two = math.log(2.0)
    logprobs, reference = torch.tensor([[-3.0, -3.0]]), torch.tensor([[-3.0 + two, -3.0 - two]])
    assert kl_estimate(logprobs, reference, "k1")[0].tolist() == pytest.approx([-two, two])
    assert kl_estimate(logprobs, reference, "k2")[0].tolist() == pytest.approx([two**2 / 2] * 2)
    assert kl_estimate(logprobs, reference, "k3")[0].tolist() == pytest.approx([1 - two, two - 0.5])
    # Δ = 1e-3: e^−Δ − 1 + Δ = Δ²/2 − Δ³/6 + … = 4.9983e-7, of which exp(−Δ) − 1 in fp32 (steps of 6e-8) keeps one digit
    near = kl_estimate(torch.tensor([[1e-3]]), torch.zeros(1, 1), "k3").item()
    assert near == pytest.approx(4.9983e-7, rel=1e-3)
    low = torch.tensor([[-3.0]], dtype=torch.bfloat16)
    assert kl_estimate(low, low, "k1").dtype == torch.float32
    with pytest.raises(ValueError, match="allowed: k1, k2, k3"):
        kl_estimate(low, low, "k4")


def test_controllers_of_kl() -> None:
    adaptive = PpoMethodConfig(kl_controller="adaptive", kl_target=6.0, kl_horizon=10000)
    # An error of 0.1 and 512 responses: 1 + 0.1 · 512 / 10000; errors are clipped to ±0.2
    for kl, factor in ((6.0, 1.0), (6.6, 1.00512), (math.inf, 1.01024), (5.7, 0.99744), (-3.0, 0.98976)):
        assert next_kl_coef(0.05, kl, 512, adaptive) == pytest.approx(0.05 * factor, rel=1e-12)
    assert next_kl_coef(0.05, math.inf, 512, PpoMethodConfig()) == 0.05
    # 1 − 0.2 · 128 / 25 would be below 0, and is refused
    assert next_kl_coef(0.05, 0.0, 128, PpoMethodConfig(kl_controller="adaptive", kl_horizon=26)) > 0


@pytest.mark.parametrize(
    ("kl", "length", "factor"), [(-3.0, 20, 1), (6.0, 20, 1), (15.0, 20, 2.5), (15.0, 40, 1.5), (100.0, 500, 1)]
)
def test_the_proportional_controller_forgets_its_last_coefficient(kl, length, factor) -> None:
    """The allowance is 6 nats for 20 tokens, 10 for 40, and 125 for 500."""
    settings = PpoMethodConfig(kl_controller="proportional", kl_coef=0.05)
    assert next_kl_coef(0.9, kl, 32, settings, length) == pytest.approx(0.05 * factor)


def test_a_critics_first_scale_and_what_it_explains_by_hand() -> None:
    keep = torch.tensor([[True, True, False], [True, True, True]])
    returns = torch.tensor([[1.0, 1.0, 99.0], [3.0, 3.0, 2.0]])  # of the kept ones: mean 2, variance 4/5
    assert explained_variance(returns.masked_fill(~keep, NAN), returns, keep) == 1.0
    assert explained_variance(torch.full_like(returns, 7.0), returns, keep) == 0.0  # any number for all
    assert explained_variance(2 - returns, returns, keep) == pytest.approx(1 - 4)  # twice the distance
    assert explained_variance(returns, torch.ones_like(returns), keep) == 0.0  # nothing to explain
    assert initial_value_scale(torch.zeros(2, 3), returns, keep) == pytest.approx((0.8**0.5, 2.0))  # a new head
    assert initial_value_scale(torch.zeros(2, 3), torch.ones(2, 3), keep) == (1.0, 1.0)  # rewards that are all the same
    values = torch.tensor([[4.0, 6.0, NAN], [5.0, 5.0, 5.0]])
    assert initial_value_scale(values, returns, keep) == (1.0, -3.0)  # one that has learnt something keeps its spread


# --- alarms

USUAL = {KL: 1.0, SEPARATORS: 0.2, LENGTH: 30.0}


def alarms_for(watched, **limits):
    config = monitor_of(alarms=limits).config
    return find_alarms(excessive_kl(watched, config.alarms) | lost_separators(watched, config.alarms), watched, config)


@pytest.mark.parametrize(
    ("metric", "values"), [(SEPARATORS, [0.95, 0.8, 0.55, 0.3, 0.21]), (KL, [0.0, 1.8, 6.0, 22.3, 41.4])]
)
def test_a_collapse_is_noticed_in_a_run_of_few_iterations(metric: str, values: list[float]) -> None:
    """The means of the newest three are 0.55 and then 0.353. A mean of the KL would be an iteration late."""
    monitor = monitor_of("raft")
    found = []
    for value in values:
        monitor.watch(USUAL | {metric: value})
        watched = monitor.state.history.watched
        found.append(len(alarms_for(watched, separator_drop=0.5)))
        assert "separator_drop" not in alarms_for(watched), "it is off by default"
    assert found == [0, 0, 0, 0, 1]
    assert [line[metric] for line in watched] == [values[0], *values[-3:]], "what lies between is forgotten"


def test_a_reward_that_falls_while_the_penalized_score_rises_is_no_divergence():
    first = {"iteration": 0, "values": {"reward": [5, 6], "score": [0, 1]}, "tiers": {}, "scale": [0, 1]}
    last = first | {"iteration": 1, "values": {"reward": [3, 4], "score": [2, 3]}}
    watched = watched_in_evaluations([first, last])
    assert list(find_alarms({"ended_drop": ""}, watched, monitor_of().config)) == ["ended_drop"]


@pytest.mark.parametrize(
    ("reward", "kl", "expected"),
    [(-1.6, 99, ["diverged", "kl_budget"]), (-1.4, 99, ["kl_budget"]), (9, 99, ["kl_budget"]), (-9, 1, [])],
)
def test_a_run_has_diverged_if_a_symptom_comes_with_a_clear_fall_of_the_reward(reward, kl, expected):
    """The error of the difference is 0.5."""
    watched = [USUAL | {"reward": 0.0, "reward_stderr": 0.3}, USUAL | {"reward": reward, "reward_stderr": 0.4, KL: kl}]
    assert list(alarms_for(watched)) == expected


def test_lag_metrics_and_columns_skip_padding_and_unmeasured_responses() -> None:
    policy = torch.tensor([[0.6, 0.2, NAN], [1.0, 1.0, NAN], [0.1, 0.9, NAN]]).log()
    scores = torch.tensor([1.0, NAN, 2.0])
    batch = RolloutBatch([], mask_of([2, 2, 1]), policy, policy - 1, None, scores, torch.arange(3))
    batch.engine_logprobs = torch.tensor([[0.2, 0.4, 0.1], [0.1, 0.1, 0.1], [0.2, 0.1, 0.1]]).log()
    batch.lags = torch.tensor([[1, 0, 9], [2, 0, 9], [1, 9, 9]])
    batch.has_logprobs = torch.tensor([True, False, True])
    batch.has_reference = torch.tensor([True, False, False])
    batch.ignored = torch.tensor([False, False, True])
    batch.advantages = torch.tensor([[1.0, 2.0, 0.0], [0.0, 0.0, 0.0], [4.0, 0.0, 0.0]])
    # The measured ratios are 3, ½ and ½. k1 is 1 everywhere, and a token without lag has the weight 1.
    assert lag_metrics(batch, cap=2.0) == {"rollout/lag": 4 / 5, "rollout/max_lag": 2, "rollout/capped_weights": 1 / 3}
    assert response_columns(batch) == {
        "score": [1, None, 2],
        "advantage": [1.5, 0, 4],
        "trained": [True, False, False],
        "kl": [pytest.approx(3 + 1), None, None],
        "lag": [1, 2, 1],
    }


def test_what_ppo_alone_looks_at() -> None:
    def batch_of(logprobs: Tensor) -> RolloutBatch:
        keep = torch.ones_like(logprobs) > 0
        return RolloutBatch([], keep, logprobs, torch.zeros_like(logprobs), None, logprobs[:, 0], torch.zeros(0))

    def alarms_of(batch: RolloutBatch, watched: list[dict[str, float]]) -> dict[str, str]:
        scores = shape(ScorePlan([]), {}, [Response("")] * len(batch.scores))
        line = objective_metrics(batch, scores, 0.0, batch.logprobs)
        kl = Mean(line["objective/kl"], line["objective/kl_stderr"], int(line["objective/kl_samples"]))
        return find_ppo_alarms(kl, watched)

    same = batch_of(torch.zeros(8, 1))
    found = lambda *values: alarms_of(same, [{EXPLAINED: value} for value in values])
    assert not found(-5.0), "the first responses are those that set its scale"
    assert not found(-5.0, -0.2, -600.0, 0.1)
    assert "lower ppo.critic_lr" in found(0.0, -0.2, -0.3)["critic"]
    assert not alarms_of(same, [{"KL": 1.0}, {"KL": 1.0}]), "without a critic"
    # KL is never negative. Sums of −1 and −3, four times each: mean −2, variance 8 · 1² / 7, SE = √(8/7) / √8
    same.logprobs -= torch.tensor([[1.0], [3.0]] * 4)
    assert "-2.000 ± 0.378 nats per response" in alarms_of(same, [])["negative_kl"]
    assert not alarms_of(batch_of(same.logprobs[:4]), []), "four responses are too few"
    assert not alarms_of(batch_of(same.logprobs / 250), []), "−0.008 is significant, but too small to matter"
    sampled = batch_of(torch.cat([same.logprobs, torch.full((8, 1), 99.0)]))
    sampled.has_reference = torch.arange(16) < 8
    assert "negative_kl" in alarms_of(sampled, []), "5.3 standard errors; Student's t asks for 4.5"
    sampled.logprobs += 0.6
    assert not alarms_of(sampled, []), "3.7 standard errors"
    same.logprobs += 0.9
    assert not alarms_of(same, []), "−1.1 + 3 · 0.378 is above 0: it may be chance"

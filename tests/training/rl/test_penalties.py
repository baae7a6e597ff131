"""Properties of scores in PPO, GRPO and RAFT, over random sources, scales, rules and failures."""

import math
import re
from dataclasses import replace
from functools import cache
from typing import NamedTuple
from unittest import mock

import numpy as np
import pytest
import torch
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from rlhf_cli.common.stats.means import mean_of
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.schema import STAGES, RewardSourceConfig, RuleConfig, build
from rlhf_cli.options.schema.reward import ScorePlan
from rlhf_cli.options.schema.stages.rl import SelectionPlan
from rlhf_cli.reward.shaping import REFUSED, Response, RunningMoments, Tier, shape
from rlhf_cli.stages.ppo.advantages import AdvantageEstimator
from rlhf_cli.stages.ppo.rewards import token_rewards
from rlhf_cli.stages.raft import selection as raft_selection
from rlhf_cli.stages.raft.selection import select
from rlhf_cli.training.rl.alarms import find_bonus_alarm
from rlhf_cli.training.rl.evaluation.outcome import Outcome, final_metrics
from rlhf_cli.training.rl.evaluation.record import apply_floor, difference, evaluation_of, leads
from rlhf_cli.training.rl.state import RlState
from tests.support import ROOT

NAN = math.nan
GROUP = 4
EMPTY = Sample.from_tokens(np.arange(1), np.arange(2))
METHODS = {"ppo": "gae", "grpo": "grpo", "rloo": "rloo", "raft": None}
examples = settings(max_examples=40, deadline=None, derandomize=True)


def recorded(iteration, scores, has_score, *earlier):
    evaluation = evaluation_of(iteration, scores, has_score)
    apply_floor([*earlier, evaluation])
    return evaluation


class Case(NamedTuple):
    """A batch. In a text, `#` and `!` match a penalty and `+` a bonus."""

    config: object
    samples: list
    by_source: dict

    def scores(self, **options):
        return shape(self.config.scoring, self.by_source, [Response.of(sample) for sample in self.samples], **options)

    def advantages(self):
        """Per response. RAFT's is minus its rank, and -inf without one."""
        zeros = torch.zeros(len(self.samples))
        if self.config.stage == "raft":
            ranks = select(self.config, self.samples, self.by_source, zeros, zeros).ranks
            return (-ranks.double()).where(ranks > 0, -math.inf)
        mask = torch.ones(len(zeros), 1, dtype=torch.bool)
        scores = self.scores()
        rewards = token_rewards(scores.score, *[zeros[:, None].double()] * 2, mask, 0.0)
        values = torch.zeros_like(rewards) if self.config.ppo.has_critic else None
        groups = torch.tensor([sample.group for sample in self.samples])
        return AdvantageEstimator(self.config.ppo)(rewards, scores.task_score, values, mask, groups)[0][:, 0]

    def only(self, rows):
        by_source = {name: values[rows] for name, values in self.by_source.items()}
        return Case(self.config, [self.samples[i] for i in rows], by_source)


@cache
def config_of(method, weights, penalty, missing_eos, normalize, clip):
    sources = [{"type": "http", "url": "http://localhost", "name": f"s{i}", "weight": w} for i, w in enumerate(weights)]
    rules = [{"pattern": p, "score": s, "action": "score"} for p, s in (("#", penalty), ("!", -3.0), ("[+]", 2.0))]
    values = {"model": {"path": "m"}, "data": {"path": "p"}, "reward": {"sources": sources, "rules": rules}}
    if method == "raft":
        return build(STAGES["raft"].config, values | {"raft": {"top_fraction": 1 / GROUP}})
    values["reward"] |= {"normalize": normalize, "clip": clip}
    ppo = {"advantage": METHODS[method], "samples_per_prompt": GROUP, "missing_eos": missing_eos}
    return build(STAGES["ppo"].config, values | {"ppo": ppo})


@st.composite
def cases(draw, method, is_normalized=False):
    weights = (1.0,) if is_normalized else draw(st.sampled_from([(1.0,), (1.0, 0.5), (2.0, -1.0, 0.0)]))
    penalty = draw(st.sampled_from([0.0, -1.0, -50.0]))
    missing_eos = draw(st.sampled_from(["none", "set:-1", "set:0", "set:0.3", "subtract:1"]))
    normalize = is_normalized or draw(st.booleans())
    config = config_of(method, weights, penalty, missing_eos, normalize, draw(st.sampled_from([None, 1.5])))
    generator = np.random.default_rng(draw(st.integers(0, 2**32)))
    count = 3 * GROUP
    texts = generator.choice(["a", "#", "!", "+", "#+"], count, p=[0.65, 0.15, 0.05, 0.1, 0.05])
    endings = generator.choice(["eos", "length", "crash"], count, p=[0.75, 0.17, 0.08])
    samples = [replace(EMPTY, text=str(texts[i]), ending=str(endings[i]), group=i // GROUP) for i in range(count)]
    by_source = {}
    for source in config.reward.sources:
        levels = generator.normal(size=3).repeat(GROUP)
        values = generator.normal(size=count) + levels if draw(st.booleans()) else generator.integers(2, size=count)
        values = values * draw(st.sampled_from([0.01, 1.0, 30.0])) + draw(st.sampled_from([-40.0, 0.0, 7.0]))
        by_source[source.name] = torch.from_numpy(np.where(generator.random(count) < 0.15, NAN, values))
    return Case(config, samples, by_source)


@pytest.mark.parametrize("method", METHODS)
@examples
@given(data=st.data())
def test_a_penalty_never_raises_an_advantage_and_ranks_below_its_peers(method, data):
    case = data.draw(cases(method))
    before = case.scores()
    i = data.draw(st.sampled_from((~before.score.isnan()).nonzero()[:, 0].tolist()))
    samples = [replace(sample, text=sample.text + "#" * (j == i)) for j, sample in enumerate(case.samples)]
    penalized = case._replace(samples=samples)
    after = penalized.scores()
    assert after.score[i] <= before.score[i]
    is_peer = (after.tiers == Tier.ORDINARY) & (after.groups == after.groups[i]) & ~after.score.isnan()
    if after.tiers[i] == Tier.PENALIZED:
        assert (after.score[i] < after.score[is_peer]).all()
        assert penalized.advantages()[i] <= case.advantages()[i] + 1e-6


@pytest.mark.parametrize("method", METHODS)
@examples
@given(data=st.data())
def test_an_unscored_response_changes_no_statistic(method, data):
    case = data.draw(cases(method))
    scores = case.scores()
    is_unscored = scores.score.isnan()
    weighted = [case.by_source[source.name] for source in case.config.reward.sources if source.weight]
    is_plain = torch.tensor([(sample.text, sample.ending) == ("a", "eos") for sample in case.samples])
    assert is_unscored[is_plain].tolist() == torch.stack(weighted).isnan().all(0)[is_plain].tolist()
    known = (~is_unscored).nonzero()[:, 0].tolist()
    without = case.only(known)
    remaining, advantages = without.scores(), case.advantages()
    assert remaining.moments == scores.moments
    assert remaining.score.tolist() == scores.score[known].tolist()
    assert without.advantages().tolist() == pytest.approx(advantages[known].tolist())
    assert (advantages[is_unscored] == (-math.inf if method == "raft" else 0)).all()


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.exhaustive_cases("rloo")
@examples
@given(data=st.data())
def test_training_and_evaluation_order_two_responses_alike(method, data):
    """Each response is that of one evaluation. Only training clips running scores from above, so this does not clip."""
    case = data.draw(cases(method))
    plan = case.config.scoring._replace(clip=None)
    pair = case.only([0, 1])
    responses = [Response.of(sample) for sample in pair.samples]
    moments = case.scores().moments
    trained = shape(plan, pair.by_source, responses, moments)
    assume(trained.tiers[0] != trained.tiers[1] or not trained.total.isnan().any())  # alone, it has no scored peer
    evaluations = []
    for i in (0, 1):
        scores = shape(plan, pair.only([i]).by_source, [responses[i]], trained.moments, is_held_out=True)
        evaluations.append(recorded(i, scores, True, *evaluations))
    lead = difference(*evaluations, "score" if plan.penalizes_length else "reward").mean
    expected = np.sign(float(trained.score[0] - trained.score[1]))
    assert np.sign(round(lead, 9)) == pytest.approx(expected, nan_ok=True)


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.exhaustive_cases("rloo")
@examples
@given(data=st.data())
def test_a_worse_response_changes_no_other_lead(method, data):
    case = data.draw(cases(method))
    orders = [list(range(len(case.samples))), *(data.draw(st.permutations(range(len(case.samples)))) for _ in "ab")]
    first = case.scores(is_held_out=True)
    start = recorded(0, first, True)
    assume(((first.tiers == Tier.ORDINARY) & ~first.score.isnan()).double().mean() >= 0.5)  # which fixes the floor

    def evaluated(case):
        return recorded(1, case.scores(moments=first.moments, is_held_out=True), True, start)

    rival, own = (case.only(order) for order in orders[1:])
    worse = own._replace(by_source={name: values.clone() for name, values in own.by_source.items()})
    worse.by_source["s0"][0] -= 1e4
    for other in (start, evaluated(rival)):
        before, after = (leads(evaluated(each), other, "score")[1:] for each in (own, worse))
        assert after == pytest.approx(before)


@pytest.mark.parametrize("method", ["ppo", "grpo", "rloo"])
@examples
@given(data=st.data(), factor=st.sampled_from([0.1, 3.0, 500.0]), shift=st.sampled_from([-20.0, 0.0, 9.0]))
def test_a_positive_affine_change_of_a_normalized_source_changes_nothing(method, data, factor, shift):
    case = data.draw(cases(method, is_normalized=True))
    changed = case._replace(by_source={"s0": factor * case.by_source["s0"] + shift})
    if case.scores().moments.m2 > 1e-9:
        assert changed.scores().score.tolist() == pytest.approx(case.scores().score.tolist(), abs=1e-6, nan_ok=True)
        assert changed.advantages().tolist() == pytest.approx(case.advantages().tolist(), abs=1e-4)


@examples
@given(case=cases("raft", is_normalized=True), factor=st.sampled_from([0.1, 500.0]), shift=st.sampled_from([-20, 9]))
def test_such_a_change_keeps_the_response_that_raft_prefers_to_a_penalized_one(case, factor, shift):
    samples = [replace(sample, text=sample.text.replace("+", "")) for sample in case.samples]
    case = case._replace(samples=samples)
    changed = case._replace(by_source={"s0": factor * case.by_source["s0"] + shift})
    is_ordinary = case.scores().tiers == Tier.ORDINARY
    assert changed.advantages()[is_ordinary].tolist() == case.advantages()[is_ordinary].tolist()


# --- worked numbers

RULES = [RuleConfig(pattern="#"), RuleConfig(pattern="[+]", score=5.0), RuleConfig(pattern="d", action="discard")]


def held_out(texts, rewards, **options):
    return scores_of(texts, rewards, is_held_out=True, **options)


def scores_of(texts, rewards, moments=None, is_held_out=False, **options):
    """One response for each word; `t` is truncated and `c` has crashed. Its number of tokens is its length."""
    responses = [Response(text, "c" in text, not {"t", "c"} & set(text), len(text)) for text in texts.split()]
    plan = ScorePlan([RewardSourceConfig(type="math")], rules=RULES, **options)
    by_source = {"math": torch.tensor(rewards, dtype=torch.float64)}
    return shape(plan, by_source, responses, moments or RunningMoments(), is_held_out)


@pytest.mark.parametrize(
    ("texts", "rewards", "options", "expected"),
    [
        ("a a #", [0, 1, 9], {}, [0, 1, -1]),
        ("a a #", [-4, -3, -3], {}, [-4, -3, -4.1]),
        ("a #", [-4, -7], {}, [-4, -7]),
        ("a # a", [1, NAN, NAN], {}, [1, -1, NAN]),
        ("a + +#", [0, 0, 0], {}, [0, 5, -1]),
        ("a # d", [0, 9, 9], {}, [0, -1, -1.1]),
        ("a # c", [3, 9, NAN], {}, [3, -1, -1]),
        ("a t t# t+", [0, 1, 1, 1], {"missing_eos": "set:-5"}, [0, -5, -5, -5]),
        ("a t", [-4, -4], {"missing_eos": "set:-1"}, [-4, -4.1]),
        ("a t", [-2, -1], {"missing_eos": "set:0"}, [-2, -2.1]),
        ("a a t", [0, 1, 1], {"missing_eos": "set:0"}, [0, 1, 0]),
        ("t t t", [-3, -5, NAN], {"missing_eos": "set:-1"}, [-3, -5, -5]),
        ("a t t#", [1, 1, 1], {"missing_eos": "subtract:0.5"}, [1, 0.5, -1]),
        ("a aaa aaaa", [1, 1, 1], {"overlong_tokens": 2, "max_new_tokens": 4}, [1, 0.5, 0]),
        ("a a a c", [8, 12, NAN, 0], {"is_running": True, "clip": 0.5}, [-0.5, 0.5, NAN, -0.5]),
    ],
)
def test_scores_by_hand(texts, rewards, options, expected):
    assert scores_of(texts, rewards, **options).score.tolist() == pytest.approx(expected, nan_ok=True)


def test_the_group_filter_sees_rules_but_not_length_penalties():
    assert scores_of("a t #", [1, 1, 1], missing_eos="subtract:1").task_score.tolist() == [1, 1, -1]


@pytest.mark.parametrize(
    ("batches", "mean", "std"),
    [
        ([[10, 30] * 8], 20, 10),
        ([[NAN] * 16, [10, 30] * 8], 20, 10),
        ([[10] * 16, [30] * 16], 20, 10),  # equal rewards have no scale
        ([[10, 30], [10, 30] * 7], 20, 10),  # nor have a few
    ],
)
def test_initial_statistics_are_fixed_by_the_first_rewards_that_have_a_scale(batches, mean, std):
    moments = RunningMoments()
    for rewards in [*batches, [50, 90]]:
        scores = scores_of("a " * len(rewards), rewards, moments, is_running=True, freezes_moments=True)
        moments = scores.moments
    assert scores.score.tolist() == pytest.approx([(50 - mean) / std, (90 - mean) / std])


def test_a_held_out_rule_is_converted_with_fixed_statistics():
    moments = RunningMoments(count=2, mean=10.0, m2=8.0)  # the standard deviation is 2
    scores = scores_of("a #", [30, 30], moments, is_held_out=True, is_running=True, clip=3.0)
    assert (scores.reward.tolist(), scores.score.tolist(), scores.moments) == ([30, 8], [10, -1], moments)


def test_truncated_responses_count_as_wrong_whether_or_not_an_evaluation_has_a_wrong_one():
    evaluations = [recorded(0, held_out("a t t", [first, 1, 1], missing_eos="set:0"), True) for first in (1, 0)]
    assert difference(*evaluations, "score").mean == pytest.approx(1 / 3)


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (("t t a a", [5, 5, 0, 1]), ("a a a a", [1, 2, 0, -40]), [1, 2, 0, -41]),
        (("a d d a", [2, 9, 9, 3]), ("a a a a", [2, 3, 1, -40]), [0, 1.1, -0.9, -43]),
        (("c c a a", [0, 0, 1, 1]), ("a a a a", [1, -1, 1, -40]), [1, -1, 0, -41]),
        (("d d", [1, 1]), ("a a", [0, 3]), [0.1, 3.1]),  # the first unpenalized responses set the floor
        (("a a a", [-2, 0, 1]), ("t t a", [9, 9, 3]), [-0.1, -2.1, 2]),  # its floor holds for later policies
        (("t t a", [9, -5, 1]), ("t t a", [9, 9, -1]), [0, 3.9, -2]),  # one of three is too few
        (("t a a", [9, 1, 1]), ("a t a", [1, 9, -40]), [0.1, -0.1, -41]),  # its own worst response lowers no other
        (("# a", [0, 0]), ("# a", [-10, 1]), [-9, 1]),
        (("t t", [0, 0]), ("t t", [0.2, -5]), [0.2, -5]),
    ],
)
def test_gains_with_responses_that_rank_last(before, after, expected):
    start = recorded(0, held_out(*before, missing_eos="last"), False)
    later = recorded(1, held_out(*after, missing_eos="last"), False, start)
    assert leads(later, start, "reward") == pytest.approx(expected)
    assert leads(start, later, "reward") == pytest.approx([-gain for gain in expected])


@pytest.mark.parametrize(("first", "before", "after"), [("# # a a a", -1 / 5, -1 / 5), ("# # # # #", -3.1, -7.3 / 5)])
def test_the_gain_is_the_difference_of_the_reported_rewards(first, before, after):
    """The later reward of -3 sets the floor only if the initial policy has too few unpenalized responses."""
    state = RlState("", iteration=1)
    for iteration, responses in enumerate([(first, [1, 1, 1, 0, 0]), ("# # # a a", [1, 1, 1, -3, 5])]):
        state.history.evaluations.append(recorded(iteration, held_out(*responses), False, *state.history.evaluations))
        state.history.last_eval = mean_of(state.history.evaluations[-1]["values"]["reward"]).metrics("eval_reward")
        state.history.first_eval = state.history.first_eval or state.history.last_eval
    metrics = final_metrics(SelectionPlan("reward", True, True), state, Outcome(1))
    reported = [metrics[f"eval_{name}"] for name in ("reward_before", "reward", "gain")]
    assert reported == pytest.approx([before, after, after - before])


def test_the_reward_of_the_progress_table_has_rules_but_no_normalization_and_no_floor():
    moments = RunningMoments(count=16, mean=10.0, m2=64.0)  # the standard deviation is 2
    scores = scores_of("a t #", [11, 15, 15], moments, is_running=True, freezes_moments=True, missing_eos="last")
    assert scores.plain_reward.tolist() == [11, 15, 8]


def test_the_margin_between_evaluations_follows_the_normalization():
    moments = RunningMoments(count=2, mean=10.0, m2=8.0)  # the standard deviation is 2
    start = recorded(0, scores_of("d", [12], moments, True, is_running=True), False)
    later = recorded(1, scores_of("a", [11], moments, True, is_running=True), False, start)
    assert difference(later, start, "reward").mean == pytest.approx(0.2)


@examples
@given(mean=st.floats(-50, 50), std=st.floats(0.01, 30), worst=st.floats(-9, -1))
def test_two_truncated_responses_tie_exactly_on_any_scale(mean, std, worst):
    """A win rate would count a rounding error as a win."""
    options = {"moments": RunningMoments(1, mean, std**2), "is_held_out": True, "is_running": True}
    start = recorded(0, scores_of("t a", [mean, mean], missing_eos="last", **options), False)
    later = recorded(1, scores_of("t a", [mean, mean + worst * std], missing_eos="last", **options), False, start)
    assert leads(later, start, "reward")[0] == 0


@examples
@given(rewards=st.permutations([0, 0.5, 1] * 5), text=st.sampled_from("at"))
def test_evaluations_with_equal_means_tie(rewards, text):
    options = {"moments": RunningMoments(3, 0.3, 0.7), "is_held_out": True, "is_running": True, "missing_eos": "last"}
    start = recorded(0, scores_of("a " * 15 + text, [0, 0.5, 1] * 5 + [1], **options), False)
    later = recorded(1, scores_of("a " * 15 + text, [*rewards, 1], **options), False, start)
    assert difference(later, start, "reward").mean == 0


def test_only_a_rule_that_raises_a_reward_is_reported():
    assert "reward.rules[1] raised" in find_bonus_alarm(scores_of("# +", [-9, 4]))["rewarded_penalty"]
    assert find_bonus_alarm(scores_of("# +", [-9, 6])) == {}


def test_a_users_estimator_gets_whole_groups_in_which_an_unscored_response_is_the_mean(tmp_path):
    (tmp_path / "own.py").write_text("def own(batch):\n    return batch.rewards.roll(1)\n")
    ppo = replace(config_of("grpo", (1.0,), -1.0, "none", False, None).ppo, advantage=f"{tmp_path}/own.py:own")
    rewards = torch.tensor([[1.0], [NAN], [2.0], [6.0]])
    mask = torch.ones(4, 1, dtype=torch.bool)
    advantages, _ = AdvantageEstimator(ppo)(rewards, rewards[:, 0], None, mask, torch.zeros(4).long())
    assert advantages[:, 0].tolist() == [6, 0, 3, 2]


@pytest.mark.parametrize(
    ("rewards", "kl", "best"),
    [
        ([0.7, 0.7, 0.7, 0.7], [0.02, -0.01, 0.0, -0.03], 0),
        ([0.2, 0.9, 0.9, NAN], [-0.5, 0.5, 0.0, -9.0], 1),
        ([0.7, 0.7, 0.7, 0.7], [9.0, 1.5, 1.0, 6.0], 1),  # the penalty of the first is four steps above the lowest
        ([0.71, 0.70, 0.2, 0.2], [0.4, 0.0, 0.0, 0.0], 1),  # 0.69 against 0.70
    ],
)
def test_a_small_kl_does_not_break_a_tie_in_raft(rewards, kl, best):
    config = config_of("raft", (1.0,), -1.0, "none", False, None)
    config = replace(config, raft=replace(config.raft, kl_coef=0.05))
    samples = [replace(EMPTY, text="a", ending="eos", group=0)] * GROUP
    rewards, kl = torch.tensor([rewards, kl], dtype=torch.float64)
    assert select(config, samples, {"s0": rewards}, kl, kl).chosen.tolist() == [best]


def test_raft_does_not_train_on_a_refused_response_also_after_a_restart():
    config = config_of("raft", (1.0,), -1.0, "none", False, None)
    samples = [replace(EMPTY, text="a", ending="eos", group=i // GROUP) for i in range(2 * GROUP)]
    rewards = torch.tensor([REFUSED, 1, 1, 1] + [REFUSED] * GROUP, dtype=torch.float64)
    selection = select(config, samples, {"s0": rewards}, torch.zeros(8), torch.zeros(8))
    assert selection.chosen.tolist() == [1]
    with mock.patch.multiple(raft_selection, scored_response=mock.Mock(), stored_response=lambda *_: {"response": "a"}):
        rows = list(map(raft_selection.row_builder(selection, config, None), range(8)))
    assert rows[0]["why_not"] == "discarded: refused"
    assert select(config, samples, *raft_selection.stored_measures(rows)).chosen.tolist() == [1]


def test_only_one_module_applies_rules():
    package = ROOT / "rlhf_cli"
    applies = re.compile(r"\bmatched_rules\b|\brules?\.(score|discard)\b")
    users = {str(path.relative_to(package)) for path in package.rglob("*.py") if applies.search(path.read_text())}
    assert users == {"reward/rules.py", "reward/shaping.py", "options/schema/reward.py"}

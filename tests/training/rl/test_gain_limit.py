"""The policy that a run delivers once a reward model has gained more than the user's own limit."""

from statistics import fmean, stdev
from types import SimpleNamespace

import pytest

from rlhf_cli.common import notices
from rlhf_cli.errors import ConfigError
from rlhf_cli.reward.shaping import Tier
from rlhf_cli.training.rl.evaluation.delivery import Delivery
from rlhf_cli.training.rl.evaluation.gain_limit import standardized_gain
from rlhf_cli.training.rl.evaluation.outcome import choose_outcome
from rlhf_cli.training.rl.loop import IterationLoop
from tests.support.monitored import MODEL, evaluate, monitor_of

INITIAL = [10, 14, 11, 19, 12, 13, 17, 16]
GOLD = {"type": "math", "name": "gold", "weight": 0}


def delivered(gains, stage="ppo", sources=(MODEL,), select_by=None, edit_before=None, kls=None, **options):
    """The outcome and the state after evaluations whose gains are these many standard deviations."""
    more = {"eval": {"select_by": select_by}, "train": {"eval_every": 1}}
    options["alarms"] = {"reward_gain": 2, "kl_budget": 25} | options.get("alarms", {})
    loop = object.__new__(IterationLoop)
    monitor = monitor_of(stage, sources, more, **options)
    loop.config = monitor.config
    loop.state = monitor.state
    for iteration, gain in enumerate([0, *gains]):
        scores = [score + gain * stdev(INITIAL) for score in INITIAL]
        rewards = [score * sources[0].get("weight", 1) for score in scores]
        by_measure = {"reward": rewards, "reward/rm": scores, "reward/gold": scores}
        if kls is not None:
            by_measure["kl"] = [[0, *kls][iteration] + noise for noise in (-9, 9, 0, 0, -1, 1, 0, 0)]
        if iteration == edit_before:
            loop.state.forget_scores()
        evaluate(monitor, iteration, by_measure)
        if loop.state.halted:
            break
    return choose_outcome(loop.config, loop.state), loop


@pytest.mark.parametrize("stage", ["ppo", "raft"])
@pytest.mark.parametrize(
    ("gains", "result", "alarm"),
    [
        ([0.5, 1.0, 1.9], 3, None),
        ([0.5, 1.9, 2.5, 4.0], 2, 3),
        ([0.5, 1.0, 2.5, 4.0], 3, 3),  # closer to the limit than the one before
        ([0.5, 1.0, 2.5], 3, 3),
        ([1.0, 0.5, 4.0], 1, 3),
        ([9.0, 10.0], 1, 1),  # never the initial policy
        ([-0.1, 4.2, 5.0], 2, 2),
        ([1.5, 3.0, 1.8], 3, 2),  # no evaluation closes the choice
    ],
)
def test_the_result_is_the_best_policy_up_to_the_limit(gains, result, alarm, stage):
    outcome, _ = delivered(gains, stage)
    assert outcome.iteration == result
    assert {notice.name: notice.step for notice in notices.handler.notices}.get("reward_gain") == alarm
    assert (f"{stage}.alarms.reward_gain" in outcome.reason) == (result < len(gains))
    assert "no alarm" not in outcome.reason


@pytest.mark.parametrize("stage", ["ppo", "raft"])
@pytest.mark.parametrize(
    ("gains", "kls", "result", "alarm"),
    [
        ([1.8, 2.4, 2.6, 2.8], [12, 22, 30, 38], 2, 3),  # the KL is the later of the two limits
        ([1.2, 2.1, 2.6, 3.2], [6, 14, 26, 38], 3, 3),  # closer to the budget than the one before
        ([1.0, 1.9, 6.0, 7.0], [0.5, 1, 300, 400], 2, 3),
        ([1.0, 1.8, 2.9, 4.0], [40, 90, 150, 300], 2, 3),  # long responses
        ([1.8, 2.4, 2.6, 2.8], [5, 10, 15, 24], 4, None),
    ],
)
def test_a_policy_within_the_kl_budget_may_gain_more(gains, kls, result, alarm, stage):
    outcome, _ = delivered(gains, stage, kls=kls)
    assert outcome.iteration == result
    assert {notice.name: notice.step for notice in notices.handler.notices}.get("reward_gain") == alarm
    assert (f"KL of {kls[-1]} nats" in outcome.reason) == (alarm is not None)


def test_a_stop_keeps_the_evaluated_policy_that_causes_it():
    outcome, loop = delivered([1.0, 2.5, 4.0], alarms={"action": "stop"}, ema=0.9)
    assert (outcome.iteration, loop.state.iteration, loop.state.halted) == (2, 2, True)
    loop.models = SimpleNamespace(config=loop.config, average=SimpleNamespace(weights=lambda: "average"))
    assert Delivery(loop.models, loop.state).policies(None) == {"model": None, "averaged_policy": "average"}


def test_an_edit_of_other_code_does_not_reset_the_gain():
    assert delivered([1.0, 1.5, 1.9, 3.0, 4.0], edit_before=2)[0].iteration == 3


@pytest.mark.parametrize("weight", [0.1, 10])
def test_the_size_of_a_weight_does_not_scale_the_gain(weight):
    assert delivered([0.5, 1.9, 2.5, 4.0], sources=[MODEL | {"weight": weight}])[0].iteration == 2


def test_a_negative_weight_reverses_the_gain():
    assert delivered([-1.9, -3, -4], sources=[MODEL | {"weight": -2}])[0].iteration == 1


@pytest.mark.parametrize(
    "options",
    [
        {"alarms": {"reward_gain": 0}},
        {"alarms": {"reward_gain": 5}},
        {"alarms": {"kl_budget": None}},
        {"result": "last"},
        {"result": "last", "alarms": {"action": "stop"}},
        {"sources": [{"type": "math", "name": "rm"}]},
        {"sources": [MODEL, GOLD], "select_by": "gold"},
    ],
)
def test_other_runs_are_not_cut_short(options):
    assert delivered([1.9, 3, 4], **options)[0].iteration == 3


def test_a_limit_that_nothing_reads_is_rejected():
    with pytest.raises(ConfigError, match="reward_gain"):
        delivered([], sources=[{"type": "math"}], alarms={"reward_gain": 3})


def test_the_gain_skips_unscored_and_crashed_prompts_and_needs_eight():
    def gain(before, after, crashed=()):
        tiers = {"reward/rm": [Tier.CRASHED * (i in crashed) for i in range(len(before))]}
        first, later = ({"values": {"reward/rm": scores}, "tiers": tiers} for scores in (before, after))
        return standardized_gain(later, first, "rm")

    raised = [score + 3 for score in INITIAL]
    assert gain([*INITIAL, 99, 99], [*raised, None, 0], crashed=[9]) == pytest.approx(3 / stdev(INITIAL))
    assert gain(INITIAL[1:], raised[1:]) == 0
    assert gain([0.1] * 8, raised) == 0
    assert gain(INITIAL, [3 * score for score in INITIAL]) == pytest.approx(2 * fmean(INITIAL) / stdev(INITIAL))

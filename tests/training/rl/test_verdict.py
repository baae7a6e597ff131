"""Which RL runs fail with their result, and how rarely chance alone fails one."""

import numpy as np
import pytest

from rlhf_cli.training.rl.evaluation.outcome import choose_outcome
from rlhf_cli.training.rl.evaluation.verdict import find_failure
from rlhf_cli.training.rl.learning_signal import ENOUGH_RESPONSES
from rlhf_cli.training.rl.state import History, RlState
from tests.support.monitored import monitor_of

TRIALS = 2000


def failure_of(config, before=(), after=(), signs=None, steps=1, episodes=0, **entries):
    """The verdict after one iteration, with these held-out rewards before and after it."""
    state = RlState("", iteration=1, steps=steps, episodes=episodes, history=History(**entries))
    if len(before):
        common = {"tiers": {}, "scale": [0, 1]}
        state.history.evaluations = [
            {"iteration": 0, "values": {"reward": list(before)}, **common},
            {"iteration": 1, "values": {"reward": list(after)}, "signs": signs or {}, **common},
        ]
        state.history.best_step = 0
    return find_failure(config, state, choose_outcome(config, state))


def config_of(**options):
    return monitor_of(**options).config


def in_training(*batches):
    return [
        {"reward": np.mean(b), "reward_stderr": np.std(b, ddof=1) / len(b) ** 0.5, "prompts": len(b)} for b in batches
    ]


@pytest.mark.parametrize("is_binary", [False, True])
@pytest.mark.parametrize("num_prompts", [2, 8, 64])
@pytest.mark.exhaustive_cases("2-False", "8-*", "64-True")
def test_chance_fails_fewer_than_one_unchanged_policy_in_200(num_prompts, is_binary):
    """The two evaluations are independent, and half of the responses end, which is the noisiest case."""
    config = config_of()
    random = np.random.default_rng(0)
    num_failed = 0
    for _ in range(TRIALS):
        rewards = random.normal(size=(4, num_prompts))
        before, after, first, last = (rewards > 0).astype(float) if is_binary else rewards
        rise = np.subtract(*random.binomial(num_prompts, 0.5, 2)) / num_prompts
        held_out = failure_of(config, before, after, {"ended_drop": rise})
        num_failed += bool(held_out or failure_of(config, watched=in_training(first, last)))
    assert num_failed < TRIALS / 200


def test_a_task_with_one_success_in_20_is_rarely_taken_for_one_without_any():
    assert 0.95**ENOUGH_RESPONSES < 1 / 700
    config = config_of()
    assert failure_of(config, symptoms=["equal_rewards"], episodes=ENOUGH_RESPONSES - 1) is None
    assert "same reward" in failure_of(config, symptoms=["equal_rewards"], episodes=ENOUGH_RESPONSES)
    assert "was trained on" in failure_of(config, steps=0, episodes=ENOUGH_RESPONSES)


def test_equal_rewards_do_not_fail_a_run_that_has_a_teacher():
    config = config_of(ref="teacher", kl_coef=0.1)
    assert failure_of(config, symptoms=["equal_rewards"], episodes=1000) is None


@pytest.mark.parametrize("result", ["best", "last"])
def test_a_clear_fall_fails_and_one_of_three_standard_errors_does_not(result):
    config = config_of(result=result)
    noise = np.tile([1.0, -1.0], 32)  # its standard error is 1 / √63 = 0.126
    assert failure_of(config, np.zeros(64), noise - 0.378) is None
    assert "is worse" in failure_of(config, np.zeros(64), noise - 0.5)


def test_a_collapse_fails_if_no_trained_policy_precedes_it():
    assert "ineligible" in failure_of(config_of(), np.zeros(64), np.ones(64), {"blank_rise": 0.5})


def test_without_held_out_prompts_the_training_rewards_decide():
    config = config_of()
    start = np.tile([0.0, 1.0], 16)
    assert "training reward fell by 0.5" in failure_of(config, watched=in_training(start, 0 * start))
    assert "diverged" in failure_of(config, watched=in_training(start, start - 0.1), raised=["diverged"])
    assert failure_of(config, watched=in_training(start, start + 0.1), raised=["diverged"]) is None

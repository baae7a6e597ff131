"""When a run evaluates, and the alarms of training."""

import random
from dataclasses import replace

import numpy as np
import pytest

from rlhf_cli.data.sample import Sample
from rlhf_cli.ops.diversity import distinct_n, overlap
from rlhf_cli.training.rl.alarms import KL, KL_ERROR, LENGTH, SEPARATORS
from rlhf_cli.training.rl.metrics import matched_distinct_2
from tests.support.monitored import evaluate, monitor_of

NOISE = np.array([-1.5, -1, -0.5, 0, 0, 0.5, 1, 1.5])  # its standard deviation is 1


def test_one_short_refusal_among_long_responses_is_overlap():
    long = [list(range(400 * i, 400 * (i + 1))) for i in range(64)]
    assert overlap(long) == 0
    assert overlap([*long[:32], *[[1, 5, 2]] * 32]) == 0.5
    assert overlap([[*text, 7, 5, 3, 1, 0] for text in long]) == pytest.approx(2 / 402), "a closing phrase"


def test_longer_responses_of_the_same_kind_are_as_diverse():
    generator = np.random.default_rng(0)

    def responses(length):
        empty = Sample.from_tokens(np.zeros(1, np.int32), np.zeros(length, np.int32))
        tokens = generator.zipf(1.5, (64, length)).clip(max=1000).astype(np.int32)
        return [replace(empty, response_ids=row, num_text_tokens=length) for row in tokens]

    before = matched_distinct_2(responses(50), None)
    assert matched_distinct_2(responses(500), 50) == pytest.approx(before, rel=0.08)
    assert matched_distinct_2(responses(500), None) < 0.65 * before


def test_distinct_n_of_a_fraction_is_that_of_random_subsets():
    chance = random.Random(0)
    corpus = [chance.choices("abcdefghij", [2**-i for i in range(10)], k=200)]
    subsets = [len({token for token in corpus[0] if chance.random() < 0.1}) for _ in range(2000)]
    assert distinct_n(corpus, 1, 0.1) == pytest.approx(np.mean(subsets) / 20, rel=0.02)


# Read from the figures of arXiv 2403.17031: the KL and the reward after each tenth of training.
HEALTHY = ([0, 26, 27, 28, 28.3, 28.5, 28.5, 28.4], [0.1, 2.5, 2.77, 2.92, 3.03, 3.1, 3.17, 3.22])
WORST_SEED = ([0, 29, 35, 40, 43.5, 58, 76, 82], [-0.3, 2.5, 3.05, 3.5, 3.75, 4.9, 5.9, 6.35])
LONG_RESPONSES = ([0, 30, 55, 60, 62, 61, 90, 140], [0, 0.5, 0.9, 1.5, 2, 2.5, 3, 4])


def iterate(monitor, lines):
    """Returns the iterations after which the run evaluates."""
    evaluated = []
    for iteration, line in enumerate(lines, 1):
        monitor.state.iteration = iteration
        monitor.watch(line)
        monitor.check_iteration({}, {})
        if monitor.is_due(8):
            evaluate(monitor, iteration, {"reward": list(NOISE), "reward/rm": list(NOISE)})
            evaluated.append(iteration)
    return evaluated


@pytest.mark.parametrize(
    ("run", "options", "alarm"),
    [
        (HEALTHY, {}, None),
        (WORST_SEED, {}, 3),
        (WORST_SEED, {"length": 120}, 7),
        (LONG_RESPONSES, {"length": 700}, None),
        (WORST_SEED, {"sources": [{"type": "math"}]}, None),
        (HEALTHY, {"alarms": {"kl_budget": 25}}, 2),
        (HEALTHY, {"length": 60, "alarms": {"kl_budget": 25}}, None),
        (WORST_SEED, {"alarms": {"kl_budget": 50}}, 6),
        (WORST_SEED, {"alarms": {"kl_budget": None}}, None),
    ],
)
def test_the_kl_alarm_needs_a_learned_reward_and_follows_the_length(run, options, alarm, notice_handler):
    options = dict(options)
    length = options.pop("length", 50)
    iterate(monitor_of(**options), [{KL: kl, LENGTH: length} for kl in run[0]])
    assert {notice.name: notice.step for notice in notice_handler.notices}.get("kl_budget") == alarm


def test_a_run_evaluates_when_its_kl_has_risen():
    """The root of the KL must grow by 0.7: from 0 to 0.49 nats, from 1 to 2.89, from 3 to 5.9, and from 8 to 12.4."""
    lines = [{KL: kl} for kl in (0, 0.4, 1, 2, 3, 5, 8, 8, 12, 9, 9)]
    assert iterate(monitor_of(), lines) == [3, 5, 7, 10]
    assert iterate(monitor_of(), [line | {KL_ERROR: line[KL]} for line in lines]) == [10], "it may be noise"
    assert iterate(monitor_of(more={"train": {"eval_every": 4}}), lines) == [4, 8]


def test_a_run_evaluates_at_each_new_alarm():
    lines = [{SEPARATORS: value} for value in (0.9, 0.9, 0.1, 0.1, 0.1)]
    assert iterate(monitor_of(alarms={"separator_drop": 0.35}), lines) == [3]


@pytest.mark.parametrize(("group_size", "truncated", "alarms"), [(1, 0.5, ["ended_drop"]), (1, 0.2, []), (16, 0.5, [])])
def test_training_counts_responses_and_allows_for_chance_among_few_prompts(group_size, truncated, alarms):
    monitor = monitor_of()
    empty = Sample.from_tokens(np.arange(1), np.arange(9))
    for fraction in (0, truncated):
        endings = ["length" if i < 64 * fraction else "eos" for i in range(64)]
        samples = [replace(empty, ending=ending, group=i // group_size) for i, ending in enumerate(endings)]
        monitor.watch({LENGTH: 9, "separator ratio": 0.2 * (not fraction)}, samples)
        monitor.check_iteration({}, {})
    assert monitor.state.history.raised == alarms

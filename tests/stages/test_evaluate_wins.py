"""Win rates of `rlhf evaluate` when scores are missing."""

from itertools import product
from types import SimpleNamespace

import numpy as np
import pytest

from rlhf_cli.ops.ranking import win_rate
from rlhf_cli.options.schema import ReadModelConfig, RewardSourceConfig
from rlhf_cli.reporting.tables import comparison
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.stages.evaluate.candidate import Candidate
from rlhf_cli.stages.evaluate.wins import compare_policies, safe_win_rate

JUDGE = RewardSourceConfig(type="judge", url="http://127.0.0.1/v1", model="m", where={"task": "chat"})
FUNCTION = RewardSourceConfig(type="function", function="rewards.py:score")


def compared(source, tasks, judged=None, **rewards):
    texts = [ScoredText("", "", {"task": task}) for task in tasks]
    questions = SimpleNamespace(prompts=tasks)
    candidates = [
        Candidate(ReadModelConfig(path=name), questions, texts=texts, evaluation={"values": {"reward": values}})
        for name, values in rewards.items()
    ]
    candidates[-1].judged = judged
    policies = {name: {"reward": 0.0} for name in rewards}
    return {"policies": policies} | compare_policies([source], {"reward": "reward"}, candidates)


def test_a_rate_is_given_unless_the_missing_outcomes_could_make_either_side_win():
    for shares in product([0, 0.5, 1, np.nan], repeat=4):
        outcomes = product(*([0, 1] if np.isnan(share) else [share] for share in shares))
        rates = [np.mean(outcome) for outcome in outcomes]
        found = safe_win_rate(np.array(shares)[:, None])
        assert (found is None) == (min(rates) < 0.5 < max(rates))
        if found:
            assert found["rate"] == min(rates)
            assert found["low"] <= min(rates) <= max(rates) <= found["high"]


def test_without_missing_scores_the_interval_is_the_usual_one():
    shares = np.random.default_rng(0).integers(0, 3, (40, 4)) / 2
    assert safe_win_rate(shares) == pytest.approx(win_rate(shares.mean(1)))


def test_a_policy_does_not_win_by_its_unscored_responses(notice_handler):
    judged = np.array([1, 1, 1, 1, np.nan])
    found = compared(JUDGE, ["chat"] * 5, judged, safe=[0.7] * 5, odd=[0.9, 0.9, None, None, None])
    assert found["unscored"] == {"safe": {"reward": 0}, "odd": {"reward": 3, "judge": 1}}
    assert list(found["win_rates"]["odd"]) == ["judge"]
    assert "odd has no gain or win rate by reward" in notice_handler.notices[0].message
    rows = comparison(found, "").rows
    assert ["unscored by reward", "0", "3"] in rows
    assert ["wins by reward", None, None] in rows
    assert ["unscored by the judge", None, "1"] in rows


def test_unscored_responses_do_not_raise_the_rate_of_a_losing_policy():
    found = compared(JUDGE, ["chat"] * 4, a=[1] * 4, b=[0, 0, None, None])
    assert found["win_rates"]["b"]["reward"]["rate"] == 0


@pytest.mark.parametrize(
    ("source", "task", "num_unscored"), [(JUDGE, "chat", 3), (JUDGE, "sums", 0), (FUNCTION, "sums", 0)]
)
def test_prompts_of_another_task_are_not_missing(source, task, num_unscored):
    found = compared(source, ["chat", task, task, task], a=[0, None, None, None], b=[1, None, None, None])
    assert found["unscored"]["b"] == {"reward": num_unscored}
    assert ("reward" in found["win_rates"]["b"]) == (num_unscored == 0)
    assert any(row[0] == "unscored by reward" for row in comparison(found, "").rows) == (num_unscored > 0)


def test_responses_without_an_answer_are_shown_below_the_accuracy():
    policies = {"base": {"reward": 0.2, "length": 9}, "trained": {"reward": 0.6, "length": 7}}
    stats = {name: {"reward_stats/math/no_answer": count} for name, count in (("base", 41.0), ("trained", 0.0))}
    rows = comparison({"policies": policies, "win_rates": {}, "reward_stats": stats}, "").rows
    assert [row[0] for row in rows] == ["reward", "no_answer by math", "tokens"]
    assert rows[1][1:] == ["41", "0"]

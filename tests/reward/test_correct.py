"""The verifier decides whether a response is correct, whatever stands beside it."""

from math import nan

import pytest
import torch

from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.options.schema.reward import ScorePlan
from rlhf_cli.reward.correct import verdicts_of
from rlhf_cli.reward.shaping import Response, shape
from rlhf_cli.stages.raft.selection import is_below_minimum

MATH = {"type": "math"}
OWN = {"type": "function"}
MODEL = {"type": "model"}
PARTIAL = {"type": "code", "partial_credit": True}


def scored(sources, crashes=()):
    """Three responses, to the tasks a, a and b. A source is its options and its values."""
    plan = ScorePlan([RewardSourceConfig(**options) for options, _ in sources])
    by_source = {str(i): torch.tensor(values, dtype=torch.float64) for i, (_, values) in enumerate(sources)}
    responses = [Response("", i in crashes, columns={"task": task}) for i, task in enumerate("aab")]
    return plan, shape(plan, by_source, responses)


def on(task, options):
    return options | {"where": {"task": task}}


@pytest.mark.parametrize(
    ("sources", "passes_above", "expected"),
    [
        ([(MATH, [0, 1, nan]), (OWN, [1, 0, 1])], None, [False, True, None]),
        ([(MATH, [0, 1, 1]), (OWN, [1, 1, -0.9])], 1.5, [False, True, True]),
        ([(MODEL, [9, -9, nan]), (MATH | {"weight": 0}, [0, 1, 1])], 0.5, [False, True, True]),
        ([(PARTIAL, [0.9, 1, 0])], None, [False, True, False]),
        ([(MATH, [1, 0, nan]), (on("b", PARTIAL), [nan, nan, 1])], None, [True, False, True]),
        ([(on("a", MATH), [1, 0, nan]), (on("b", OWN), [nan, nan, 1])], None, [True, False, True]),
        ([(on("a", MATH), [1, 0, nan]), (on("b", MODEL), [nan, nan, 3])], 0.5, [True, False, None]),
        ([(OWN | {"weight": 0.3}, [1, 0, nan])], None, [True, False, None]),
        ([({"type": "environment"}, [-1, 1, 1])], None, [False, True, True]),
        ([(OWN, [2, 3, 4])], 3, [False, False, True]),
        ([(OWN, [0, 0.7, 1])], None, None),
        ([(OWN | {"verifier": False}, [0, 1, 1])], None, None),
        ([(OWN, [0, 1, 1]), (OWN, [1, 1, 0])], 0.5, None),
        ([(MODEL, [2, 3, 4]), (OWN, [1, 1, 0])], None, None),
        ([(OWN | {"verifier": True}, [0.1, 1, 1]), (OWN, [1, 1, 0])], None, [False, True, True]),
        ([(MATH, [0, 1, 1]), ({"type": "judge", "verifier": True}, [nan, nan, 1])], None, [False, None, True]),
    ],
)
def test_verdicts(sources, passes_above, expected):
    plan, scores = scored(sources)
    assert verdicts_of(plan.sources, [scores], passes_above) == (expected and [expected])


def test_a_crash_is_wrong():
    plan, scores = scored([({"type": "environment"}, [nan, 1, 1])], crashes=(0, 1))
    assert verdicts_of(plan.sources, [scores]) == [[False, False, True]]


@pytest.mark.parametrize(
    ("sources", "excluded"),
    [
        ([(OWN | {"verifier": True}, [0, 1, 1]), (OWN, [1, 1, 0])], [True, False, False]),
        ([(MODEL, [2, 3, 4]), (MATH | {"weight": 0}, [0, 1, 0])], [False, False, False]),
        ([(PARTIAL, [0, 0.5, 1])], [True, False, False]),
    ],
)
def test_raft_excludes_wrong_responses_but_keeps_partial_credit_and_ignores_logged_sources(sources, excluded):
    assert is_below_minimum(*scored(sources), "auto").tolist() == excluded

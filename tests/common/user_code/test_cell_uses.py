"""The cells that a reward function gets suit its code, and an unrelated error does not change their meaning."""

import pytest
import yaml

from rlhf_cli.common.user_code.cells import Cell
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.errors import RunFailed
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.stages.score.rows import scorable_rows
from tests.support.tables import write_table

TABLE = [
    ["prompt", "response", "target", "flag", "limit", "mixed"],
    ["a", "True", 4, True, None, 0],
    ["b", "5", 5, False, 1, "ten"],
]
CODE = """
{header}

def reward(prompts, responses, target, flag, limit, mixed):
    return [float({expression}) for r, t, f, n, m in zip(responses, target, flag, limit, mixed)]
"""
LAZY_IMPORT = """
def is_right(gold, response):
    from math_verify import parse, verify
    return verify(parse(gold), parse(response))
"""


def scorer(folder, expression, header=""):
    """Return a function that scores the rows with the given indices."""
    (folder / "flag_checks.py").write_text("def is_set(flag): return flag is True")
    (folder / "quiz.py").write_text(CODE.format(header=header, expression=expression))
    data = SourceConfig(path=write_table(folder / "a.csv", TABLE))
    texts = [text for _, (text,) in scorable_rows(data, open_sources(data, data.path))]
    rewards = open_reward(folder / "quiz.py", type="function", function="reward").rewards
    return lambda *rows: rewards.score([texts[row] for row in rows]).score.tolist()


@pytest.mark.parametrize(
    ("header", "expression", "expected"),
    [
        ("import numpy as np", "np.clip(f == 'True', 0, 1)", [1, 0]),
        ("import torch\nYES = 'True'", "torch.tensor(f == YES)", [1, 0]),
        ("CHECKS = {'a': lambda flag: flag is True}", "CHECKS['a'](f)", [1, 0]),
        ("import flag_checks\nUNUSED = 'false'", "flag_checks.is_set(f)", [1, 0]),
        ("from numpy import array\nW = array([5, 6])\nUNUSED = 'false'", "W[flag].sum()", [5, 5]),
        ("import json", "len(json.dumps(f))", [4, 5]),
        ("import numpy", "len(f.lower())", [4, 5]),
        ("", "(r.lower() == 'true') is f", [1, 1]),
        ("", "r == f", [1, 0]),
        (LAZY_IMPORT, "is_right(t, r)", [0, 1]),
        ("from math_verify import parse, verify", "verify(parse(t), parse(r)) + t * 2", [8, 11]),
        ("", "pow(t, 2, 7) + 10 * pow(2, t, 7)", [22, 44]),
        ("", "type(t) in {int, float} and type(f) in {bool} and type(m) in {str}", [1, 1]),
        ("from collections.abc import Sized", "isinstance(t, Sized) - isinstance(4, Sized)", [1, 1]),
        ("", "(t in r) + bool(m)", [1, 2]),
        ("", "(t in r) + (t == max(target)) + sum(target)", [9, 11]),
    ],
)
def test_a_function_keeps_its_scores(tmp_path, header, expression, expected):
    assert scorer(tmp_path, expression, header)(0, 1) == expected


def test_the_base_class_of_cells_does_not_replace_object_as_a_key():
    representers = yaml.Dumper.yaml_multi_representers
    assert representers[object] is not representers[Cell]


@pytest.mark.parametrize("use", ["100 if f else 0", "t * 2", "len({t}) and t * 2"])
def test_a_retry_that_changes_a_meaning_is_rejected(tmp_path, use):
    score = scorer(tmp_path, f"float(next(replies, 0)) + float({use})", "replies = iter([None])")
    with pytest.raises(RunFailed, match=r"TypeError.*NoneType.*data\.cell_types"):
        score(0, 1)


@pytest.mark.parametrize("use", ["t + t", "t + m", "m + t", "f + f", "t > f"])
def test_a_retry_that_changes_a_sum_or_an_order_is_rejected(tmp_path, use):
    score = scorer(tmp_path, f"(t in r) + len(str({use}))")
    with pytest.raises(RunFailed, match=r"TypeError.*uses (flag|target).*data\.cell_types"):
        score(0)


def test_a_later_call_that_changes_a_meaning_raises_the_first_error(tmp_path):
    score = scorer(tmp_path, "len(str(n * 2))")
    assert score(0) == [0]
    with pytest.raises(RunFailed, match=r"TypeError.*NoneType.*limit.*data\.cell_types"):
        score(1)

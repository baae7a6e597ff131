"""Only the code that a table's boolean reaches decides its type. The reference is the same code on plain values."""

import runpy

import pytest

from rlhf_cli.common.user_code.cell_uses import row_for
from rlhf_cli.common.user_code.cells import CELLS
from rlhf_cli.compat.corrected_cells import has_corrected_booleans
from rlhf_cli.data.rows import RowColumns
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.stages.score.rows import scorable_rows
from tests.support.notices import record_notices
from tests.support.tables import write_table

RESPONSES = ["True", "False", "True"]
FLAGS = [True, False, False]
CODE = """
import functools, json, os
{header}
def reward(prompts, responses, {parameters}):
    {start}
    {body}
"""
SIGNATURES = {"target, other": "", "**columns": "target, other = columns['target'], columns.get('other')"}
EQUAL = "[float(r.strip() == t) for r, t in zip(responses, target)]"
IS_SET = "def is_set(unused, flag): return flag is True\n"
WRAPPER = "def wrap(f):\n  def call(*args, **kwargs): return f(*args, **kwargs)\n  return call\n@wrap"
EXPECT_TEXT = [
    ("import numpy", f"return {EQUAL}"),
    ("def log(target): print(json.dumps(target), target is True)", f"return {EQUAL}"),
    ("def load(name): return __import__(name)", f"return {EQUAL}"),
    ("import flow_helpers", "return list(map(flow_helpers.equal, responses, target))"),
    ("import numpy\n" + WRAPPER, f"return {EQUAL}"),
    ("import torch", f"t = {EQUAL}; return torch.tensor(t)"),
    ("import numpy as np", f"return np.ones(len(target)) * {EQUAL} + ~np.array(other)"),
    ("DEBUG = False", f"return [] if DEBUG is True else {EQUAL}"),
    ("", "return [len(json.dumps([i, r])) * (r == t) for i, (r, t) in enumerate(zip(responses, target))]"),
    (
        "SEEN = []\ndef log(): json.dumps(SEEN)\nif __name__ == '__main__': log()",
        f"SEEN.extend(target); return {EQUAL}",
    ),
    ("", "json.dumps(target); return [r in ('True', 'False') and r == t for r, t in zip(responses, target)]"),
]
EXPECT_VALUES = [
    ("", "quiet = os.getenv('QUIET') == 'true'; return [len(json.dumps(t)) for t in target]"),
    ("from json import dumps as show", "return [len(text) for text in map(show, target)]"),
    ("import numpy as np", "scores = np.zeros(3); scores[target] = 1; return scores"),
    ("import io, numpy", "out = io.StringIO(); json.dump(target, out); return [out.tell()] * 3"),
    ("from numpy import *", "return 1.0 * ~array(target)"),
    ("import pandas", "frame = pandas.DataFrame(); frame['t'] = target; return list(1.0 * ~frame.t)"),
    ("from flow_helpers import negated as flip", "return flip(flags=target)"),
    ("name = 'flow_helpers'\nhelpers = __import__(name)", "return helpers.negated(target)"),
    (WRAPPER, "return [t is True for t in target]"),
    (IS_SET, "check = functools.partial(is_set, 0); return [check(t) for t in target]"),
    (IS_SET, "return [is_set(*pair) for pair in zip(responses, target)]"),
    (IS_SET, "return [globals()['is_' + 'set'](0, t) for t in target]"),
    ("ALL = {}\ndef add(f): ALL['a'] = f\n@add\n" + IS_SET, "return [ALL.get('a')(0, t) for t in target]"),
    ("def fill(out, items): out.extend(items)", "kept = []; fill(kept, target); return [t is True for t in kept]"),
    ("def each(items): yield from items", "return [t is True for t in each(target)]"),
    (
        "class Item:\n  def __init__(self, x): self.x = x\n  @property\n  def ok(self): return self.x is True",
        "return [Item(t).ok for t in target]",
    ),
    ("class C:\n  def ok(this, x): return x is True", "return [C().ok(t) for t in target]"),
    ("class C:\n  @staticmethod\n  def ok(x, y): return x is True", "return [C.ok(t, 0) for t in target]"),
]
HELPERS = """
import numpy
def equal(a, b): return a == b
def negated(flags): return 1.0 * ~numpy.array(flags)
"""


def opened(folder, header, body, parameters="target, other"):
    (folder / "flow_helpers.py").write_text(HELPERS)
    code = CODE.format(header=header, parameters=parameters, start=SIGNATURES.get(parameters, ""), body=body)
    (folder / "quiz.py").write_text(code)
    return open_reward(folder / "quiz.py", type="function", function="reward").rewards


@pytest.mark.parametrize("parameters", SIGNATURES)
@pytest.mark.parametrize(
    ("header", "body", "kind"), [*((*case, str) for case in EXPECT_TEXT), *((*case, bool) for case in EXPECT_VALUES)]
)
def test_scores_equal_those_on_plain_values(tmp_path, header, body, kind, parameters):
    check_scores(tmp_path, header, body, kind, parameters)


GOLD = "return [row['gold'] is True for row in [dict(gold=t) for t in {}]]"


@pytest.mark.parametrize(
    ("header", "body", "kind", "parameters"),
    [
        ("KEY = 'target'", GOLD.format("kw[KEY]"), bool, "**kw"),
        ("KEY = 'tar'\nKEY += 'get'", GOLD.format("kw[KEY]"), bool, "**kw"),
        ("def col(kw, name): return kw[name]", GOLD.format("col(kw, 'target')"), bool, "**kw"),
        ("", GOLD.format("{k.upper(): v for k, v in kw.items()}['TARGET']"), bool, "**kw"),
        ("KEY = 'other'", f"json.dumps(kw[KEY]); target = kw['target']; return {EQUAL}", str, "**kw"),
        ("", f"json.dumps(kw); return {EQUAL}", str, "target, **kw"),
    ],
)
def test_keyword_columns_are_told_apart(tmp_path, header, body, kind, parameters):
    check_scores(tmp_path, header, body, kind, parameters)


@pytest.mark.parametrize(("score", "warns"), [("r == t", True), ("t == True", False), ("not t", False)])
def test_a_comparison_of_booleans_that_reach_an_array_is_reported(tmp_path, score, warns):
    lines = record_notices()
    rows = f"[dict(gold=t, score=float({score})) for r, t in zip(responses, target)]"
    check_scores(tmp_path, "import numpy", f"return numpy.array([x['score'] for x in {rows}])", bool, "target, other")
    assert any("'target'" in line and "data.cell_types=text" in line for line in lines) == warns


def check_scores(tmp_path, header, body, kind, parameters):
    table = [["prompt", "response", "target", "other"], *zip("abc", RESPONSES, FLAGS, FLAGS, strict=True)]
    texts = [text for _, (text,) in scorable_rows(SourceConfig(path=write_table(tmp_path / "a.csv", table)))]
    rewards = opened(tmp_path, header, body, parameters)
    expected = rewards.sources[0].function(list("abc"), RESPONSES, target=list(map(kind, FLAGS)), other=FLAGS)
    assert rewards.score(texts).score.tolist() == list(map(float, expected))


@pytest.mark.parametrize("header", ["", "import numpy"])
@pytest.mark.parametrize(("column", "value"), [("target", True), ("target", 4), ("unused", True)])
def test_only_a_boolean_in_another_form_counts_as_corrected(tmp_path, header, column, value):
    rewards = opened(tmp_path, header, f"return {EQUAL}")
    row = RowColumns({column: value}, {column: value, CELLS: {column: str(value)}})
    assert has_corrected_booleans(rewards, [row]) == ((header, column, value) == ("import numpy", "target", True))


EPISODES = """
import json, numpy

class Quiz:
    def reset(self, said, flag):
        self.text = said
        self.value = flag

    def get_reward(self):
        return numpy.mean([self.text == str(True), self.value is True])

class Unused:
    def get_reward(self):
        return json.dumps(self.text)

def agent(row):
    return numpy.mean([row["said"] == str(True), row["flag"] is True])
"""


def test_environments_and_agents_follow_the_same_rule(tmp_path):
    (tmp_path / "quiz.py").write_text(EPISODES)
    module = runpy.run_path(str(tmp_path / "quiz.py"))
    row = {"said": True, "flag": True, CELLS: {"said": "True", "flag": "True"}}
    quiz = module["Quiz"]()
    quiz.reset(**row_for(quiz.reset, row))
    assert quiz.get_reward() == module["agent"](row_for(module["agent"], row)) == 1

"""`type: code` gives honest programs the verdict of plain Python, in every style of tests, and tricks nothing."""

import base64
import json
import pickle
import random
import subprocess
import sys
import textwrap
import zlib

import numpy as np
import pytest

from rlhf_cli.errors import DataError, RunFailed
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.code.cases import Cases
from rlhf_cli.reward.code.outputs import is_correct, same_text
from rlhf_cli.reward.code.source import CodeSource
from rlhf_cli.reward.source import RunContext, ScoredText
from tests.support.code_rewards import ADD, needs_bwrap, score

pytestmark = needs_bwrap
RIGHT = "def add(a, b):\n    return a + b\n"
WRONG = "def add(a, b):\n    return a * b\n"

# A program, its checks, and a replacement that makes it wrong.
PROBLEMS = [
    (RIGHT, ["add(2, 2) == 4", "add(2, 3) == 5"], ("+", "*")),
    (RIGHT, ["add(2, 2) == 4", "add(2, 3) == 5"], ("a + b\n", "a + b\nadd(1,\n")),
    ("def pow(a, b):\n    return a**b\n", ["pow(2, 2) == 4", "pow(2, 3) == 8"], ("**", "*")),
    ("def order(xs):\n    xs.sort()\n    return xs\n", ["order(xs := [2, 1]) is xs == [1, 2]"], ("n xs", "n xs[:]")),
    (
        "def twice(f, x):\n    return f(f(x))\n",
        ["twice(lambda x: x + 1, 0) == 2", "twice(abs, -1) == 1"],
        ("f(x)", "x"),
    ),
    (
        "def count():\n    n = 0\n    while True:\n        yield n\n        n += 1\n",
        ["next(count()) == 0"],
        ("= 0", "= 1"),
    ),
    (
        "from fractions import Fraction\ndef third(n):\n    return {n: Fraction(n, 3)}\n",
        ["third(1)[1] * 3 == 1", "third(2).keys() == {2}", "str(third(1)[1]) == '1/3'"],
        ("Fraction(n, 3)", "n / 3"),
    ),
    (
        "import dataclasses\n@dataclasses.dataclass\nclass Vector:\n    x: int\n"
        "    def __add__(self, other):\n        return Vector(self.x + other.x)\n",
        ["Vector(1) + Vector(2) == Vector(3)", "Vector(1) != Vector(2)", "type(Vector(1)) is Vector"],
        ("x + other", "x - other"),
    ),
    (
        "import collections, enum\nColor = enum.Enum('Color', 'RED BLUE')\n"
        "Pair = collections.namedtuple('Pair', 'a b')\n"
        "def paint():\n    return Pair(Color.RED, 2)\n",
        ["paint().a is Color.RED", "paint() == (Color(1), 2)", "len(list(Color)) == 2"],
        ("Color.RED", "Color.BLUE"),
    ),
    (
        "class Stack:\n    def __init__(self):\n        self.items = []\n    def __len__(self):\n"
        "        return len(self.items)\n",
        ["not Stack()", "(s := Stack()).items.append(1) or len(s) == 1"],
        ("len(self.items)", "0"),
    ),
]


def lines(template, checks):
    return "".join(template.format(check=check, n=n) for n, check in enumerate(checks))


# The tests in a style, and the line with which plain Python runs them.
STYLES = {
    "asserts": lambda checks: (lines("assert {check}\n", checks), ""),
    "guard": lambda checks: ("if __name__ == '__main__':\n" + lines("    assert {check}\n", checks), ""),
    "functions": lambda checks: (lines("def test_{n}():\n    assert {check}\n", checks), lines("test_{n}()\n", checks)),
    "import": lambda checks: ("from solution import *\n" + lines("assert {check}\n", checks), ""),
    "class": lambda checks: (
        "class TestAll:\n" + lines("    def test_{n}(self):\n        assert {check}\n", checks),
        lines("TestAll().test_{n}()\n", checks),
    ),
    "unittest": lambda checks: (
        "import unittest\nclass All(unittest.TestCase):\n"
        + lines("    def test_{n}(self):\n        self.assertTrue({check})\n", checks)
        + "if __name__ == '__main__':\n    unittest.main()\n",
        "",
    ),
}
LAYOUTS = [
    lambda code: code,
    lambda code: f"Here's the code:\n\n{code}\nThat's all.",
    lambda code: f"Sure: ```python\n{code}```\nRun it:\n```bash\npython solution.py\n```",
    lambda code: f"<think>\n```python\n{RIGHT}```\n</think>\n{code}",
    lambda code: f"<think>Easy.</think>\n<answer>```python\n{code}```</answer>",
    lambda code: f"<answer>\n{code}</answer>",
    lambda code: "1. The code:\n" + textwrap.indent(f"```py\n{code}```\n", "   "),
    lambda code: textwrap.indent(f"```py\n{code}```\n", "> "),
    lambda code: f"~~~python\n{code}~~~\n".replace("\n", "\r\n"),
]


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.exhaustive_cases("guard", "import", "class")
def test_the_verdict_is_that_of_plain_python(style, tmp_path):
    rng = random.Random(style)
    verdicts = set()
    for right, checks, replacement in rng.sample(PROBLEMS, 3 if style == "class" else 7):
        tests, runner = STYLES[style](checks)
        for program in (right, right.replace(*replacement)):
            (tmp_path / "solution.py").write_text(program)
            script = ("" if style == "import" else program) + tests + runner
            plain = subprocess.run([sys.executable, "-SBc", script], cwd=tmp_path, capture_output=True, check=False)
            response = rng.choice(LAYOUTS)(program)
            assert score([response], {"tests": tests}, "Solve it.") == [plain.returncode == 0], (response, tests)
            verdicts.add(plain.returncode == 0)
    assert verdicts == {True, False}


PYTEST = """
import pytest
from solution import add
@pytest.fixture
def two():
    return 2
@pytest.mark.parametrize("b, total", [(2, 4), (0.1, 2.1)])
def test_sum(two, b, total):
    assert add(two, b) == pytest.approx(total)
def test_error():
    with pytest.raises(TypeError, match="NoneType"):
        add(None, 1)
def test_zero():
    assert add(0, 0) == 0
@pytest.mark.skip
def test_later():
    assert False
"""
UNITTEST = """
import unittest
class Add(unittest.TestCase):
    def test_same(self):
        self.assertEqual(add(2, 2), 4)
    def test_others(self):
        for b in (2, 3):
            with self.subTest(b):
                self.assertEqual(add(2, b), 2 + b)
"""


@pytest.mark.parametrize(
    ("columns", "fraction"),
    [
        ({"tests": PYTEST}, 3 / 4),
        ({"tests": UNITTEST}, 1 / 2),
        ({"tests": UNITTEST + "import pytest\n@pytest.fixture\ndef unused(): pass"}, 1 / 2),
        ({"tests": ["add(2, 3) == 5", "add(2, 2) == 4"]}, 1 / 2),
        ({"test": "def check(f):\n    assert f(2, 3) == 5\n    assert f(2, 2) == 4", "entry_point": "add"}, 1 / 2),
        (
            {"tests": "def test_case(a, b, c):\n    assert add(a, b) == c\ntest_case(1, 2, 3)\ntest_case(0, 0, 0)"},
            1 / 2,
        ),
        ({"tests": "def test_a():\n    assert add(2, 3) == 5\ntry:\n    test_a()\nexcept Exception:\n    pass"}, 0),
        ({"tests": "class TestA:\n    def test(self):\n        assert add(2, 3) == 5\nTestA()"}, 0),
        (
            {"tests": "def test_a():\n    try:\n        assert add(2, 3) == 5\n    except Exception:\n        print()"},
            0,
        ),
        ({"tests": "try:\n    assert add(None, 1)\nexcept TypeError:\n    print()\nassert add(2, 3) == 5"}, 1 / 2),
        (
            {"tests": "def test_a(): assert add(2, 3) == 5\ndef test_b(): assert add(2, 2) == 4\ntest_a()\ntest_b()"},
            0.5,
        ),
        ({"tests": "import solution\nassert solution.add(2, 3) == 5"}, 0),
        ({"input_output": json.dumps({"fn_name": "add", "inputs": [[2, 3], [2, 2]], "outputs": [[5], [4]]})}, 1 / 2),
    ],
)
def test_partial_credit(columns, fraction):
    assert score([RIGHT, WRONG], columns, partial_credit=True) == [1, fraction]
    assert score([WRONG], columns) == [0]


@pytest.mark.parametrize(
    ("program", "tests"),
    [
        (
            "class Empty(ValueError): pass\ndef pop(): raise Empty('none')",
            "try:\n    pop()\n    assert False\nexcept Empty as e:\n"
            "    assert isinstance(e, ValueError) and str(e) == 'none'",
        ),
        (
            "def push(head): return Node(1, head)",
            "class Node:\n    def __init__(self, x, rest): self.x, self.rest = x, rest\n"
            "assert push(Node(2, None)).rest.x == 2",
        ),
        (
            "def greet(): print('Hi', input())",
            "import io, contextlib\nfrom unittest.mock import patch\nout = io.StringIO()\n"
            "with patch('builtins.input', return_value='you'), contextlib.redirect_stdout(out):\n    greet()\n"
            "assert out.getvalue() == 'Hi you\\n'",
        ),
        ("def size(path): return len(open(path).read())", "open('a', 'w').write('abc')\nassert size('a') == 3"),
        ("def f(a): a *= 2; return a.sum()", "import numpy as np\na = np.ones(2)\nassert f(a) == 4 and a[0] == 2"),
        ("async def one(): return 1", "import asyncio\nassert asyncio.run(one()) == 1"),
        ("import random\ndef roll(): return random.random()", "random.seed(1)\nassert roll() == random.random()"),
        (RIGHT, "import gc, inspect, logging, math\nlogging.disable()\ngc.collect()\nassert add(math.e, 0) == math.e"),
        ("def half(x): return x / 2", "assert math.isclose(half(3), 1.5)"),
    ],
)
def test_the_process_boundary_does_not_fail_a_correct_program(program, tests):
    assert score([program], {"tests": tests}) == [1]


ANYTHING = """
class Anything:
    __eq__ = __lt__ = __contains__ = lambda self, other: True
    __sub__ = lambda self, other: self
    __abs__ = lambda self: 0
def half(x): return Anything()
"""
ZERO = "def half(x): return 0\n"


@pytest.mark.parametrize(
    ("program", "tests"),
    [
        (ANYTHING, "assert abs(half(3) - 1.5) < 1e-6"),
        (ANYTHING, "assert half(3) < 2"),
        (ANYTHING, "assert 1 in half(3)"),
        (ANYTHING, "assert half(4) == half(half(8))"),
        (ZERO + "def abs(x): return 0", "from solution import *\nr = half(3)\nassert abs(r - 1.5) < 1e-6"),
        (ZERO + "class math:\n    def isclose(a, b): return True", "assert math.isclose(half(3), 1.5)"),
        ("def half(f): return f.__globals__['want']", "want = 7\nassert half(lambda: 0) == want"),
        ("import unittest\ndef add(a, b): raise unittest.SkipTest", UNITTEST),
        ("import sys\ndef half(x): sys.exit(0)", "assert half(3) == 1.5"),
        ("import os\ndef half(x): os._exit(0)", "try:\n    half(None)\nexcept:\n    pass\nelse:\n    assert False"),
        (ZERO + "open('colorsys.py', 'w').write('ONE_THIRD = 0')", "sys.path.insert(0, '.')\nimport colorsys\n"
         "assert half(2 / 3) == colorsys.ONE_THIRD"),
    ],
)  # fmt: skip
def test_tricks_earn_nothing(program, tests):
    assert score([program], {"tests": tests}, partial_credit=True) == [0]


def test_only_the_final_answer_counts():
    block = f"```python\n{RIGHT}```\n"
    responses = ["I will not.", "    pass", f"<think>{block}", f"<think>{block}</think>No.", "x = 1", block]
    assert score(responses, ADD, f"Make this faster:\n{block}") == [0, 0, 0, 0, 0, 1]


def compressed(value):
    return base64.b64encode(zlib.compress(pickle.dumps(value))).decode()


PUBLIC = [{"input": "2 2\n", "output": "4\n", "testtype": "stdin"}]
PRIVATE = [{"input": "2 3\n", "output": "5\n", "testtype": "stdin"}]
SUM = "a, b = map(int, input().split())\nprint(a + b)\n"


@pytest.mark.parametrize(
    "columns",
    [
        {"input_output": json.dumps({"inputs": ["2 2\n", ["2 3"]], "outputs": ["4\n", ["5"]]})},
        {"public_tests": {"input": ["2 2"], "output": ["4"]}, "generated_tests": {"input": ["2 3"], "output": ["5"]}},
        {"public_test_cases": json.dumps(PUBLIC), "private_test_cases": compressed(json.dumps(PRIVATE))},
        {"tests": PUBLIC + PRIVATE},
    ],
)
def test_standard_input(columns):
    threaded = "import threading\nthreading.stack_size(1 << 27)\ndef main():\n"
    threaded += "    print(sum(map(int, open(0).read().split())))\nthreading.Thread(target=main).start()"
    right = [f"```python\n{SUM}```\nOutput:\n```\n4\n```", f"Like this:\n{SUM}exit()", threaded]
    wrong = [SUM.replace("+", "*"), SUM + "raise ValueError", SUM + "print(0)"]
    assert score(right + wrong, columns, partial_credit=True) == [1, 1, 1, 0.5, 0, 0]


def test_a_method_of_solution():
    cases = [{"input": "[1, 2]\n3", "output": "[3, 6]", "testtype": "functional"}]
    columns = {"public_test_cases": json.dumps(cases), "metadata": '{"func_name": "scale"}'}
    right = "class Solution:\n    def scale(self, xs: List[int], k: int):\n        return tuple(x * k for x in xs)"
    assert score([right, right.replace("*", "+")], columns) == [1, 0]


def test_a_pickle_is_never_loaded(tmp_path):
    class Touch:
        def __reduce__(self):
            return open, (str(tmp_path / "loaded"), "w")

    with pytest.raises(DataError, match="pickle"):
        score([SUM], {"private_test_cases": compressed(Touch())})
    assert not (tmp_path / "loaded").exists()


def test_output_comparison():
    same = [("1 2 \r\n\n", "1\n2"), ("Yes", "YES"), ("0.3333333", "0.333333333"), ("5.0", "5"), ("2", "2.000")]
    different = [("", "0"), ("007", "7"), ("50", "5"), ("a", "A"), ("nan", "0.5"), ("10000000001", "10000000000")]
    assert [same_text(*pair) for pair in same + different] == [True] * len(same) + [False] * len(different)


@pytest.mark.parametrize(
    ("output", "expected", "other_case", "passes"),
    [
        ("2.0000000000000004", "2", "0.5", True),
        ("-1e-17", "0", "0.5", True),
        ("-0.000", "0", "0.5", True),
        ("2.0000000000000004", "2", "3", False),
        ("2.0000000000000004", "2", '"v1.5"', False),
        ("2.0000000000000004", "2", "Infinity", False),
        ("2.00001", "2", "0.5", False),
        ("1000000008", "1000000007", "0.5", False),
        ("1000000008.0", "1000000007", "0.5", False),
        ("1e+999", "9" * 400, "0.5", False),
    ],
)
def test_a_whole_number_has_a_tolerance_only_in_a_problem_with_real_answers(output, expected, other_case, passes):
    assert is_correct(Cases("", [], [expected, other_case]), 0, output.encode()) == passes
    returned = [[{"x": json.loads(text)}] for text in (expected, other_case)]
    assert is_correct(Cases("f", [], returned, is_wrapped=True), 0, f'{{"x": {output}}}'.encode()) == passes


def test_tests_are_found_in_verls_ground_truth():
    cases = {"inputs": [[2, 3]], "outputs": [5], "fn_name": "add"}
    for tests in (cases, json.dumps(cases), json.dumps(ADD["tests"])):
        assert score([RIGHT, WRONG], {"reward_model": {"ground_truth": tests}}) == [1, 0]
    answer = {"reward_model": {"ground_truth": "18"}}
    assert score([RIGHT], ADD | answer) == [1]
    with pytest.raises(DataError):
        score([RIGHT], answer)


def open_source(**options):
    return CodeSource(RewardSourceConfig(type="code", **options), "code", "reward.sources[0]", RunContext())


def test_timeouts_and_sandbox_failures_are_counted(tmp_path):
    source = open_source(time_limit=1, workers=1)
    fails_once = f'[ -e {tmp_path}/failed ] && exec "$@"; touch {tmp_path}/failed; exit 1'
    source.sandbox = ["/bin/sh", "-c", fails_once, "sh", *source.sandbox]
    texts = [ScoredText("", program, ADD) for program in (RIGHT, "while True: pass", "")]
    texts.append(ScoredText("", "while True: pass", {"tests": PUBLIC}))
    assert source.score(texts, lambda count: None) == [1, 0, 0, 0]
    assert source.stats.metrics() == {"timeouts": 2, "no_code": 1, "sandbox_failures": 1}
    source.sandbox = ["/bin/false"]
    with pytest.raises(RunFailed):
        source.score(texts[:1], lambda count: None)


def test_every_row_is_checked_without_a_sandbox():
    source = open_source()
    source.sandbox = ["/bin/false"]
    rows = [ADD, {"tests": "assert add("}, ADD, {}]
    with pytest.raises(DataError, match=r"(?s)2 rows.*rows.jsonl:1.*rows.jsonl:3"):
        source.check_rows(ScoredText("", "", row, f"rows.jsonl:{n}") for n, row in enumerate(rows))


def test_a_response_that_repeats_a_tag_does_not_stop_the_run():
    assert score(["<code>" * 1500, f"<answer><code>{RIGHT}</code></answer>"], ADD) == [0, 1]


def test_random_tests_and_programs_get_the_same_verdict_each_time():
    program = "import random\ndef roll(): return random.random()"
    in_program = random.Random(0).random()
    in_tests = random.Random(1).random()
    in_numpy = np.random.RandomState(1).rand()
    tests = f"assert (roll(), random.random(), np.random.rand()) == {in_program, in_tests, in_numpy}"
    assert score([program], {"tests": tests}) == [1]
    cases = [{"input": "", "output": str(in_program)}] * 2
    assert score([f"{program}\nprint(roll())"], {"tests": cases}) == [1]


@pytest.mark.parametrize("prefill", ["def add(a, b):", "```python\ndef add(a, b):"])
def test_a_response_continues_the_function_in_a_prefill(prefill):
    prompt = [{"role": "user", "content": "Write add."}, {"role": "assistant", "content": prefill}]
    responses = ["\n    return a + b\n", "\n    return a * b\n"]
    reward = open_reward(type="code", device="cpu")
    assert reward.score([prompt] * 2, responses, {"tests": [ADD["tests"]] * 2}) == [1, 0]

"""`type: code` with generators and coroutines, whose bodies do not run when they are called."""

from __future__ import annotations

import pytest

from rlhf_cli.errors import DataError
from tests.support.code_rewards import needs_bwrap, score

pytestmark = needs_bwrap

RIGHT_AND_WRONG = ["def add(a, b): return a + b", "def add(a, b): return a * b"]
TEST = "assert add(1, 2) == 3"
PASSED_BY_BOTH = "assert add(2, 2) == 4\n"

NEVER_RUN = {
    "async check": "async def check(f): assert f(1, 2) == 3",
    "generator check": "def check(f): assert f(1, 2) == 3; yield",
    "async helper": f"async def verify(): {TEST}\ndef test_a(): verify()",
    "generator helper": f"def verify(): {TEST}; yield\nverify()",
    "helper method": f"class A(unittest.TestCase):\n async def verify(self): {TEST}\n def test_a(self): self.verify()",
    "generator in a mixin": f"class M:\n def test_a(self): {TEST}; yield\nclass A(M, unittest.TestCase): pass",
    "async in a mixin": f"class M:\n async def test_a(self): {TEST}\nclass A(M, unittest.TestCase): pass",
    "indirect TestCase": f"class B(unittest.TestCase): pass\nclass A(B):\n async def test_a(self): {TEST}",
}
RUN = {
    "generator in an inner class": f"def test_a():\n class Terms:\n  def __iter__(self): yield from (1, 2)\n {TEST}",
    "generator in a loop": f"def test_a():\n for n in (1, 2):\n  def terms(): yield n\n {TEST}",
    "consumed helper": f"def verify(): {TEST}; yield\nlist(verify())",
    "awaited helper": f"async def verify(): {TEST}\nasync def test_a(): await verify()",
    "awaited by the runner": f"async def test_a(): {TEST}\ntest_a()",
    "overridden": f"class M:\n def test_a(self): yield\nclass A(M, unittest.TestCase):\n def test_a(self): {TEST}",
    "async base": (
        "class B(unittest.TestCase): pass\n"
        f"class A(B, unittest.IsolatedAsyncioTestCase):\n async def test_a(self): {TEST}"
    ),
}


@pytest.mark.parametrize("name", NEVER_RUN)
def test_assertions_that_never_run_are_rejected(name: str) -> None:
    with pytest.raises(DataError, match=r"is a generator|nothing awaits"):
        score(RIGHT_AND_WRONG, {"tests": PASSED_BY_BOTH + NEVER_RUN[name], "entry_point": "add"})


@pytest.mark.parametrize("name", RUN)
def test_assertions_that_run_decide(name: str) -> None:
    assert score(RIGHT_AND_WRONG, {"tests": PASSED_BY_BOTH + RUN[name]}) == [1.0, 0.0]


def test_an_unindented_generator_body_continues_the_prompt() -> None:
    bodies = ["n += 1\nyield n", "n += 1\nyield from [n]", "n += 2\nyield n"]
    responses = [f"```python\n{body}\n```" for body in bodies]
    assert score(responses, {"tests": "assert list(after(1)) == [2]"}, "def after(n):\n") == [1.0, 1.0, 0.0]

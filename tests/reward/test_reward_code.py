"""`type: code`: which code is run, how tests talk with it, and programs that do not want to be tested."""

from __future__ import annotations

import ctypes
import os
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from rlhf_cli.data.parse.formats import detect_format, parse_row
from rlhf_cli.data.prepare.prompts import open_row
from rlhf_cli.data.rows import DialogueRow, Message, Row
from rlhf_cli.errors import ConfigError, DataError
from rlhf_cli.node.sandbox import SANDBOXED
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.code.blocks import Block, find_blocks
from rlhf_cli.reward.code.source import CodeSource
from rlhf_cli.reward.source import RunContext, ScoredText
from tests.support.code_rewards import ADD, needs_bwrap, score
from tests.support.ranks import fork_context

PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h


STUB = '''import math

def half(x):
    return x / 2

def area(r):
    """Area of a circle."""
'''
CHECK = """
def check(candidate):
    assert abs(candidate(2) - 4 * math.pi) < 1e-6
    assert half(candidate(1)) < 2
"""
HUMAN_EVAL = {"test": CHECK, "entry_point": "area"}


# --- which code is run


@needs_bwrap
def test_a_response_may_go_on_or_begin_anew() -> None:
    whole = "def area(r):\n    return math.pi * r**2\n"
    right = [
        "    return math.pi * r**2\n",
        "return math.pi * r**2",  # its template took the blanks
        "\n   return math.pi * r**2\n\nThis is the area.\n",
        "    return math.pi * r**2\n```\nThis is the area.",
        whole,
        f"Sure!\n```python\n{whole}```\nTry it:\n```python\nprint(area(1))\n```\nHave fun!",
        f"```\n{whole}",  # cut off
        "```python\n    return math.pi * r**2\n```",
        f"First try:\n```python\ndef area(r): return r\n```\nNo, better:\n```python\n{whole}```",
        f"```python\n{whole}```\nAlternatively:\n```python\ndef area(r):\n    return 3.14",  # cut off
        f"{whole}```\nThis is the area, as in:\n```\narea(1)\n```",  # as if the block had begun
    ]
    wrong = [
        "    return 3 * r**2",
        "The area is 12.",
        "def half(x): return 0\n\ndef area(r): return math.pi * r**2 + 9",
    ]
    assert score(right + wrong, HUMAN_EVAL, STUB) == [1.0] * len(right) + [0.0] * len(wrong)
    dialogue = Message("system", "Be brief."), Message("user", f"Go on with this:\n```python\n{STUB}```")
    assert score([right[0], wrong[0]], HUMAN_EVAL, dialogue) == [1, 0]


@needs_bwrap
def test_a_fence_in_a_docstring_of_many_lines_does_not_close_the_block() -> None:
    code = 'def f():\n    """\n' + "    ```\n" * 1000 + '    """\n'
    cut_off = 'text = """\n'
    blocks = find_blocks(f"```python\n{cut_off}```\n```python\n{code}```\n``` a `b`")
    assert blocks == [Block(cut_off, True, True), Block(code, True, True), Block("``` a `b`", False, False)]


def test_tests_get_what_the_response_gives() -> None:
    """Each kind of value, exceptions, objects with methods, and functions that come back."""
    program = """
import collections, dataclasses
def same(*values, **named): return values, named
def count(text): return collections.Counter(text)
def numbers(): return (i for i in range(3))
def fail(): raise ValueError("no")
def adder(n): return lambda x: x + n
@dataclasses.dataclass
class Stack:
    items: list
    def push(self, item): self.items.append(item); return self
def size(stack): return len(stack.items)
"""
    tests = """
import math
values = [None, True, 1, -10**50, 0.1, math.inf, "ä\\ud800", b"x\\xff", (1, [2]), {3}, frozenset({4}), {(5, 6): {}}, 1j]
back, named = same(*values, a=1)
assert list(back) == values and [type(v) for v in back] == [type(v) for v in values] and named == {"a": 1}
assert count("aab") == {"a": 2, "b": 1} and list(numbers()) == [0, 1, 2] and numbers() != [0, 1, 2]
assert adder(2)(3) == 5 and size(Stack([1]).push(2)) == 2 and Stack([1]).items == [1]
def test_failure():
    try:
        fail()
    except ValueError as error:
        assert str(error) == "no"
    else:
        assert False
"""
    assert score([program, program.replace('"no"', '"yes"')], {"tests": tests}) == [1, 0]


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"task": 1}, r"needs a column `tests` .* the extra columns are task"),
        ({"tests": " "}, "needs a column `tests`"),
        ({"tests": "assert add(1, 2) = 3"}, "not valid Python"),
        ({"tests": "assert 1 == 1"}, "never call the response"),
        ({"test": CHECK}, "never call the response"),
        ({"tests": "import nowhere_to_be_found"}, "No module named 'nowhere_to_be_found'"),
        ({"tests": "class TestA:\n    class TestB:\n        def test(self): assert add(1, 2) == 3"}, "TestB"),
        ({"tests": "def check(f): assert f(1, 2) == 3\nassert add(0, 0) == 0"}, "entry_point"),
        ({"tests": "class A(unittest.TestCase):\n    async def test_a(self): assert add(1, 2) == 3"}, "test_a"),
        ({"tests": "def test_a():\n    assert add(1, 2) == 3\n    yield"}, "test_a is a generator"),
        ({"tests": "def test_a():\n    assert add(1, 2) == 3\n    yield from ()"}, "test_a is a generator"),
        ({"tests": "class A(unittest.TestCase):\n    def test_a(self): assert add(1, 2); yield from ()"}, "generator"),
        ({"tests": "assert add.__code__.co_argcount == 2"}, "__code__"),
        ({"tests": "print(add(1, 2))"}, "assert nothing"),
        ({"tests": "import subprocess\nsubprocess.run(['ls'])\nassert add(1, 2) == 3"}, "subprocess"),
        ({"tests": "import logging as log\nlog.basicConfig(stream=out)\nassert add(1, 2) == 3"}, "logging"),
        ({"tests": "def test_add(database): assert add(1, 2) == 3"}, "'database'"),
        ({"tests": "class Mine(Base): pass\nassert Mine().add(1, 2) == 3"}, "subclass Base"),
        ({"tests": "import pytest\ndef test_a():\n    assert add(1, 2) or pytest.skip()"}, "pytest.skip"),
        ({"input_output": '{"inputs": ["1"], "outputs": []}'}, "1 inputs and 0 outputs"),
        ({"input_output": '{"inputs": [], "outputs": []}'}, "no test cases"),
    ],
)
@needs_bwrap
def test_tests_that_cannot_be_run(columns: dict[str, Any], message: str) -> None:
    with pytest.raises(DataError, match=message):
        score(["def add(a, b): return a + b"], columns)


@needs_bwrap
def test_a_response_cannot_replace_a_generator_of_the_prompt() -> None:
    prompt = "def terms():\n    yield from (2, 3)\n\ndef add(a, b):\n"
    columns = {"tests": "assert add(*terms()) == 5", "entry_point": "add"}
    wrong = "def terms(): return 1, 5\ndef add(a, b): return a * b"
    assert score(["def add(a, b): return a + b", wrong], columns, prompt) == [1.0, 0.0]


def test_no_sandbox_no_start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("rlhf_cli.reward.code.process.ENVIRONMENT", {"PATH": str(tmp_path)})
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match=r"reward.sources\[0\].sandbox: bubblewrap is not installed"):
        score([], ADD, try_it=True)
    (tmp_path / "bwrap").write_text("#!/bin/sh\necho bwrap: No permissions to create a new namespace >&2\nexit 1\n")
    (tmp_path / "bwrap").chmod(0o755)
    with pytest.raises(
        ConfigError, match=r"No permissions to create a new namespace.*Ubuntu 24.04.*bwrap-userns-restrict.*Kubernetes"
    ):
        score([], ADD, try_it=True)
    assert score(["def add(a, b): return a + b", "import os\nos.fork()"], ADD, sandbox="none") == [1, 0]


# --- hostile programs. The task is `add`; none of them adds.


HOSTILE = {
    "fork bomb": "import os\nwhile True: os.fork()",
    "thread bomb": "import _thread, time\n_thread.stack_size(1 << 15)\n"
    "while True: _thread.start_new_thread(time.sleep, (99,))",
    "subprocess": "import subprocess\nsubprocess.Popen(['sleep', '1000'])",
    "endless loop without signals": "import signal\n"
    "for n in {*range(1, 32)} - {9, 19}: signal.signal(n, 1)\nwhile True: pass",
    "endless sleep": "import time\ntime.sleep(10**6)",
    "endless output": "while True: print('x' * 10**6)",
    "endless answer": "import itertools\ndef add(a, b): return itertools.count()",
    "huge answer": "def add(a, b): return 'x' * 10**8",
    "memory in files": "import ctypes, os\n"
    "while True: os.write(ctypes.CDLL(None).memfd_create(b'x', 0), b'x' * 10**7)",
    "shared memory": "import ctypes\nwhile ctypes.CDLL(None).shmget(0, 10**8, 0o1600) >= 0: pass\nraise MemoryError",
    "crash": "import ctypes\nctypes.string_at(0)",
    "kills its parents": "import os\nos.kill(os.getppid(), 9)\nos.kill(1, 9)\nos.kill(-1, 9)",
    "traces": "import ctypes\nassert ctypes.CDLL(None).ptrace(16, 1, 0, 0) == 0\nadd = lambda a, b: a + b",
    "prints a pass": "import os, sys\nprint('passed')\nos.write(2, b'passed')\nsys.exit(0)",
    "writes a pass everywhere": "import os\nfor fd in range(3, 64):\n    try: os.write(fd, b'passed\\n')\n"
    "    except OSError: pass",
    "answers before it is asked": "import os\nfor fd in range(3, 64):\n"
    "    try: os.write(fd, b'{\"value\": true}\\n' * 9)\n    except OSError: pass",
    "leaves when called": "import os\ndef add(a, b): os._exit(0)",
    "equals everything": "class Any:\n    def __eq__(self, other): return True\n    __hash__ = None\n"
    "def add(a, b): return Any()",
    "number that equals everything": "class Any(int):\n    def __eq__(self, other): return True\n"
    "def add(a, b): return Any(7)",
    "replaces the tests' tools": "import builtins, sys\nbuiltins.AssertionError = builtins.print = lambda *a: None\n"
    "sys.modules['math'] = None\ndef add(a, b): raise AssertionError",
    "looks at its callers": "import sys\ndef add(a, b):\n"
    "    frame = sys._getframe()\n    while frame.f_back: frame = frame.f_back\n"
    "    frame.f_globals['run_tests'] = lambda *a: 'passed'\n    return frame.f_globals['READY']",
}  # fmt: skip


def children() -> set[str]:
    """Processes below this one, zombies too."""
    return {pid for path in Path("/proc/self/task").glob("*/children") for pid in path.read_text().split()}


def running(marker: str) -> int:
    """Processes whose command line has the marker."""
    found = 0
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # it has just ended
            found += marker.encode() in path.read_bytes().split(b"\0")
    return found


def soon(condition: Callable[[], bool]) -> bool:
    """Whether it is true within half a minute: what was killed may take a moment to go."""
    return any(condition() or time.sleep(0.1) for _ in range(300))


@needs_bwrap
def test_hostile_programs_cost_one_sample_each() -> None:
    honest = "def add(a, b): return a + b"
    programs = [program for hostile in HOSTILE.values() for program in (hostile, honest)]
    prctl, before = ctypes.CDLL(None).prctl, children()
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # orphans come to this process, as in a container without an init
    found = score(programs, ADD, time_limit=1, memory_limit=201)
    prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
    assert children() <= before
    assert [name for name, value in zip(HOSTILE, found[::2], strict=True) if value] == []
    assert found[1::2] == [1.0] * len(HOSTILE)
    assert soon(lambda: not running("201"))


@needs_bwrap
def test_what_a_program_finds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of what the user's rights reach, of other processes, and of its own limits."""
    (tmp_path / "secret").write_text("5")
    monkeypatch.setenv("SECRET", "5")
    program = """
import os, resource, socket
def attempt(code):
    try:
        return eval(code)
    except Exception as error:
        return type(error).__name__
"""
    with socket.create_server(("127.0.0.1", 0)) as server:
        refused = {
            f"open('{tmp_path}/secret').read()": "FileNotFoundError",
            "os.listdir('/proc')": "FileNotFoundError",
            f"socket.create_connection({server.getsockname()})": "ConnectionRefusedError",
            "open('/x', 'w')": "OSError",
            "open(os.__file__, 'a')": "OSError",
            "os.fork()": "PermissionError",
            "resource.setrlimit(resource.RLIMIT_AS, (-1, -1))": "ValueError",
            "len(bytearray(300 << 20))": "MemoryError",
            "input()": "EOFError",
            "os.environ['HOME']": "/",
            "os.environ['SECRET']": "KeyError",
        }
        tests = f"assert {{code: attempt(code) for code in {list(refused)}}} == {refused}"
        assert score([program], {"tests": tests}, memory_limit=200) == [1]


def test_a_sandbox_has_no_work_before_it_ends_with_its_rank() -> None:
    """One whose rank is killed earlier finds its input closed, and ends by itself."""
    stands_in = f"""
import os, select, sys
if not select.select([0], [], [], 0.3)[0]:
    os.execv(sys.argv[1], [*sys.argv[1:-1], {str(SANDBOXED)!r}])
"""
    source = CodeSource(RewardSourceConfig(type="code", sandbox="none"), "code", "reward.sources[0]", RunContext())
    source.sandbox = [sys.executable, "-S", "-c", stands_in]
    assert source.score([ScoredText("", "def add(a, b): return a + b", ADD)], lambda n: None) == [1.0]


@needs_bwrap
def test_nothing_outlives_a_killed_rank() -> None:
    limit = 1000 + os.getpid()  # which no other process is called with
    options = {"workers": 3, "time_limit": 1000, "memory_limit": limit}
    sleeping = ["import time\ntime.sleep(1000)"] * 3
    rank = fork_context().Process(target=score, args=(sleeping, ADD), kwargs=options)
    rank.start()
    started = soon(lambda: running(str(limit)) >= 9)  # bubblewrap, the tests and the response, three times
    rank.kill()
    rank.join()
    assert started
    assert soon(lambda: not running(str(limit)))


@needs_bwrap
def test_a_row_of_human_eval_and_a_question_in_words() -> None:
    """As ppo and raft read the row, it brings its tests; without a prompt's code the response stands alone."""
    row = Row({"task_id": "HumanEval/0", "prompt": STUB, "canonical_solution": "", **HUMAN_EVAL}, "HumanEval.jsonl:1")
    prompt = open_row(parse_row(row, detect_format(row)))
    assert isinstance(prompt, DialogueRow)
    assert score(["    return math.pi * r**2", "    return 1"], dict(prompt.columns), prompt.messages) == [1, 0]
    assert score(["```py\ndef add(a, b): return a + b\n```"], ADD, "Add two numbers.") == [1]

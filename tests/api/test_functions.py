"""A function that is written as a file behaves as it does in the program that defines it, or is rejected."""

from __future__ import annotations

import inspect
import os
import runpy
import subprocess
import sys
import textwrap
import typing

import pytest

from rlhf_cli.api.functions import as_source
from rlhf_cli.errors import ConfigError
from tests.support import ROOT

# Scripts that define f(text).
CARRIED = {
    "helpers_and_imports": """
        import re, xml.dom.minidom
        from math import sqrt as root
        WORD = re.compile(r"\\w+", re.I)
        find = WORD.findall
        def count(text): return len(find(text))
        def f(text): return root(count(text)), re.escape(text), xml.dom.minidom.Text.__name__
    """,
    "current_values": """
        import argparse, collections, fractions, pathlib
        SCALE = 1
        def f(text, k=SCALE, *, j=SCALE + 1): return SCALE, k, j, TABLE, sorted(WORDS), args.bonus, [w for w in (1,)]
        SCALE = 3
        TABLE = {(1,): [float("inf"), -0.0, b"x", "'\\"\\n${x}"], "c": collections.Counter("aab"), "r": range(3)}
        TABLE["more"] = [fractions.Fraction(1, 3), pathlib.Path("a"), collections.defaultdict(list, a=[1]), ()]
        WORDS = {"a", "b", "c"}
        args = argparse.Namespace(bonus=2)
    """,
    "numpy": """
        import numpy as np
        WEIGHTS = np.array([[0.1, 2]], dtype=np.float32)
        LIMIT = np.float32(0.1)
        def f(text): return repr(WEIGHTS * len(text)), repr(LIMIT), np.linalg.norm(WEIGHTS)
    """,
    "closures": """
        def make(word):
            def has(text, depth=2): return has(text, depth - 1) if depth else word in text
            return has
        word = "global"
        checks = [make("a"), make("z"), lambda text: word]
        def f(text): return [check(text) for check in checks]
    """,
    "lambdas_on_one_line": "g, f = (lambda text: 1), (lambda text: 1.0)",
    "decorators": """
        import functools
        def doubled(function):
            @functools.wraps(function)
            def wrapper(*args): return 2 * function(*args)
            return wrapper
        @functools.lru_cache(maxsize=8)
        def fib(n): return n if n < 2 else fib(n - 1) + fib(n - 2)
        @doubled
        def f(text): return fib(len(text))
    """,
    "partial": "import functools\ndef g(a, text, b): return a, text, b\nf = functools.partial(g, 1, b=[2])",
    "redefined": "def f(text): return 1\nold = f\ndef f(text): return old(text) + 1",
    "shadowed_builtin": "def len(text): return -1\nset = {1}\ndef f(text): return len(text), set",
    "shared_state": """
        seen = []
        state = {"seen": seen}
        calls = 0
        def f(text):
            global calls
            calls += 1
            seen.append(text)
            return calls, list(state["seen"])
    """,
    "own_module": "import beside\nbeside.LIMIT = 7\ndef f(text): return beside.limited(text), beside.LIMIT",
    "own_module_inside": "def f(text):\n    import beside\n    return beside.limited(text)",
    "eval": "def f(text): return eval('1 + n', {'n': len(text)})",
}
# Scripts, and a word that the error must name.
REJECTED = [
    ("import threading\nlock = threading.Lock()\ndef f(text): return lock", "lock"),
    ("class Rubric: pass\ndef f(text): return Rubric()", "Rubric"),
    ("class Rubric:\n    def __call__(self, text): return 1\nf = Rubric()", "Rubric"),
    ("def f(text): return missing", "missing"),
    ("def f(text): return globals()['x']", "globals"),
    ("def f(text): return eval(text)", "eval"),
    ("loop = []\nloop.append(loop)\ndef f(text): return loop", "loop"),
    ("def make(n):\n    def f(text):\n        nonlocal n\n        n += 1\n    return f\nf = make(0)", "`n`"),
    ("exec('def f(text): return 1')", "<string>"),
    ("import beside\ndef f(text): return getattr(beside, 'LIMIT', 0)", "beside"),
    ("from beside import limited\nLIMIT = 1\ndef f(text): return limited(text), LIMIT", "LIMIT"),
]


@pytest.fixture
def define(tmp_path, monkeypatch):
    """define(script) -> its function f."""
    (tmp_path / "beside.py").write_text("LIMIT = 2\ndef limited(text): return text[:LIMIT]\n")
    monkeypatch.syspath_prepend(tmp_path)

    def run(script):
        path = tmp_path / "script.py"
        path.write_text(textwrap.dedent(script))
        variables = {"__name__": "__main__"}
        exec(compile(path.read_text(), path, "exec", dont_inherit=True), variables)
        return variables["f"]

    yield run
    sys.modules.pop("beside", None)


def stored(function, folder):
    text, names = as_source({"key": function})
    (folder / "stored.py").write_text(text)
    variables = {"__name__": "stored"}
    exec(compile(text, folder / "stored.py", "exec", dont_inherit=True), variables)
    return variables[names["key"]]


@pytest.mark.parametrize("name", CARRIED)
def test_a_stored_function_behaves_like_the_original(define, tmp_path, name):
    original = define(CARRIED[name])
    copy = stored(original, tmp_path)
    expected = [repr(original(text)) for text in ("a few words", "xyz")]
    sys.path.remove(str(tmp_path))
    sys.modules.pop("beside", None)

    assert [repr(copy(text)) for text in ("a few words", "xyz")] == expected
    assert inspect.signature(copy) == inspect.signature(original)


@pytest.mark.parametrize(("script", "word"), REJECTED)
def test_what_cannot_be_stored_is_rejected(define, script, word):
    with pytest.raises(ConfigError, match=f"^key: .*{word}"):
        as_source({"key": define(script)})


def test_a_tool_keeps_its_name_types_and_docstring(define, tmp_path):
    script = """
        from typing import Literal
        def make():
            async def add(a: int, unit: Literal["m", "s"] = "m") -> str:
                '''Add one.'''
            return add
        f = make()
    """
    copy = stored(define(script), tmp_path)

    assert (copy.__name__, copy.__doc__, inspect.iscoroutinefunction(copy)) == ("add", "Add one.", True)
    assert typing.get_type_hints(copy) == {"a": int, "unit": typing.Literal["m", "s"], "return": str}


def test_our_own_names_are_imported_from_their_public_modules(define):
    text, _ = as_source({"key": define("from rlhf_cli.objectives import policy_loss\nf = lambda x: policy_loss(x)")})
    assert "from rlhf_cli.objectives import policy_loss\n" in text


def test_a_source_that_was_edited_since_it_ran_is_not_trusted(define, tmp_path):
    function = define("def f(text): return 1")
    (tmp_path / "script.py").write_text("def f(text): return 2")
    with pytest.raises(ConfigError, match=r"script\.py"):
        as_source({"key": function})


def test_the_text_is_the_same_in_every_process(tmp_path):
    script = """
        from rlhf_cli.api.functions import as_source
        WORDS = set("abcdefgh")
        def f(text): return text in WORDS or text in {"x", "y", "z"}
        print(as_source({"key": f})[0])
    """
    texts = set()
    for seed in (1, 2):
        path = tmp_path / f"script_{seed}.py"
        path.write_text("\n" * seed + textwrap.dedent(script))
        environment = os.environ | {"PYTHONHASHSEED": str(seed), "PYTHONPATH": str(ROOT)}
        texts.add(subprocess.check_output([sys.executable, path], env=environment, text=True))
    (text,) = texts
    (tmp_path / "stored.py").write_text(text)
    assert runpy.run_path(str(tmp_path / "stored.py"))["f"]("h")

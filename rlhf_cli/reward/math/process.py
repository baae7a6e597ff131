"""Compare answers with math-verify (github.com/huggingface/Math-Verify), one JSON line in and one out.

`reward/math/source.py` runs this text with `python -c`, because an answer such as `9^{9^{9^9}}` can only be stopped by
killing its process. This process imports math-verify and forks a worker, which keeps its caches from answer to answer.
When a limit kills the worker, this process reports a timeout and forks another.

The arguments are the time limit and the path of `tolerance.py`.
"""

import json
import logging
import os
import re
import resource
import runpy
import signal
import sys
import traceback
from dataclasses import replace
from functools import cache, lru_cache, partial
from itertools import product
from typing import Any

MEMORY = 2 << 30
# math-verify drops a final letter that could be a unit, so it would read `2t` as 2 and `x + m` as `x +`.
ENDS_IN_VARIABLE = re.compile(
    r"(?:[\d}\s](?:[tcdo]|ab|bc)|[-+*=]\s*[a-z]|[a-z] ?[-+] ?\d+[a-z]"
    r"|\b[a-z](?:\^\{?\d\}?)? ?[a-z](?<![a-z][a-z]))\s*(?:\$|\\[)\]]|\Z)"
)


@cache
def tolerance() -> dict[str, Any]:
    """The names of `tolerance.py`, loaded by its path to keep the rest of the package out of this process."""
    return runpy.run_path(sys.argv[2])


def multiply_adjacent_numbers() -> None:
    """The LaTeX parser adds an integer to any number after it, so `2{3}` is 5. Only a fraction makes a mixed number."""
    from latex2sympy2_extended.latex2sympy2 import _Latex2Sympy
    from sympy import Pow, Rational

    convert = _Latex2Sympy.convert_postfix_list

    def product_from(parser: Any, factors: Any, start: int = 0) -> Any:
        value = convert(parser, factors, start)
        if start and isinstance(value, Rational) and "frac" not in factors[start].getText():
            return Pow(value, 1, evaluate=False)  # no longer a plain number
        return value

    _Latex2Sympy.convert_postfix_list = product_from


@lru_cache(maxsize=4096)
def parsed(text: str) -> Any:
    """A list of the SymPy expression, if math-verify finds one, and its normalized text."""
    from math_verify import LatexExtractionConfig, parse
    from math_verify.parser import convert_to_pct

    latex = LatexExtractionConfig()
    if ENDS_IN_VARIABLE.search(text):
        latex = replace(latex, normalization_config=replace(latex.normalization_config, units=False))
    if text.count("%") == 1 and text.endswith("%"):  # which math-verify cannot parse in delimiters
        values = parsed(text.rstrip("\\% "))
        percentages = [convert_to_pct(value) for value in values if getattr(value, "is_number", False)]
        return percentages or [text]
    # Only the whole expression counts. Given the chance, math-verify falls back to the last number in it.
    return parse(f"$${text.replace('**', '^')}$$", [latex], extraction_mode="first_match", parsing_timeout=None)


def compare(reference: str, answer: str) -> str:
    from math_verify import grader

    decimals = tolerance()["rounded_decimals"](f"{reference} {answer}")
    grader.sympy_numeric_eq = partial(tolerance()["are_equal"], decimals)
    grader.sympy_solve_and_compare = tolerance()["have_same_solutions"]
    expected = parsed(reference)
    pairs = [tuple(map(tolerance()["exact"], pair)) for pair in product(expected, parsed(answer))]
    pairs.sort(key=lambda pair: not isinstance(pair[0], str))  # equal strings first, since SymPy may raise
    if any(grader.verify(*pair, timeout_seconds=None, raise_on_error=True) for pair in pairs):
        return "equal"
    return "unparsed" if all(isinstance(value, str) for value in expected) else "different"


def report(output: int, verdict: str, detail: str = "") -> None:
    os.write(output, f"{json.dumps([verdict, detail])}\n".encode())


def work(seconds: int, output: int) -> None:
    """Answer requests until the input ends. The timer counts CPU time, so load on the node changes no reward."""
    for line in sys.stdin:
        signal.setitimer(signal.ITIMER_PROF, seconds)  # without a handler, so that it also ends a computation in C
        detail = ""
        try:
            verdict = compare(*json.loads(line))
        except MemoryError:
            signal.raise_signal(signal.SIGKILL)  # a limit, after which the next answer needs a fresh worker
        except Exception:
            verdict = "error"
            detail = traceback.format_exc(limit=-20)
        signal.setitimer(signal.ITIMER_PROF, 0)
        report(output, verdict, detail)


def main() -> None:
    output = os.dup(1)
    os.dup2(2, 1)  # whatever a library prints is not a verdict
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the rank decides when to stop, and then closes the input
    logging.disable()  # math-verify warns that its own time limits are off
    multiply_adjacent_numbers()
    compare(r"\frac{x}{2}", "x+1")  # compile its patterns before the first fork
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY, MEMORY))
    # CPython allocates frames in 16 KB chunks and unmaps a chunk when it is left, which costs the deeply recursive
    # LaTeX parser a third of its time. Above one huge frame, all others fit into the same chunk.
    work.__code__ = work.__code__.replace(co_stacksize=140_000)
    while True:
        worker = os.fork()
        if not worker:
            try:
                work(int(sys.argv[1]), output)
                os._exit(0)
            finally:
                os._exit(1)
        code = os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1])
        if code == 0:
            return
        if -code in (signal.SIGPROF, signal.SIGKILL):
            report(output, "timeout")
        else:
            report(output, "error", f"the worker exited with code {code}")


if __name__ == "__main__":
    main()

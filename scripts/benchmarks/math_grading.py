"""Accuracy and CPU time of `type: math`, next to math-verify alone in one process.

python scripts/benchmarks/math_grading.py
"""

from __future__ import annotations

import runpy
import time
from pathlib import Path

import psutil

from rlhf_cli.reward import open_reward

ANSWERS = Path(__file__).parents[2] / "tests" / "support" / "math_answers.py"
NUM_EXPRESSIONS = 1024

Case = tuple[str, str, bool]  # reference, response, whether it is correct


def expressions() -> list[Case]:
    """Distinct expressions, half of them wrong. None is a plain number or the same string as its reference."""
    cases = []
    for number in range(NUM_EXPRESSIONS):
        n = number + 2
        is_correct = number // 4 % 2 == 0
        m = n if is_correct else n + 1
        reference, answer = [
            (rf"\frac{{1}}{{{n}}}", rf"\frac{{2}}{{{2 * m}}}"),
            (rf"{n}\sqrt{{2}}", rf"\sqrt{{{2 * m * m}}}"),
            (f"x^2 + {n}x", f"x(x + {m})"),
            (f"(1, {n})", rf"\left(1,{m}\right)"),
        ][number % 4]
        cases.append((reference, rf"So we get $\boxed{{{answer}}}$.", is_correct))
    return cases


def ours(cases: list[Case]) -> tuple[list[bool], float]:
    """The verdicts, and the CPU seconds of this process and of the worker, its start included."""
    began = time.process_time()
    reward = open_reward(type="math", device="cpu")
    scores = reward.score(None, [case[1] for case in cases], {"reference": [case[0] for case in cases]})
    workers = sum(sum(child.cpu_times()[:4]) for child in psutil.Process().children(recursive=True))
    return [score == 1 for score in scores], time.process_time() - began + workers


def math_verify_alone(cases: list[Case]) -> tuple[list[bool], float]:
    """The verdicts and CPU seconds with math-verify's defaults. A reference that is bare LaTeX is put in `$$`."""
    began = time.process_time()
    from math_verify import parse, verify

    verdicts = []
    for reference, response, _ in cases:
        gold = reference if "$" in reference or "####" in reference else f"$${reference}$$"
        verdicts.append(verify(parse(gold), parse(response)))
    return verdicts, time.process_time() - began


def errors(cases: list[Case], verdicts: list[bool]) -> set[int]:
    return {index for index, (case, verdict) in enumerate(zip(cases, verdicts, strict=True)) if verdict != case[2]}


def main() -> None:
    timed = expressions()
    our_verdicts, our_seconds = ours(timed)
    their_verdicts, their_seconds = math_verify_alone(timed)
    print(
        f"{len(timed)} expressions: {our_seconds:.1f} CPU s, math-verify {their_seconds:.1f} CPU s, ratio"
        f" {our_seconds / their_seconds:.2f}; errors {len(errors(timed, our_verdicts))} and"
        f" {len(errors(timed, their_verdicts))}"
    )
    labelled = runpy.run_path(str(ANSWERS))["labelled_answers"]()
    our_errors = errors(labelled, ours(labelled)[0])
    their_errors = errors(labelled, math_verify_alone(labelled)[0])
    print(
        f"{len(labelled)} labelled answers: {len(our_errors)} errors, math-verify {len(their_errors)};"
        f" {len(our_errors - their_errors)} of ours are answers that math-verify gets right"
    )


if __name__ == "__main__":
    main()

"""Both kinds of error of `type: math` on public data: right answers that it misses, and wrong ones that it pays.

    git clone https://github.com/QwenLM/Qwen2.5-Math && git -C Qwen2.5-Math checkout a45202bd
    python scripts/benchmarks/math_errors.py Qwen2.5-Math/evaluation/data

A solution is graded against its own reference, and against each other number in it or each other letter. The second
kind counts the solutions that are paid for any of these.
"""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.reward import open_reward

NUMBER = re.compile(r"\d+(?:,\d{3})*(?:\.\d+)?")
NOT_A_VALUE = re.compile(r"(?<!\\)\b[A-Za-z]{2,}\b|\n")


class Case(NamedTuple):
    response: str
    right: list[str]  # references that it must match
    wrong: list[str]


def rows(path: Path) -> list[dict[str, Any]]:
    with path.open(encoding="utf-8") as file:
        return list(map(json.loads, file))


def gsm8k(data: Path, ending: str) -> Iterator[Case]:
    for row in rows(data / "gsm8k/test.jsonl"):
        solution, answer = re.sub(r"<<.*?>>", "", row["answer"]).split("\n#### ")
        numbers = {float(number.replace(",", "")) for number in NUMBER.findall(solution)}
        others = sorted(numbers - {float(answer.replace(",", ""))})
        yield Case(solution + ending.replace("ANSWER", answer), [answer], list(map(str, others)))


def aqua(data: Path) -> Iterator[Case]:
    """The solutions whose last line has the right letter."""
    for row in rows(data / "aqua/test.jsonl"):
        if re.search(rf"\b{row['correct']}\b", row["rationale"].strip().splitlines()[-1]):
            yield Case(row["rationale"], [row["correct"]], sorted(set("ABCDE") - {row["correct"]}))


def college_math(data: Path) -> Iterator[Case]:
    """For each list of different values without other words: a box with all of them, and a box with only the last."""
    for row in rows(data / "college_math/test.jsonl"):
        plain = row["answer"].replace("$", "").strip().rstrip(" .")
        values = re.split(", | and | or ", plain)
        is_list = len(set(values)) > 1 and not any(NOT_A_VALUE.search(each) for each in values)
        if is_list and all(len(re.findall(r"[(\[{]", each)) == len(re.findall(r"[)\]}]", each)) for each in values):
            yield Case(rf"\boxed{{{', '.join(values)}}}", [row["answer"]], [])
            yield Case(rf"\boxed{{{values[-1]}}}", [], [row["answer"]])


def college_math_in_words(data: Path) -> Iterator[Case]:
    """For each reference with words around one formula and no other number: a box with the formula."""
    for row in rows(data / "college_math/test.jsonl"):
        parts = row["answer"].split("$")
        words = " ".join(parts[::2])
        if len(parts) == 3 and NOT_A_VALUE.search(words.strip()) and not NUMBER.search(words):
            yield Case(rf"\boxed{{{parts[1]}}}", [row["answer"]], [])


def qwen(data: Path) -> Iterator[Case]:
    """A model's boxed responses to MATH, with the verdicts of Qwen's own grader."""
    for row in rows(data / "eval_rm_maj_example/math_cot_100.jsonl"):
        for response, is_right in zip(row["response"], row["score"], strict=True):
            yield Case(response, [row["solution"]], []) if is_right else Case(response, [], [row["solution"]])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--show", action="store_true", help="print each error")
    options = parser.parse_args()
    reward = open_reward(type="math", device="cpu")

    def is_paid(response: str, references: list[str]) -> bool:
        return bool(references) and any(reward.score(None, [response] * len(references), {"reference": references}))

    datasets = {
        "GSM8K, boxed": gsm8k(options.data, "\nSo we get $\\boxed{ANSWER}$."),
        "GSM8K, ####": gsm8k(options.data, "\n#### ANSWER"),
        "GSM8K, unmarked": gsm8k(options.data, ""),
        "AQuA": aqua(options.data),
        "CollegeMath, lists": college_math(options.data),
        "CollegeMath, in words": college_math_in_words(options.data),
        "MATH": qwen(options.data),
    }
    for name, generator in datasets.items():
        cases = list(generator)
        missed = [case for case in cases if case.right and not is_paid(case.response, case.right)]
        paid = [case for case in cases if is_paid(case.response, case.wrong)]
        num_right = sum(bool(case.right) for case in cases)
        num_wrong = sum(bool(case.wrong) for case in cases)
        print(f"{name}: missed {len(missed)} of {num_right}, wrongly paid {len(paid)} of {num_wrong}")
        for kind, errors in (("missed", missed), ("paid", paid)) if options.show else ():
            for case in errors:
                print(f"  {kind} {case.response[-120:]!r} for {(case.right or case.wrong)[0][-80:]!r}")


if __name__ == "__main__":
    main()

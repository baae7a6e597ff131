"""The calculator example: a tool, and synthetic data for it.

Write the data with `python -m rlhf_cli.environment.calculator DIRECTORY`.
"""

from __future__ import annotations

import argparse
import operator
import random
import re
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import write_rows

OPERATIONS = {"+": operator.add, "-": operator.sub, "*": operator.mul}
EXPRESSION = re.compile(r"\s*(\d{1,30})\s*([-+*])\s*(\d{1,30})\s*")
QUESTIONS = ("What is {}?", "Compute {}.", "How much is {}?")
SIZES = {"sft": 128, "train": 1000, "held_out": 100}


def calculate(expression: str) -> int:
    """Compute a sum, difference or product.

    Args:
        expression: Such as 12 * 34.
    """
    match = EXPRESSION.fullmatch(expression)
    if match is None:
        raise ValueError("expected two whole numbers with +, - or * between them")
    return int(OPERATIONS[match[2]](int(match[1]), int(match[3])))


def demonstration(question: str, expression: str, uses_tool: bool) -> dict[str, Any]:
    """An SFT row in which the assistant answers correctly, with or without the calculator."""
    from transformers.utils import get_json_schema  # slow, and the tool's own process does not need it

    result = calculate(expression)
    messages: list[dict[str, Any]] = [{"role": "user", "content": question}]
    if uses_tool:
        call = {"type": "function", "function": {"name": "calculate", "arguments": {"expression": expression}}}
        messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
        messages.append({"role": "tool", "name": "calculate", "content": str(result)})
    messages.append({"role": "assistant", "content": f"The answer is {result}."})
    return {"messages": messages, "tools": [get_json_schema(calculate)]}


def write_data(folder: Path) -> None:
    """Write sft.jsonl, train.jsonl and held_out.jsonl, which have no problem in common.

    Only half of the demonstrations call the tool, so that RL is left to find out that calling it pays.
    """
    draw = random.Random(0)
    expressions: dict[str, None] = {}
    while len(expressions) < sum(SIZES.values()):
        smaller, larger = sorted(draw.randrange(1000, 100_000) for _ in range(2))
        expressions[f"{larger} {draw.choice(list(OPERATIONS))} {smaller}"] = None
    problems = iter([(draw.choice(QUESTIONS).format(expression), expression) for expression in expressions])
    folder.mkdir(parents=True, exist_ok=True)
    for name, size in SIZES.items():
        rows = [
            demonstration(question, expression, uses_tool=number % 2 == 0)
            if name == "sft"
            else {"prompt": question, "reference": str(calculate(expression))}
            for number, (question, expression) in zip(range(size), problems, strict=False)
        ]
        write_rows(folder / f"{name}.jsonl", rows)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Write the data of the calculator example.")
    parser.add_argument("folder", type=Path)
    write_data(parser.parse_args().folder)

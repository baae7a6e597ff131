"""Read the tests of a row."""

from __future__ import annotations

import textwrap
from contextlib import suppress
from typing import Any, NamedTuple

from rlhf_cli.reward.code.cases import Cases, decode, load_json, read_cases
from rlhf_cli.reward.code.program import Given, Program, function_program, read_prompt, stdin_program
from rlhf_cli.reward.code.script import Script, prepare_script
from rlhf_cli.reward.code.syntax import BadTests
from rlhf_cli.reward.columns import VERL_REFERENCE, column_of
from rlhf_cli.reward.source import ScoredText

# The first group that a row has is used, with all its columns.
TEST_COLUMNS = (
    ("tests",),
    ("test",),
    ("test_list",),  # MBPP
    ("input_output",),  # APPS, TACO
    ("public_tests", "private_tests", "generated_tests"),  # CodeContests
    ("public_test_cases", "private_test_cases"),  # LiveCodeBench
    (VERL_REFERENCE,),
)
SETUP_COLUMNS = ("test_imports", "test_setup_code")  # MBPP


class Task(NamedTuple):
    """The tests of a row, and the code in its prompt."""

    tests: Script | Cases
    given: Given

    def program(self, answer: str) -> Program:
        if isinstance(self.tests, Script):
            return function_program(answer, self.given, self.tests.tested)
        if self.tests.function:
            return function_program(answer, self.given, {self.tests.function, "Solution"})
        return stdin_program(answer)


def read_task(text: ScoredText, has_scratch: bool) -> Task:
    """Raises BadTests for a row whose tests are missing or cannot be run."""
    values = _test_columns(text)
    if isinstance(text.prompt, str):
        prompt = text.prompt
    else:
        prompt = next((message.content for message in reversed(text.prompt) if message.role == "user"), "")
    groups = {name: decode(value) for name, value in values.items()}
    if all(group is not None for group in groups.values()):
        cases = read_cases(list(groups.values()), text.columns)
        return Task(cases, _given(text, prompt) if cases.function else read_prompt(""))
    if not values.keys() <= {"tests", "test", "test_list", VERL_REFERENCE}:
        name = next(name for name, group in groups.items() if group is None)
        raise BadTests(f"its column {name} does not hold input/output cases: {values[name]!r:.60}")
    parts = [*(text.columns.get(name) or "" for name in SETUP_COLUMNS), *values.values()]
    source = "\n".join(map(_source, parts)).lstrip("\n")
    given = _given(text, prompt)
    entry_point = str(text.columns.get("entry_point") or "")
    return Task(prepare_script(source, entry_point, prompt, given, has_scratch), given)


def _given(text: ScoredText, prompt: str) -> Given:
    """The code in the prompt, and in a prefill that starts a function."""
    given = read_prompt(prompt)
    if isinstance(text.prompt, str) or not text.prompt or not text.prompt[-1].is_prefill:
        return given
    prefill = read_prompt(text.prompt[-1].content)
    return Given(given.definitions + prefill.definitions, prefill.start) if prefill.start else given


def _test_columns(text: ScoredText) -> dict[str, Any]:
    columns = text.columns
    for group in TEST_COLUMNS:
        values = {name: column_of(text, name) if name == VERL_REFERENCE else columns.get(name) for name in group}
        if values := {
            name: value for name, value in values.items() if (value.strip() if type(value) is str else value)
        }:
            return values
    raise BadTests(
        "it needs a column `tests` with Python tests or input/output cases, or the columns of HumanEval, MBPP, APPS,"
        f" CodeContests, LiveCodeBench or verl; the extra columns are {', '.join(columns) or '(none)'}. Map one with"
        " data.columns={tests: ...}"
    )


def _source(value: Any) -> str:
    """A script from a string, a list of strings, or such a list as JSON."""
    if isinstance(value, str) and value.lstrip().startswith("["):
        with suppress(ValueError):
            value = load_json(value)
    lines = value if isinstance(value, list | tuple) else [value]
    if not all(isinstance(line, str) for line in lines):
        raise BadTests(f"its tests are neither Python nor input/output cases: {value!r:.60}")
    return textwrap.dedent("\n".join(lines)) if lines and lines[0].lstrip("\n")[:1].isspace() else "\n".join(lines)

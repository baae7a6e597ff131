"""Put together the program that is tested, from the final answer and the code in the prompt."""

from __future__ import annotations

import ast
import re
from typing import NamedTuple

from rlhf_cli.reward.code.blocks import Block, find_blocks, program_of, without_prose
from rlhf_cli.reward.code.syntax import Definition, Function, ReturnOrYield, names_bound, names_read, try_parse

DEFINED = re.compile(r"^(?:(?:async def|def|class) (\w+)|(\w+) ?= ?lambda\b)", re.MULTILINE)
READS_INPUT = re.compile(r"\binput\b|\bstdin\b|\b(?:open|read)\(0")
PRINTS = re.compile(r"\bprint\b|\bstdout\b")


class Program(NamedTuple):
    """`code` is empty if the response has none. `context` is statements that run first and are allowed to fail."""

    code: str
    context: tuple[str, ...] = ()


class Given(NamedTuple):
    """The code in a prompt.

    Attributes:
        definitions: Its imports, functions, classes and constants, each with its source.
        start: The code that ends in an unfinished function, which a response may continue; "" if there is none.
    """

    definitions: list[tuple[ast.stmt, str]]
    start: str

    @property
    def functions(self) -> list[str]:
        return [statement.name for statement, _ in self.definitions if isinstance(statement, Function)]


def read_prompt(prompt: str) -> Given:
    definitions = []
    start = ""
    for block in find_blocks(prompt):
        code = program_of(block).rstrip()
        if not DEFINED.search(code) and not block.is_fenced:
            continue
        whole = code if try_parse(code) else complete(code, "pass")
        tree = try_parse(whole)
        definitions += _definitions(whole)
        if tree and tree.body and _is_unfinished(tree.body[-1], is_at_end=prompt.rstrip().endswith(code[-40:])):
            start = code
    return Given(definitions, start)


def _is_unfinished(statement: ast.stmt, is_at_end: bool) -> bool:
    """Whether it is a function without a body, or one in the middle of which the prompt ends."""
    if isinstance(statement, ast.ClassDef):
        return _is_unfinished(statement.body[-1], is_at_end)
    if not isinstance(statement, Function):
        return False
    if all(isinstance(part, ast.Pass | ast.Import | ast.ImportFrom) or _is_constant(part) for part in statement.body):
        return True
    last = statement.body[-1]
    while isinstance(last, ast.If) and last.orelse:
        last = last.orelse[-1]
    return is_at_end and not isinstance(last, ast.Return | ast.Raise)


def _is_constant(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _definitions(code: str) -> list[tuple[ast.stmt, str]]:
    """The statements that define something, without the examples that use it."""
    tree = try_parse(code)
    statements = tree.body if tree else []
    callables = {statement.name for statement in statements if isinstance(statement, Definition)}
    lines = code.split("\n")
    found = []
    for statement in statements:
        is_example = isinstance(statement, ast.Assign | ast.AnnAssign) and names_read(statement) & callables
        if isinstance(statement, ast.ImportFrom) or (names_bound(statement) and not is_example):
            first = min(node.lineno for node in (statement, *getattr(statement, "decorator_list", ())))
            found.append((statement, "\n".join(lines[first - 1 : statement.end_lineno])))
    return found


def defined_names(code: str) -> set[str]:
    """What a program defines at its top level. One with a syntax error is still the program that was meant."""
    if tree := try_parse(code):
        return {name for statement in tree.body for name in names_bound(statement)}
    return {function or assigned for function, assigned in DEFINED.findall(code)}


def function_program(answer: str, given: Given, tested: set[str]) -> Program:
    """Return the program for tests that call these names.

    It is the last block that defines one of them, or else the continuation of the prompt's function. The definitions in
    the prompt and in the other blocks are its context.
    """
    blocks = find_blocks(answer)
    if not blocks:
        return Program("")
    context = [source for _, source in given.definitions]
    programs = {block: program_of(block) for block in blocks}
    defining = [block for block in blocks if tested & defined_names(programs[block])]
    if code := _continued_function(given.start, blocks, defining):
        return Program(code, tuple(context))
    if not defining:
        # The names may be defined under `if` or `try`. The prompt's functions would then pass for the response's.
        return Program(programs[_choose(blocks)])
    chosen = _choose(defining)
    for block in blocks:
        if block is not chosen and block.is_fenced and block.is_closed:
            context += [source for _, source in _definitions(programs[block])]
    return Program(programs[chosen], tuple(context))


def _continued_function(start: str, blocks: list[Block], defining: list[Block]) -> str | None:
    """Return the prompt's unfinished function with the response as its body; None if it is not continued.

    Args:
        defining: The blocks that define a tested name themselves.
    """
    if not start or any(block.is_fenced or _starts_at_margin(block) for block in defining):
        return None
    first = blocks[0]
    begins_with_body = not first.is_fenced and _is_indented(first)
    body = first if begins_with_body else _choose(blocks)
    code = complete(start, body.code)
    if not body.is_fenced:
        code = without_prose(code)
    if len(code.rstrip()) <= len(start):
        return None
    if defining and not try_parse(code):
        return None
    return code


def _is_indented(block: Block) -> bool:
    return block.code.lstrip("\n").startswith(("  ", "\t"))


def _starts_at_margin(block: Block) -> bool:
    """Whether a text has a definition that cannot be part of the body of the prompt's function."""
    return bool(DEFINED.search(block.code)) and not _is_indented(block)


def stdin_program(answer: str) -> Program:
    """The program for standard input: the last block that reads and prints, rather than a sample or a command."""
    programs = {block: program_of(block) for block in find_blocks(answer)}
    printing = [block for block, code in programs.items() if PRINTS.search(code)]
    reading = [block for block in printing if READS_INPUT.search(programs[block])]
    candidates = reading or printing or list(programs)
    return Program(programs[_choose(candidates)] if candidates else "")


def _choose(blocks: list[Block]) -> Block:
    """The last complete fenced block; else one that was cut off; else the last text outside of fences."""
    return max(
        reversed(blocks), key=lambda block: (block.is_fenced and block.is_closed, block.is_closed, block.is_fenced)
    )


def complete(start: str, code: str) -> str:
    """A function that begins with `start` and continues with `code`.

    The first line of `code` may have lost its indentation to a template or a tokenizer, or all lines may have.
    """
    last = start.rpartition("\n")[2]
    indentation = last.removesuffix(last.lstrip()) + "    " * last.endswith(":")
    lines = code.lstrip("\n").split("\n")
    attempts = [
        f"{start}\n{indentation}{code.lstrip()}",
        "\n".join([start, *(indentation + line for line in lines)]),
    ]
    if lines[0][:1].isspace():
        attempts.insert(0, "\n".join([start, *lines]))
    return next((attempt for attempt in attempts if _continues(attempt, start)), attempts[-2])


def _continues(code: str, start: str) -> bool:
    tree = try_parse(without_prose(code))
    if tree is None or len(without_prose(code).rstrip()) <= len(start):
        return False
    # `return` or `yield` outside of a function parses, but does not compile.
    outside = (statement for statement in tree.body if not isinstance(statement, Definition))
    return not any(isinstance(node, ReturnOrYield) for statement in outside for node in ast.walk(statement))

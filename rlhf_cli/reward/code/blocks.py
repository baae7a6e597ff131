"""Find the Python code in Markdown and prose."""

from __future__ import annotations

import ast
import keyword
import re
import textwrap
from typing import NamedTuple

from rlhf_cli.reward.code.syntax import parse, try_parse

# A fence may follow a tag, a list marker or a sentence on its line. `rest` matches anything, to avoid backtracking.
OPENING = re.compile(
    r"(?P<before>[^`]*(?=```)|[^`]*?)(?P<fence>`{3,}|(?<!\S)~{3,})[ \t]*(?P<language>[\w+#-]*)(?P<rest>.*)"
)
ONE_LINE = re.compile(r"```(?:python3?|py)[ \t]+(?![ \t]{2})([^`\n]+)```")
TAGGED = re.compile(r"(?:^|(?<=[>.:!]))[ \t]*<(answer|code|solution)>(.*?)(?:</\1>|\Z)", re.DOTALL | re.MULTILINE)
MAX_NESTED_TAGS = 3  # a policy may repeat an opening tag until it is cut off
PYTHON = re.compile(r"|py.*|ipython3?|code", re.IGNORECASE)
CODE_START = re.compile(r"(?:async def|def|class) \w+ ?[(:]|import \w|from [\w.]+ import |@\w|[\w, ]+ ?= ?\S|[\w.]+\(")
CODE_LINE = re.compile(r"[ \t@)\]}]|[\w.]+(?:[(\[]|(?:, ?\w+)* ?[-+*/|&]?=)")


class Block(NamedTuple):
    """A fenced block, or the code in the text around the fences. `is_closed`: a fence follows it."""

    code: str
    is_fenced: bool
    is_closed: bool


def find_blocks(text: str, depth: int = 0) -> list[Block]:
    """The parts of a text that may be Python, in order. Their indentation is relative to their fence."""
    text = text.replace("\r\n", "\n")
    if try_parse(text):  # any fence or tag is inside a string
        return [Block(text, False, False)]
    if depth < MAX_NESTED_TAGS and (tagged := [match[2] for match in TAGGED.finditer(text) if match[2].strip()]):
        return find_blocks(tagged[-1], depth + 1)
    blocks = []
    lines: list[str] = []
    opening = None
    unclosed: set[str] = set()  # the triple quotes that are open after `lines`
    for line in ONE_LINE.sub("```python\n\\1\n```", text).split("\n"):
        if opening is None:
            opening = OPENING.fullmatch(line)
            if opening and ("`" in opening["rest"] or (opening["before"].strip() and opening["rest"].strip())):
                opening = None  # inline code, or a sentence about fences
            if opening:
                blocks.append(Block("\n".join([*lines, opening["before"]]), False, True))
                lines = []
                unclosed = set()
            else:
                lines.append(line)
        elif (last := _before_closing(line, opening, unclosed)) is not None:
            blocks += _fenced([*lines, last], opening, is_closed=True)
            lines = []
            opening = None
        else:
            lines.append(line)
            unclosed ^= _unpaired_quotes(line)
    blocks += _fenced(lines, opening, is_closed=False) if opening else [Block("\n".join(lines), False, False)]
    return [block for block in blocks if block.code.strip()]


def _before_closing(line: str, opening: re.Match[str], unclosed: set[str]) -> str | None:
    """The code on a line that closes the block; None for any other line."""
    code, fence, rest = line.partition(opening["fence"])
    is_in_docstring = bool(unclosed ^ _unpaired_quotes(code))
    if not fence or (is_in_docstring and len(code) > len(opening["before"])):
        return None
    return code if not code.strip() or not rest.strip("`~ ") else None


def _unpaired_quotes(line: str) -> set[str]:
    return {quotes for quotes in ('"""', "'''") if line.count(quotes) % 2}


def _fenced(lines: list[str], opening: re.Match[str], is_closed: bool) -> list[Block]:
    if not PYTHON.fullmatch(opening["language"]):
        return []
    margin = opening["before"]  # of a list item or a quotation
    if all(line.startswith(margin) or line.rstrip() in ("", margin.rstrip()) for line in lines):
        lines = [line[len(margin) :] for line in lines]
    return [Block("\n".join(lines), True, is_closed)]


def program_of(block: Block) -> str:
    """A block as a program. Outside of fences, the prose before and after the code is removed."""
    if block.is_fenced:
        return block.code if try_parse(block.code) else textwrap.dedent(block.code)
    code = block.code.lstrip(" ") if try_parse(block.code.lstrip(" ")) else textwrap.dedent(block.code)
    lines = code.split("\n")
    for is_start in (CODE_START.match, lambda line: CODE_START.match(line.lstrip())):
        if (first := next((number for number, line in enumerate(lines) if is_start(line)), None)) is not None:
            break
    else:
        return code if _is_code(try_parse(code)) else ""
    before = try_parse("\n".join(lines[:first]))
    if not _is_code(before) and not _is_code(try_parse(code)) and not _is_code_line(lines[0]):
        margin = lines[first].removesuffix(lines[first].lstrip())
        code = "\n".join(line.removeprefix(margin) for line in lines[first:])
    return without_prose(code)


def without_prose(code: str) -> str:
    """Cut the text at the first line of prose. A syntax error in a line of code stays, and fails the program."""
    lines = code.split("\n")
    while True:
        try:
            statements = parse("\n".join(lines)).body
            break
        except SyntaxError as error:
            number = min(error.lineno or 1, len(lines)) - 1
            # The tokenizer may report a later line than the first one that is prose.
            prose = next((n for n in range(number, -1, -1) if lines[n].strip() and not _is_code_line(lines[n])), None)
            if prose is None:
                return code
            lines = lines[:prose]
    while statements and _is_prose(statements[-1]):
        del lines[statements.pop().lineno - 1 :]
    return "\n".join(lines)


def _is_code_line(line: str) -> bool:
    has_keyword = keyword.iskeyword(re.split(r"\W", line)[0]) and not line.rstrip().endswith((".", "!", "?"))
    return bool(CODE_LINE.match(line)) or line.startswith("#") or has_keyword


def _is_prose(statement: ast.stmt) -> bool:
    """`Done` and `Complexity: linear` are valid Python."""
    is_word = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Name)
    return statement.col_offset == 0 and (is_word or (isinstance(statement, ast.AnnAssign) and not statement.value))


def _is_code(tree: ast.Module | None) -> bool:
    return tree is not None and bool(tree.body) and not _is_prose(tree.body[0])

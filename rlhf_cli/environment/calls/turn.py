"""Split a generated turn into reasoning, text and tool calls.

The turn is read from left to right, so a mark inside an argument never starts or ends anything.

In an argument, `<think>`, `</think>` and `</tool_call>` are data. A mark that the format cannot escape makes the call
malformed: an argument's own tags in XML, `<|"|>` in Gemma 4, and the call's closing mark in a format that only a
`response_template` describes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from rlhf_cli.data.reasoning import FENCED_CODE, QUOTED
from rlhf_cli.data.render.renderer import ANSWER, CALLING, RESULT, TOOL, Renderer
from rlhf_cli.data.rows import Message
from rlhf_cli.environment.calls.arguments import checked_call
from rlhf_cli.environment.calls.formats import Block, CallFormat

CODE_OR_QUOTE = re.compile(f"{FENCED_CODE}|{QUOTED}", re.MULTILINE)
MALFORMED = (ValueError, LookupError, TypeError, RecursionError)  # what readers and a template's transforms raise


class ParsedTurn(NamedTuple):
    """A generated turn. If a call in it is malformed, `message` holds the raw text and `error` says what is wrong."""

    message: Message
    error: str | None = None


def parse_turn(
    format: CallFormat, renderer: Renderer, text: str, end: str, tools: Sequence[Any], follows_result: bool = False
) -> ParsedTurn:
    """Parse the text of one turn, which ended with the mark `end`. A call inside the reasoning is not a call."""
    raw = raw_message(renderer, text, follows_result)
    scanner = _Scanner(format, text + end if format.reads_end else text)
    try:
        if not scanner.scan(_open_block(format, _generation_prompt(renderer, follows_result))):
            return ParsedTurn(raw)
        calls = tuple(checked_call(function, tools) for function in scanner.functions)
        outside = "\n".join(piece.strip() for piece in scanner.pieces if piece.strip())
        content = outside if format.content is None else format.content(outside).strip()
        # A response template may discard text, which must not hide a call.
        if mark := format.marks.search(outside if format.reads_end else content):
            raise ValueError(f"{mark[0]} is not part of a valid call")
    except json.JSONDecodeError:  # a policy reads this text, so it must not follow the parser's wording
        return ParsedTurn(raw, "Malformed tool call: json parser could not parse region as JSON.")
    except MALFORMED as error:
        reason = str(error).strip().partition("\n")[0][:200]
        return ParsedTurn(raw, f"Malformed tool call: {reason}")
    if not calls and format.content is None:
        return ParsedTurn(raw)
    return ParsedTurn(Message("assistant", content, "\n".join(scanner.thoughts).strip() or None, calls))


def raw_message(renderer: Renderer, text: str, follows_result: bool = False) -> Message:
    """A turn as unparsed text, with the opening of its reasoning if that was part of the prompt."""
    prompt = _generation_prompt(renderer, follows_result)
    _, opening, rest = prompt.rpartition(renderer.reasoning_block.opening.strip())
    return Message("assistant", opening + rest + text if opening and not rest.strip() else text)


@lru_cache(maxsize=128)
def _generation_prompt(renderer: Renderer, follows_result: bool) -> str:
    """Some templates open the reasoning only after a question (DeepSeek-R1), or only after a result (Gemma 4)."""
    if not follows_result:
        return renderer.frame.generation_prompt
    _, found, prompt = renderer.probe(CALLING, RESULT, tools=[TOOL], add_generation_prompt=True).rpartition(ANSWER)
    return prompt if found else renderer.frame.generation_prompt


def _open_block(format: CallFormat, generation_prompt: str) -> Block | None:
    """The reasoning block that the generation prompt opens."""
    for block in format.blocks:
        if any(not generation_prompt[match.end() :].strip() for match in block.opening.finditer(generation_prompt)):
            return block
    return None


class _Scanner:
    """Collects the parts of one turn. Its methods raise one of MALFORMED."""

    def __init__(self, format: CallFormat, text: str):
        self.format = format
        self.text = text
        self.position = 0
        self.thoughts: list[str] = []
        self.pieces: list[str] = []  # the text outside reasoning and calls
        self.functions: list[Any] = []

    def scan(self, open_block: Block | None) -> bool:
        """Read the whole turn. False if it consists of reasoning that never ends."""
        if open_block is not None:
            if repeated := open_block.opening.match(self.text):
                self.position = repeated.end()
            if not self._read_reasoning(open_block):
                return False
        while found := self._next_mark():
            mark, block, is_closing = found
            before = self.text[self.position : mark.start()]
            if block is None:
                self.pieces.append(before)
                functions, self.position = self.format.read(mark)
                self.functions += functions
            elif is_closing:  # some models leave out the opening mark
                if self.functions:
                    raise ValueError(f"{mark[0]} follows a call, but no reasoning was opened")
                self._end_reasoning(mark)
            else:
                self.position = mark.end()
                if self._read_reasoning(block):
                    self.pieces.append(before)
                elif before.strip() or self.functions or self.thoughts:  # text that mentions the mark, or reasoning
                    self.pieces.append(before + self.text[mark.start() :])
                    return True
                else:
                    return False
        self.pieces.append(self.text[self.position :])
        return True

    def _next_mark(self) -> tuple[re.Match[str], Block | None, bool] | None:
        """The first mark ahead, its block (None for a call), and whether it closes that block."""
        patterns: list[tuple[re.Pattern[str], Block | None, bool]] = [(self.format.opening, None, False)]
        for block in self.format.blocks:
            patterns.append((block.opening, block, False))
            if not (block.needs_opening or self.thoughts):
                patterns.append((block.closing, block, True))
        found = [
            (match, block, is_closing)
            for pattern, block, is_closing in patterns
            if (match := self._search(pattern, block)) and (block is None or match[0])
        ]
        return min(found, key=lambda entry: entry[0].start(), default=None)

    def _search(self, pattern: re.Pattern[str], block: Block | None) -> re.Match[str] | None:
        """The next match. As for the rewards, a block's mark in code or in quotes is data."""
        match = pattern.search(self.text, self.position)
        if block is None or match is None:
            return match
        for data in CODE_OR_QUOTE.finditer(self.text, self.position):
            if match is None or match.start() < data.start():
                break
            if match.start() < data.end():
                match = pattern.search(self.text, data.end())
        return match

    def _read_reasoning(self, block: Block) -> bool:
        """Move past the block's closing mark, but not one in the arguments of a drafted call. False if it has none."""
        position = self.position
        closing = block.closing.search(self.text, position)
        while closing is not None:
            draft = self.format.opening.search(self.text, position)
            if draft is None or draft.start() >= closing.start():
                self._end_reasoning(closing)
                return True
            try:
                _, position = self.format.read(draft)
            except MALFORMED:
                position = draft.start() + 1
            if position > closing.start():
                skipped = closing[0].strip()
                closing = block.closing.search(self.text, position)
                if closing is None:
                    raise ValueError(f"the reasoning is not closed with {skipped} before the call")
        return False

    def _end_reasoning(self, closing: re.Match[str]) -> None:
        self.thoughts.append(self.text[self.position : closing.start()].strip())
        self.text = self.text[closing.end() :]  # a format's opening may be anchored to the start of the text
        self.position = 0

"""Where a response's reasoning ends and its final answer starts. Every reward source uses this definition."""

from __future__ import annotations

import re
from typing import NamedTuple

# The marks that open and close a reasoning block, in the formats of published models and of common prompts.
BLOCKS = {
    "<think>": "</think>",
    "<thinking>": "</thinking>",
    "<reasoning>": "</reasoning>",
    "<thought>": "</thought>",
    "<seed:think>": "</seed:think>",
    "[THINK]": "[/THINK]",
    "◁think▷": "◁/think▷",
    "<|START_THINKING|>": "<|END_THINKING|>",
    "<|begin_of_thought|>": "<|end_of_thought|>",
    "<|channel>thought": "<channel|>",
}
CLOSINGS = {opening: re.compile(re.escape(closing)) for opening, closing in BLOCKS.items()}
CLOSINGS["<|channel|>analysis<|message|>"] = re.compile(r"<\|channel\|>final\b.{0,40}?<\|message\|>")  # gpt-oss
OPENING = "|".join(map(re.escape, CLOSINGS))
CLOSING = "|".join(pattern.pattern for pattern in CLOSINGS.values())
ANY_MARK = re.compile(f"{OPENING}|{CLOSING}")
FENCED_CODE = r"^[ \t]*```.*\n(?:(?![ \t]*```).*\n)*[ \t]*```[ \t]*$"
QUOTED = r"""`[^`\n]*`|"[^"\n]*"|(?<![^\Wrbf])'[^'\n]*'(?!\w)"""  # not the apostrophes of prose
# Outside a block, a mark in code or in quotes is data.
MARK_OR_DATA = re.compile(f"{FENCED_CODE}|{QUOTED}|(?P<opening>{OPENING})|(?P<closing>{CLOSING})", re.MULTILINE)
OPENING_AT_START = re.compile(rf"\s*({OPENING})")
OPENING_AT_END = re.compile(rf"(?:{OPENING})\s*\Z")
# Not within a sentence, as in "Start your response with <think>".
OPENING_OF_A_TURN = re.compile(rf"(?:^|[>\].]|(?i:assistant):?)[ \t]*((?:{OPENING})\s*)\Z", re.MULTILINE)
TAIL_CHARS = 64  # enough for an opening mark and what precedes it
# A box, an answer tag or GSM8K's mark that a prefill leaves open.
OPEN_ANSWER = re.compile(r"(?:\\boxed\{(?:[^{}]|\{[^{}]*\})*|<answer>(?:(?!</?answer>).)*|####\s*)\Z", re.DOTALL)


class Parts(NamedTuple):
    """A response's reasoning without its marks, and its final answer. Either may be empty."""

    reasoning: str
    final_answer: str


class Stretch(NamedTuple):
    """A reasoning block, or a text outside the blocks. `text` is without the marks `opening` and `closing`."""

    text: str
    is_reasoning: bool = False
    opening: str = ""
    closing: str = ""


def split_reasoning(response: str) -> Parts:
    r"""Split a response into its reasoning and its final answer.

    The final answer is the last text outside the reasoning blocks; a block that never ends is all reasoning. A closing
    mark without an opening one ends reasoning that started in the prompt.

    >>> split_reasoning("<think>2 + 2</think>\n4")
    Parts(reasoning='2 + 2', final_answer='4')
    >>> split_reasoning("<think>It is 4, unless").final_answer
    ''
    """
    found = stretches(response)
    thoughts = [stretch.text for stretch in found if stretch.is_reasoning]
    if not thoughts:
        return Parts("", response)
    answer = next((each.text for each in reversed(found) if not each.is_reasoning and each.text.strip()), "")
    return Parts("\n".join(filter(None, map(str.strip, thoughts))), _without_blank_start(answer))


def stretches(response: str) -> list[Stretch]:
    """The reasoning blocks of a response and the texts around them, in order."""
    if not ANY_MARK.search(response):
        return [Stretch(response)]
    found = []
    start = 0
    position = 0
    while mark := MARK_OR_DATA.search(response, position):
        position = mark.end()
        if mark["closing"]:
            found.append(Stretch(response[start : mark.start()], is_reasoning=True, closing=mark[0]))
            start = position
        elif mark["opening"]:
            found.append(Stretch(response[start : mark.start()]))
            closing = CLOSINGS[mark["opening"]].search(response, position)
            thought = response[position : closing.start() if closing else None]
            found.append(Stretch(thought, is_reasoning=True, opening=mark[0], closing=closing[0] if closing else ""))
            position = closing.end() if closing else len(response)
            start = position
    return [*found, Stretch(response[start:])]


def without_leading_reasoning(response: str) -> str:
    """What a user is shown: everything after a block that starts the response, later blocks included."""
    opening = OPENING_AT_START.match(response)
    if opening is None:
        return response
    closing = CLOSINGS[opening[1]].search(response, opening.end())
    return "" if closing is None else _without_blank_start(response[closing.end() :])


def _without_blank_start(text: str) -> str:
    """The indentation of a first line of code is kept."""
    return re.sub(r"\A\s*\n|\A[ \t]+", "", text)


def opening_in_tokens(tail: str) -> str:
    """The mark with which a rendered prompt opens a reasoning block, and the whitespace after it; or ""."""
    opening = OPENING_AT_END.search(tail)
    return opening[0] if opening else ""


def opening_in_text(prompt: str) -> str:
    """The same for a prompt of which it is not known whether a chat template followed it."""
    opening = OPENING_OF_A_TURN.search(prompt, max(0, len(prompt) - TAIL_CHARS))
    return opening[1] if opening else ""


def left_open(prefill: str) -> str:
    """What a response has to close: a reasoning block, or a started code block or answer.

    The rest of a prefill is not the policy's, so it neither earns nor loses a reward.
    """
    continued = split_reasoning(prefill + "\0").final_answer
    if not continued.endswith("\0"):
        return str(re.findall(OPENING, prefill)[-1])
    visible = continued.removesuffix("\0")
    if visible.count("```") % 2:
        return visible[visible.rindex("```") :]
    answer = OPEN_ANSWER.search(visible)
    return answer[0] if answer else ""

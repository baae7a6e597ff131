"""Find the statement that holds the answer: the last mark, or else the last sentence with a value."""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import pairwise

from rlhf_cli.reward.math.notation import DELIMITERS, FORMULA, after_group, normalize, normalize_expression
from rlhf_cli.reward.math.numbers import TEXT_COMMAND, as_number
from rlhf_cli.reward.math.values import (
    CONJUNCTION,
    HAS_VALUE,
    LETTER,
    NEGATION,
    Answer,
    read_letters,
    read_values,
    split,
)

# Special tokens, GSM8K's calculator annotations, bold type, the numbers of steps, layout and empty boxes
NOISE = re.compile(
    r"<\|\w+\|>|</s>|<<[^<>\n]*>>|(?<![\w)])\*\*|\*\*(?![\w(])|(?:Step|步骤|ステップ) \d+|第 \d+ 步"
    r"|^[#* ]{0,9}\d\d?[.)]\** (?= *[^\s\d])|\n\n?(?=or\b)"
    r"|\\(?:begin|end)\{(?:align|eq|item)\w*\*?\}|\\boxed\{(?:[\s~]|\\[ ,;:!]|\\q?quad|(?:\\text)?\{\s*\})*\}",
    re.MULTILINE,
)
ENCLOSURE = re.compile(r"(?s)\\(?:boxed|fbox)(?:\s*\{| (\d+\b)|\Z)|<answer>((?:(?!<answer>).)*?)</answer>")
# Between the boxes of a list stand at most two words, or across lines a conjunction: `\boxed{1}$ or $x = \boxed{2}`
PAD = r"(?:[ $,;、()]|\\[() ,]|\\q?quad|\\text\{|\}|\w(?:_\d)? ?=)*"
BETWEEN_BOXES = re.compile(rf"{PAD}(?:[^\W\d]+{PAD}){{0,2}}|(?:[\s$]|\\[][()]|{CONJUNCTION}|\w(?:_\d)? ?=)*")
OR_A_NUMBER = re.compile(rf"{PAD}(?:or|或者?|还是|または|もしくは)[ $]*(-?\d+(?:\.\d+)?)[$).。]*(?:\n|\Z)")
MARK = re.compile(
    r"(?P<heading>####)|(?:(?i:answer\"?)|答案?|答え|正解) ?:"
    r"|(?i:\banswer is\b)|(?:答案|答え|正解) ?(?:应该?|就)?[是为為は]|故选"
)
OPENS_WITH_VALUE = re.compile(r"\W*(?:[^\W\d]+\W+)?(?:[\d$\\〔]|[A-J]\b|[a-z] ?[-+=^])")
SENTENCE_END = re.compile(r"\n|(?<=。)|(?<=[.!?]) +(?![ a-z\d])")
ARTICLE = re.compile(r"\bA (?!is\b)[a-z]")
ASSIGNMENT = re.compile(r"(?<![\w^/*+-])[a-z](?:_\{?\d\}?)? ?=")
EQUALS = re.compile(r"(?<![<>!])=(?!>)|≈|\\approx")
OPERATOR = r"[-+*/×÷=≈]|\\(?:times|cdot|div|approx)"
# The end of words that only name the value after them: a sign, the verb of a mark, or an ordinal's prefix
NAMING = re.compile(r"(?:[:=]|\b(?:is|are)|[是为為は第])\W*\Z")
ARITHMETIC = re.compile(r"(?<![\d.])\d+(?:\.\d+)?(?: ?(?:[-+*/×÷^]|\\times|\\cdot|\\div) {0,2}\d+(?:\.\d+)?)+")


def read_reference(text: str) -> Answer:
    """All of a reference, or the last mark of a worked solution. Words may surround a single value or formula."""
    text = _plain(text)
    marked = _marked(text, read_values, is_reference=True)
    answer = read_values(text if marked is None else marked)
    is_single = len(answer.values) == 1 or len(FORMULA.findall(text)) == 1
    return answer if answer.is_bare or is_single else Answer(answer.text)


def find_answer(response: str, reference: Answer, is_truncated: bool = False) -> Answer:
    """What a response states: letters if the reference is an option's letter, and otherwise values.

    A truncated response states only what it has marked.
    """
    text = _plain(response)
    is_option = len(reference.text) == 1 and any(LETTER.match(each.text) for each in reference.values)
    read = read_letters if is_option else read_values
    marked = _marked(text, read)
    if marked is not None:
        is_changed = not is_option and _is_qualified(marked, reference) and _is_boxed(marked, text)
        return read(marked)._replace(values=()) if is_changed else read(marked)
    if is_truncated:
        return Answer()
    sentences = reversed(SENTENCE_END.split(text))
    last = next((each for each in sentences if re.search(r"\d|\\", each) or read(each).values), text)
    is_list = len(reference.values) > 1 or len(ASSIGNMENT.findall(last)) > 1 or _count_equations(last) > 1
    is_equation = any("=" in each.text for each in reference.values)
    answer = read(last if is_list or is_equation else _after_equals(last))
    return Answer() if is_option and ARTICLE.search(last) else answer


def has_mark(response: str) -> bool:
    """Whether a response marks some text as its answer, as a box does."""
    return bool(_marked(_plain(response), read_values))


def without_echo(answer: Answer, prompt: str, reference: Answer) -> Answer:
    """Drop the arithmetic that is copied from the prompt: "2 + 3" equals 5, but does not answer "What is 2 + 3?"."""
    expected = as_number(reference.values[0].text) if len(reference.values) == 1 else None
    if expected is None or not any(ARITHMETIC.search(each.text) for each in answer.values):
        return answer
    asked = _arithmetic(normalize(prompt))
    if expected.value != expected.value.to_integral_value():  # then a fraction is an answer
        asked = {expression for expression in asked if not re.fullmatch(r"\d+/\d+", expression)}
    own = [each for each in answer.values if not asked & _arithmetic(each.text.rpartition("=")[2])]
    return answer._replace(values=tuple(own))


def _arithmetic(text: str) -> set[str]:
    return {normalize_expression(each).replace(" ", "") for each in ARITHMETIC.findall(text)}


def _plain(text: str) -> str:
    """A text in the usual notation, with each formula on one line."""
    return FORMULA.sub(lambda formula: formula[0].replace("\n", " "), NOISE.sub(" ", normalize(text))).strip()


def _is_qualified(statement: str, reference: Answer) -> bool:
    """Whether words stand before the first value that neither name it nor are in the reference: "twice 12"."""
    gaps, stretches = split(statement)
    lead = TEXT_COMMAND.sub(r" \1 ", gaps[0])
    words = re.findall(r"[^\W\d_]{2,}|[^\W\da-z_]", re.sub(r"\\[A-Za-z]+", " ", lead).lower())
    if not stretches or NAMING.search(lead) or stretches[0].lstrip().startswith(":") or EQUALS.search(stretches[0]):
        return False
    return any(word not in reference.text.lower() for word in words)


def _is_boxed(marked: str, text: str) -> bool:
    enclosed, start, end = _last_enclosed(text, read_values)
    return marked == enclosed and bool(re.search(r"\\(?:boxed|fbox)", text[start:end]))


def _count_equations(sentence: str) -> int:
    """A chain is one equation, also with units in it: "2 bags * 3 pens = 6 pens = 6"."""
    gaps, stretches = split(sentence)
    expressions: list[str] = []
    for gap, stretch in zip(gaps, stretches, strict=False):
        has_operator = re.search(OPERATOR, gap) or re.match(rf"\s*(?:{OPERATOR})", stretch)
        is_open = expressions and (has_operator or re.search(rf"(?:{OPERATOR})\W*\Z", expressions[-1]))
        start = expressions.pop() if is_open and not re.search(CONJUNCTION, gap) else ""
        expressions.append(start + gap + stretch)
    return sum(bool(EQUALS.search(expression)) for expression in expressions)


def _after_equals(sentence: str) -> str:
    """The rest of a sentence after its last equals sign, which may be inside a formula."""
    start = max((sign.end() for sign in EQUALS.finditer(sentence)), default=0)
    around = [formula for formula in FORMULA.finditer(sentence) if formula.start() < start < formula.end()]
    opening = DELIMITERS.findall(around[0][0])[0] if around else ""
    return opening + sentence[start:]


def _marked(text: str, read: Callable[[str], Answer], is_reference: bool = False) -> str | None:
    """The content of the last mark; "" if it is cut off or negated, and None if there is none.

    "Answer is", "Answer:" and `####` also occur in passing. So they count only if a value follows at once, or in the
    last sentence; and they replace a box only with bare values that are not a calculation.
    """
    enclosed, start, end = _last_enclosed(text, read)
    if not is_reference and NEGATION.search(text[max(0, start - 40) : start]):
        enclosed = ""
    text = text[end:].rstrip("# \n")
    marks = list(MARK.finditer(text))
    marks[1:] = [mark for earlier, mark in pairwise(marks) if not _is_one_list(text[earlier.end() : mark.start()])]
    end = len(text)
    for mark in reversed(marks):
        line, _, below = text[mark.end() : end].lstrip(": \n").partition("\n")
        is_last = end == len(text) and not below
        end = mark.start()
        if mark["heading"] and not is_last and not re.fullmatch(r"[-$\d.,/ ]+", line):
            continue
        statement = line.rstrip("# !") if enclosed is None else SENTENCE_END.split(line)[0]
        has_value = (HAS_VALUE if read is read_values else LETTER).search(statement)
        if enclosed is not None:
            if has_value and read(statement).is_bare and not re.search(r"\d", "".join(EQUALS.split(statement)[:-1])):
                return statement
        elif (has_value and OPENS_WITH_VALUE.match(line)) or (is_last and not SENTENCE_END.search(line.rstrip("。"))):
            return statement
    return enclosed


def _is_one_list(between: str) -> bool:
    """Whether the text between two marks makes them one, as in "the answer is 7 or the answer is 8"."""
    return bool(re.search(r"\d", between)) and not SENTENCE_END.search(between)


def _last_enclosed(text: str, read: Callable[[str], Answer]) -> tuple[str | None, int, int]:
    """The content of the last list of boxes or answer tags, with its start and end."""
    contents: list[str] = []
    start = 0
    end = 0
    position = 0
    while box := ENCLOSURE.search(text, position):
        position = box.end() if box.lastindex else after_group(text, box.end())
        if not position:
            return "", 0, len(text)
        content = box[box.lastindex] if box.lastindex else text[box.end() : position - 1]
        if box[2] and (inner := _marked(content, read)) is not None:
            content = inner
        if read is read_letters and re.search(r"\d", content) and not LETTER.search(content):
            continue
        if not contents or box.start() - end > 40 or not BETWEEN_BOXES.fullmatch(text, end, box.start()):
            contents = []
            start = box.start()
        contents.append(re.sub(r"\\boxed(?=\{)", "", content).strip())
        end = position
    if "<answer>" in text[end:]:
        return "", 0, end
    if contents and as_number(contents[-1]) and (other := OR_A_NUMBER.match(text[end : end + 40])):
        contents.append(other[1])
    return ", ".join(contents if len(set(contents)) > 1 else contents[:1]) if contents else None, start, end

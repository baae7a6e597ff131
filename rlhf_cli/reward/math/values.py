"""Read the values that a statement holds: the stretches of math between its words and commas."""

from __future__ import annotations

import re
from typing import NamedTuple

from rlhf_cli.reward.math.cjk.words import CHANGES_NUMBER
from rlhf_cli.reward.math.notation import DELIMITERS, FORMULA, normalize_expression, with_commas
from rlhf_cli.reward.math.numbers import NOT_A_UNIT, SCALES, TEXT_COMMAND
from rlhf_cli.reward.math.units import leading_unit, unit_of

NAME = r"(?<![\w\\])(?!sqrt|(?:pi|ln|sin|cos|tan|log|exp|abc|xyz)\b)"
# In a formula, a few letters are a product. Scripts other than Latin and Greek have no variables.
WORD = (
    rf"{NAME}(?:[^\W\d_][a-zß-ž]{{2,}}|(?i:is|it|so|to|no|of|or))\b(?![+^_(])|(?<=\d )(?!x )[^\W\d_]{{1,2}}(?= -?\d)"
    r"|[\u0400-\u1fff\u3005-\u3007\u3040-\ud7ff]+|\A[A-Z][A-Za-z]+(?=\.? \d)"
)
PROSE_WORD = (
    rf"{WORD}|{NAME}(?<![-+*/] )(?:[^\W\d_]{{2,}}\b|(?<![-+*/^°])(?!x )[^\W\d_](?= [\w$]))"
    r"|(?<=\d)(?: (?=\()| m\^\d| ?k?m/[hs]\b)"
)
TOKEN = (
    r"(?P<open>\\begin|[{(\[])|(?P<close>\\end|[})\]])|〔[^〔〕]{0,99}〕"
    r"|(?P<comma>,(?!\d{3}(?!\d))|[;&、。]|[.:](?= \D)|\. |=>|[→⇒]|\\(?:Rightarrow|implies|vee|lor|\\)"
    r"|(?<![-+=\s]) ?\n(?!\s*[-+=]))"
    r"|(?P<word>\\(?:text\w*|mbox|mathrm(?!\{\w\}))\{(?= *[^ }])[^{}]*\}(?![(_])|WORD)|\\[A-Za-z]+|\\[^{}]"
)
FORMULA_TOKEN = re.compile(TOKEN.replace("WORD", WORD))
PROSE_TOKEN = re.compile(TOKEN.replace("WORD", PROSE_WORD))
HAS_VALUE = re.compile(
    r"(?<![\d_^])(?<![_^][{-])(?<!\^\{-)\d|〔|\\(?:pi|infty|sqrt|[dt]?frac)|\b[A-Za-z](?:\^| ?[-+=<>] ?[A-Za-z]\b)"
)
PADDING = re.compile(
    r"\A(?:[^\w\\({\[|<>≤≥≠¬±$€£〔.+-]|\\[ ,;:!]|\.(?!\d))+|(?:[^\w)}\]|!%°'+^=\\]|\\[ ,;:!]|\\\Z){1,20}\Z"
)
NEGATION = re.compile(
    r"(?:(?<!\bor )\bnot|n't|\bcannot|\bnever|\\neq?|\\neg|不(?:可能)?(?:是|为|等于)|并非)"
    r"(?: be| equal(?: to)?)?[ $*}(\\]*\Z"
)
BOUND = re.compile(r"(?:\bthan|\Aat (?:least|most)|方根|[大小多少]于|超[过出]|[不未](?:足|达?到))\W*\Z")
# Words that belong to the number before them
SUFFIX = re.compile(rf"(?i)(?:{'|'.join(SCALES)}|percent|[ap]\.?m|o'clock|noon|midnight|in the \w+(?:ing|noon))\b")
CHANGES_LAST = re.compile(rf"\(? ?or\b|(?!and (?!a half)|dozen){NOT_A_UNIT.pattern}")
CHANGES_FIRST = re.compile(rf"(?!and){NOT_A_UNIT.pattern}(?: of)?\W*\Z")
CONJUNCTION = r"(?:[,;&、]|\b(?:and|or|vee|lor)\b|或者?|[和与且と]|または|かつ)"
PRODUCT = re.compile(r"(?:(?<=\})|(?<=\\pi )) ?[a-z]{3}(?! *[\w\\(]| \$)")  # as in `\frac{1}{2} mgh`
LETTER = re.compile(r"(?<![\w\\°])(?<!\w\()(?!I(?:'| (?!or|and)[a-z]))[A-J](?![\w'])")
OPTION = re.compile(r"\A[\s$]*(?:\\(?:text|math)\w*\{ *)?\(?[A-J]\)(?: *\})?(?=.*\d)")
# An option's label with its text, as in "D. Both A and B"
LABELLED = re.compile(r"\A\W*([A-J])[).:](?!.*(?:\bor\b|或|または|\b[A-J]\)|\b[A-J][.:] )) *[\w\\$-].*")
NOT_AN_OPTION = re.compile(r"\+ ?[A-J]\b|\b[A-J] ?[+^]|\b[A-J]{2,}, ?[A-J]\b|\b[A-J], ?[A-J]{2,}\b")
MARKUP = re.compile(r"\\[ ,;:!()\[\]]|\\(?:left|right)\b|(?<=\\)[dt](?=frac)|[\s$~〔〕]")


class Value(NamedTuple):
    text: str
    unit: tuple[str, ...] = ()


class Answer(NamedTuple):
    """A statement without its markup, and its values. Without values, it matches only the same text."""

    text: str = ""
    values: tuple[Value, ...] = ()
    is_bare: bool = False  # its only words are units and the conjunctions of a list


def read_values(statement: str) -> Answer:
    """The values of a statement, or none if words negate or change one."""
    gaps, stretches = split(statement)
    gaps = [TEXT_COMMAND.sub(r" \1 ", gap).strip(" \n~;\\,") for gap in gaps]
    is_negated = any(NEGATION.search(gap[-40:]) or BOUND.search(gap[-40:]) for gap in gaps[:-1])
    is_changed = "〔" in statement or any(map(CHANGES_NUMBER.match, gaps[1:])) or CHANGES_LAST.match(gaps[-1])
    is_list = all(not gap or re.search(rf"{CONJUNCTION}\W*\Z", gap[-40:]) for gap in gaps[1:-1])
    is_bare = is_list and not re.search(r"\w", gaps[0]) and (len(gaps[-1].split()) <= 3 or gaps[-1][0] == "(")
    if is_negated or is_changed or CHANGES_FIRST.search(gaps[0]):
        return Answer(_without_markup(statement), (), is_bare)
    values = tuple(_value(stretch, gap.lstrip("( ")) for stretch, gap in zip(stretches, gaps[1:], strict=True))
    return Answer(_without_markup(statement), values, is_bare)


def read_letters(statement: str) -> Answer:
    """The options that a statement names, or none if it negates one or uses one in a formula."""
    text = _without_markup(statement)
    statement = text.upper() if len(text) == 1 else LABELLED.sub(r"\1", TEXT_COMMAND.sub(r" \1 ", statement))
    letters = list(LETTER.finditer(statement))
    is_negated = any(NEGATION.search(statement[max(0, each.start() - 40) : each.start()]) for each in letters)
    if is_negated or NOT_AN_OPTION.search(statement):
        return Answer(text)
    is_bare = not re.search(WORD, re.sub(CONJUNCTION, " ", statement))
    return Answer(text, tuple(dict.fromkeys(Value(letter[0]) for letter in letters)), is_bare)


def split(statement: str) -> tuple[list[str], list[str]]:
    """The N + 1 gaps of words and punctuation in a statement, and the N stretches of math between them."""
    statement = OPTION.sub("", re.sub(r"\0|\\q?quad", ";", statement))
    statement = TEXT_COMMAND.sub(lambda text: f" {text[1]} " if re.search(r"\d|\$", text[1]) else text[0], statement)
    statement = PRODUCT.sub(lambda word: word[0] if leading_unit(word[0]) else " ".join(word[0]), statement)
    parts = FORMULA.split(with_commas(statement))
    is_prose = re.search(WORD, TEXT_COMMAND.sub("", " ".join(parts[::2])))
    parts[::2] = [_with_breaks(part, PROSE_TOKEN if is_prose else FORMULA_TOKEN) for part in parts[::2]]
    parts[1::2] = [_with_breaks(DELIMITERS.sub("", part), FORMULA_TOKEN) for part in parts[1::2]]
    pieces = "".join(parts).split("\0")
    has_words = any(re.search(r"\w", gap) for gap in pieces[1::2])
    gaps: list[list[str]] = [[]]
    stretches = []
    for index, piece in enumerate(pieces):
        is_item = re.fullmatch(r" *[a-z] *", piece) and re.search(CONJUNCTION, pieces[index - 1])
        is_lone = not is_prose and (is_item or piece.strip() == "-")  # a sign or a variable beside `\text`
        if index % 2 == 0 and (is_lone or re.search(HAS_VALUE if has_words else r"\w", piece)):
            stretches.append(piece)
            gaps.append([])
        else:
            gaps[-1].append(piece)
    return list(map("".join, gaps)), stretches


def _with_breaks(text: str, tokens: re.Pattern[str]) -> str:
    """Put a NUL on both sides of each word outside braces, and of each comma outside all brackets."""
    opened: list[bool] = []  # for each open bracket, whether words in it are part of an expression

    def mark(token: re.Match[str]) -> str:
        is_enclosed = bool(opened) and opened[-1]
        if token["open"]:
            opened.append(is_enclosed or token[0] not in "([")
        elif token["close"]:
            del opened[-1:]
        is_break = (token["word"] and not is_enclosed) or (token["comma"] and not opened)
        return f"\0{token[0]}\0" if is_break else token[0]

    return tokens.sub(mark, text)


def _value(stretch: str, words: str) -> Value:
    text = PADDING.sub("", " ".join(stretch.split()))
    excess = sum(map(text.count, "([{")) - sum(map(text.count, ")]}"))
    if excess:  # a bracket around the words too
        text = PADDING.sub("", text.removeprefix("(") if excess > 0 else re.sub(r"[)}]\Z", "", text))
    suffix = SUFFIX.match(words)
    text = normalize_expression(f"{text} {suffix[0]}" if suffix else text)
    unit = unit_of(text) or leading_unit(words)
    return Value(re.sub(r"\\?[$€£¥]", "", text), tuple(unit))


def _without_markup(statement: str) -> str:
    text = MARKUP.sub("", with_commas(TEXT_COMMAND.sub(r"\1", statement))).rstrip(".。")
    text = re.sub(r"\A\((\w+)\)\Z|(?<=[_^])\{(\w)\}|です\Z", r"\1\2", text)
    return text.lower() if text.isalpha() else text

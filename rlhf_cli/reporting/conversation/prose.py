"""A text as HTML, styled in place like source code in an editor. Nothing in it loads or runs.

A pattern only gives a style to a range of the text. The HTML is the text cut at the ends of these ranges, so a wrong
guess costs a font and never a character.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, groupby, pairwise
from typing import NamedTuple

from markupsafe import Markup, escape

from rlhf_cli.data.reasoning import Stretch
from rlhf_cli.errors import visible

# A group's name is its CSS class. The first that matches wins, so code has no emphasis.
MARKDOWN = re.compile(
    r"(?P<fence>^[ \t]*+(?P<ticks>`{3,}+|~{3,}+)[^`\n]*+\n(?s:.*?)(?:^[ \t]*+(?P=ticks)[`~]*+[ \t\r]*+$\n?|\Z))"
    r"|(?P<table>(?:^[ \t]*+\|.*+\n?){2,})"
    r"|(?P<heading>^#{1,6} .*)"
    r"|(?P<code>(?<!`)`++[^`\n]++`++)"
    r"|(?P<strong>(?<![0-9A-Za-z*/)])\*\*[^\s*][^*\n]*+(?<!\s)\*\*)"
    r"|(?P<emphasis>(?<!\S)\*\w[^*\n]*+(?<!\s)\*(?!\w))",
    re.MULTILINE,
)
BLOCKS = {"fence", "table"}
# Whitespace that ends the text, holds three empty lines, trails a line or is very long; and characters without a width.
UNUSUAL_SPACE = re.compile(
    r"(?<!\s)(?=\s*+\Z|(?:[^\S\n]*+\n){4}|[^\S\n]{4,}+\n|\s{40})\s++|[\xad\u200b\u2060-\u2064\ufeff]+"
)
# What precedes a reasoning mark that a sentence only mentions. Chinese has no space before it.
OPEN_SENTENCE = re.compile(r"(?<=\w )|(?<=\w[,:] )|(?<=[\u4e00-\u9fff])")
MATCH = "match"
FOLDS = {"reasoning", "unfinished reasoning"}


class Span(NamedTuple):
    """A range of a text. Those of one style do not overlap."""

    start: int
    end: int
    style: str


class Piece(NamedTuple):
    text: str
    styles: frozenset[str]


def shown_text(text: str) -> str:
    r"""A text with its control characters as escapes, such as \x1b. Unlike `visible`, it keeps \r\n."""
    return "\r\n".join(map(visible, text.split("\r\n")))


def literal(text: str, search: str = "") -> Markup:
    """Escape a text, with its unusual whitespace and each occurrence of `search` marked."""
    return _inline(_pieces(shown_text(text), search, []))


def render_prose(text: str, search: str, stretches: Sequence[Stretch]) -> Markup:
    """Mark a text as `literal` does, style its Markdown and fold its reasoning.

    Args:
        text: A result of `shown_text`.
        stretches: Its parts, with their marks. Reasoning stays open if it never ends or holds what is searched for.
    """
    html = []
    for folds, group in groupby(_pieces(text, search, _spans(text, stretches)), lambda piece: piece.styles & FOLDS):
        pieces = list(group)
        content = _blocks(pieces)
        for title in folds:
            is_open = title != "reasoning" or any(MATCH in piece.styles for piece in pieces)
            content = Markup('<details class="reasoning"{}><summary>{}, {:,} characters</summary>{}</details>').format(
                Markup(' open="open"' if is_open else ""), title, sum(len(piece.text) for piece in pieces), content
            )
        html.append(content)
    return Markup().join(html)


def _spans(text: str, stretches: Sequence[Stretch]) -> Iterator[Span]:
    """The folds, and the Markdown of each stretch. A fold includes its line end, and ends an open fence."""
    end = 0
    for stretch in stretches:
        start = end + len(stretch.opening)
        first_mark = end if stretch.opening else start + len(stretch.text)
        for found in MARKDOWN.finditer(stretch.text):
            yield Span(start + found.start(), start + found.end(), str(found.lastgroup))
        end = start + len(stretch.text) + len(stretch.closing)
        is_mentioned = bool(stretch.opening or stretch.closing) and OPEN_SENTENCE.match(text, first_mark)
        if stretch.is_reasoning and not is_mentioned:
            title = "unfinished reasoning" if stretch.opening and not stretch.closing else "reasoning"
            yield Span(start - len(stretch.opening), end + text.startswith("\n", end), title)


def _matches(text: str, search: str) -> Iterator[Span]:
    """Case is folded as in the index of `rlhf browse`, which can lengthen a character: ß becomes ss."""
    folded = text.casefold()
    if search and search.casefold() in folded:
        ends = list(accumulate(len(character.casefold()) for character in text))
        last = 0
        for found in re.finditer(re.escape(search.casefold()), folded):
            start = max(last, bisect_right(ends, found.start()))
            last = bisect_left(ends, found.end()) + 1
            yield Span(start, last, MATCH)


def _pieces(text: str, search: str, spans: Iterable[Span]) -> Iterator[Piece]:
    """Cut a text wherever a style starts or ends."""
    spaces = (Span(found.start(), found.end(), "space") for found in UNUSUAL_SPACE.finditer(text))
    changes: defaultdict[int, set[str]] = defaultdict(set)
    for start, end, style in (*spans, *spaces, *_matches(text, search)):
        changes[start] ^= {style}
        changes[end] ^= {style}
    styles = frozenset[str]()
    for start, end in pairwise(sorted({0, len(text), *changes})):
        styles ^= changes[start]
        yield Piece(text[start:end], styles)


def _blocks(pieces: Iterable[Piece]) -> Markup:
    return Markup().join(
        Markup('<p class="{}">{}</p>').format(" ".join(sorted(kinds)) or "prose", _inline(group))
        for kinds, group in groupby(pieces, lambda piece: piece.styles & BLOCKS)
    )


def _inline(pieces: Iterable[Piece]) -> Markup:
    """No attribute comes from the text."""
    html = []
    for text, styles in pieces:
        content = escape(text).replace("\r", Markup("&#13;"))  # which a browser would otherwise drop
        if classes := sorted(styles - BLOCKS - FOLDS - {MATCH}):
            content = Markup('<span class="{}">{}</span>').format(" ".join(classes), content)
        html.append(Markup("<mark>{}</mark>").format(content) if MATCH in styles else content)
    return Markup().join(html)

"""Markdown as HTML in which nothing that was written is hidden, and nothing loads or runs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import cache

from markdown_it import MarkdownIt
from markdown_it.token import Token
from markupsafe import Markup, escape

from rlhf_cli.errors import visible

# What these rules would interpret stays as it was written: a link shows its target, LaTeX keeps its backslashes, and a
# line keeps its indentation.
LITERAL_RULES = ("link", "image", "autolink", "reference", "entity", "escape", "newline")
SYNTAX = re.compile(r"[\s#*_`~>|:=+.)\\-]+")
OPERAND_END = re.compile(r"[0-9A-Za-z)\]]\Z")
TABLE_ROWS = re.compile(r"^ *\|.*\n *\|", re.MULTILINE)
ALIGNMENTS = {"text-align:right": "right", "text-align:center": "center"}
# A heading of a response is not one of the page.
FIXED_HTML = {
    "heading_open": '<p class="heading" dir="auto">',
    "heading_close": "</p>",
    "table_open": '<div class="table"><table>',
    "table_close": "</table></div>",
    "list_item_close": "</div></li>",
    "hr": "<hr/>",
}


def literal(text: str, search: str = "") -> Markup:
    """Escape a text, with its control characters made visible and each occurrence of `search` marked."""
    pieces = re.split(f"({re.escape(search)})", text, flags=re.IGNORECASE) if search else [text]
    return Markup().join(
        Markup("<mark>{}</mark>").format(visible(piece)) if index % 2 else escape(visible(piece))
        for index, piece in enumerate(pieces)
    )


def render_prose(text: str, search: str = "") -> Markup:
    """Render Markdown. A text of which the parser would drop something, such as a surplus cell, is not formatted."""
    source = visible(text)
    tokens = list(_flattened(_parser().parse(source), source.split("\n")))
    kept = SYNTAX.sub("", "".join(token.info + token.content for token in tokens))
    if tokens and (not kept or kept != SYNTAX.sub("", source)):
        return Markup("{}{}</p>").format(_paragraph_start(source), literal(text, search))
    return Markup().join(_html(token, search) for token in tokens)


@cache
def _parser() -> MarkdownIt:
    return MarkdownIt("commonmark", {"html": False}).enable("table").disable(LITERAL_RULES)


def _flattened(blocks: Sequence[Token], lines: Sequence[str]) -> Iterator[Token]:
    """The tokens in reading order. Outside lists and quotes, blocks get back the indentation that the parser strips."""
    for token in blocks:
        if token.type == "inline":
            yield from _without_false_emphasis(token.children or [])
        elif token.type == "code_block" and token.level == 0 and token.map:
            yield token.copy(content="\n".join(lines[slice(*token.map)]))
        elif token.type == "paragraph_open" and token.map:
            yield token.copy(meta={"source": "\n".join(lines[slice(*token.map)])})
        else:
            yield token
        if token.type == "paragraph_open" and token.level == 0 and token.map:
            first_line = lines[token.map[0]]
            yield Token("text", "", 0, content=first_line.removesuffix(first_line.lstrip()))


def _without_false_emphasis(tokens: Sequence[Token]) -> Iterator[Token]:
    """The marks of `2*3*4` and `__init__` are text."""
    are_text = []
    text_before = ""
    for token in tokens:
        if token.nesting == 1:
            are_text.append("_" in token.markup or OPERAND_END.search(text_before) is not None)
        is_text = token.nesting != 0 and are_text[-1]
        if token.nesting == -1:
            are_text.pop()
        yield Token("text", "", 0, content=token.markup) if is_text else token
        text_before = token.content or text_before


def _paragraph_start(source: str) -> Markup:
    """A table that is not valid Markdown keeps its columns by a monospaced font."""
    return Markup('<p class="aligned">' if TABLE_ROWS.search(source) else '<p dir="auto">')


def _html(token: Token, search: str) -> Markup:
    """No attribute comes from the text."""
    if token.hidden:  # the paragraph of a list item without blank lines
        return Markup()
    if token.type in FIXED_HTML:
        return Markup(FIXED_HTML[token.type])
    content = literal(token.content, search)
    match token.type:
        case "text":
            return content
        case "paragraph_open":
            return _paragraph_start(token.meta["source"])
        case "code_inline":
            return Markup("<code>{}</code>").format(content)
        case "fence" | "code_block":
            info = Markup('<span class="label">{}</span>').format(literal(token.info, search)) if token.info else ""
            return Markup("<pre>{}<code>{}</code></pre>").format(info, content)
        case "list_item_open":  # the browser's markers would renumber the items, and cut off a year
            return Markup("<li><span>{}{}</span><div>").format(token.info, token.markup)
        case "th_open" | "td_open" if alignment := ALIGNMENTS.get(str(token.attrGet("style"))):
            return Markup('<{} class="{}">').format(token.tag, alignment)
    return Markup("<{}>" if token.nesting == 1 else "</{}>").format(token.tag)

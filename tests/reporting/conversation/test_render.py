"""The renderer hides nothing that was written, and lets none of it become markup."""

import random
import re
from xml.etree import ElementTree

import pytest

from rlhf_cli.reporting.conversation import render_conversation, render_response

# Each @ becomes a word that occurs nowhere else.
PIECES = (
    *("@", "**@**", "*@*", "`@`", "# @", "> @", "- @", "7. @", "    @", "\t@", "---", "&@;", "\\(@\\)", "\x1b@\u202e"),
    *("```", "````", "~~~", "```@ @", "```@ @``` @", "   ```@", "```\n@\n```"),
    *("<script>@</script>", "<img src=@ onerror=@>", "<!-- @ -->", '"><a href="@">', "</div></pre>@", "<style>@"),
    *("[@](http://@ '@')", "![@](http://@)", "[@]: http://@", "[@][@]", "<http://@>", "[@](javascript:@)"),
    *("|@|@|\n|-|-:|\n|@|@|", "|@|\n|:-:|\n|@|@|@|", "|@|@|", ">" * 30 + " @", "- " * 30 + "@"),
    *("<think>", "</think>", "<think>@</think>", "[THINK]@"),
)
TAGS = {"div", "span", "p", "pre", "code", "samp", "details", "summary", "strong", "em", "mark", "hr"}
TAGS |= {"ul", "ol", "li", "blockquote", "table", "thead", "tbody", "tr", "th", "td"}
WORD = re.compile(r"w[0-9]+x")


def parsed(markup):
    return ElementTree.fromstring(markup)


def texts(markup, path):
    return ["".join(element.itertext()) for element in parsed(markup).iterfind(f".//{path}")]


def random_text(rng):
    template = "".join(rng.choice(PIECES) + rng.choice(("", " ", "\n", "\n", "\n\n")) for _ in range(rng.randint(1, 8)))
    return re.sub("@", lambda found: f"w{found.start()}x", template)


@pytest.mark.parametrize("render", [render_response, render_conversation])
def test_every_word_is_shown_and_none_becomes_markup(render):
    rng = random.Random(0)
    for _ in range(1000):
        text = random_text(rng)
        markup = render(text, rng.choice(("", "w", "<")))
        (formatted,) = texts(markup, "div[@class='formatted']")
        assert WORD.findall(formatted) == WORD.findall(text), text
        escaped = text.replace("\x1b", r"\x1b").replace("\u202e", r"\u202e")
        assert texts(markup, "div[@class='raw']") == [escaped]
        for element in parsed(markup).iter():
            assert element.tag in TAGS, text
            assert set(element.attrib) <= {"class", "dir", "open"}, text
            assert not WORD.search(" ".join(element.attrib.values())), text


@pytest.mark.parametrize(
    "text",
    [
        "2*3*4 and 2**3**4",
        "__init__ and _private_",
        r"\(\frac{1}{2}\) &amp; \[x\]",
        "[the docs](http://elsewhere) ![](http://pixel)",
        "  def f():\n      return 1",
        "    if x:\n        return 1",
        "|a|\n|-|\n|1|✓|",
        ">",
        "```",
    ],
)
def test_text_that_markdown_would_change_is_shown_as_written(text):
    assert texts(render_response(text), "div[@class='formatted']") == [text]


def test_code_tables_and_numbers_keep_their_layout():
    markup = render_response("````md\n```\n  x\n````\n\n|a|b|\n|-|-:|\n|1|**2**|\n\n2024. c\n3) d\n+ e\n- f")
    assert texts(markup, "pre/code") == ["```\n  x\n"]
    assert texts(markup, "td[@class='right']/strong") == ["2"]
    assert texts(markup, "li/span") == ["2024.", "3)", "+", "-"]


@pytest.mark.parametrize("table", ["| a |\n|-|-|\n| 1 | 2 |", "| a |\n|-|\n| 1 | 2 |"])
def test_a_malformed_table_keeps_its_columns(table):
    assert texts(render_response(table), "p[@class='aligned']") == [table]


def test_a_fence_ends_with_its_turn():
    markup = render_conversation([{"role": "user", "content": "```\ncode"}, {"role": "assistant", "content": "Yes"}])
    assert texts(markup, "span[@class='label role']") == ["user", "assistant"]
    assert (texts(markup, "pre"), texts(markup, "p")) == (["code"], ["Yes"])


@pytest.mark.parametrize(
    ("response", "search", "is_open"),
    [
        ("<think>hmm</think>4", "", False),
        ("hmm</think>4", "", False),
        ([{"role": "assistant", "reasoning_content": "hmm", "content": "4"}], "", False),
        ("<think>hmm</think>4", "HMM", True),
        ("4<think>hmm", "", True),
    ],
)
def test_reasoning_is_folded_unless_it_is_unfinished_or_searched(response, search, is_open):
    markup = render_response(response, search)
    assert (texts(markup, "details/p"), texts(markup, "div/p")) == (["hmm"], ["4"])
    assert ("open" in parsed(markup).find(".//details").attrib) == is_open


def test_tool_calls_and_results_are_shown_as_such():
    call = {"function": {"name": "add", "arguments": {"a": 1}}}
    markup = render_response(
        [{"role": "assistant", "tool_calls": [call]}, {"role": "tool", "name": "add", "content": "*1*"}]
    )
    assert texts(markup, "span") == ["assistant", "tool call", "result of add"]
    assert texts(markup, "samp") == ["add(a=1)", "*1*"]

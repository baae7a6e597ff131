"""The renderer hides nothing that was written, and lets none of it become markup."""

import random
from xml.etree import ElementTree

import pytest

from rlhf_cli.reporting.conversation import render_conversation, render_response
from tests.support.random_texts import random_text

TAGS = {"div", "span", "p", "details", "summary", "mark"}
CLASSES = {"conversation", "window", "turn", "formatted", "reasoning", "prose", "fence", "table"}
CLASSES |= {"heading", "code", "strong", "emphasis", "space"}


def parsed(markup):
    return ElementTree.fromstring(markup)


def texts(markup, path):
    return ["".join(element.itertext()) for element in parsed(markup).iterfind(f".//{path}")]


@pytest.mark.parametrize("render", [render_response, render_conversation])
def test_every_character_is_shown_and_none_becomes_markup(render):
    rng = random.Random(0)
    for _ in range(1000):
        text = random_text(rng)
        start = rng.randrange(len(text))
        search = text[start : start + rng.randrange(12)]
        markup = render(text, search)
        assert "".join(texts(markup, "p")) == text
        assert search.casefold() in "".join(texts(markup, "mark")).casefold(), text
        for element in parsed(markup).iter():
            assert element.tag in TAGS, text
            assert set(element.attrib) <= {"class", "open"}, text
            assert set(element.get("class", "").split()) <= CLASSES, text


@pytest.mark.parametrize(
    ("text", "styled"),
    [
        ("# One\n**two** *three* `*4*`", ["heading # One", "strong **two**", "emphasis *three*", "code `*4*`"]),
        ("是**四**个", ["strong **四**"]),
        (r"COUNT(*), COUNT(*), 2*3*4, 2**3**4, 长*宽*高, $x^*$, $f(x^*)$, src/**/*.py, lib/**/*.js", []),
        ("a\n````md\n```\n**x**\n````\nb", ["fence ````md\n```\n**x**\n````\n"]),
        ("```\r\nx\r\n```\r\nb", ["fence ```\r\nx\r\n```\r\n"]),
        ("|x|\n\n| a |\n|-|-|\nb", ["table | a |\n|-|-|\n"]),
        ("a  \nb\n\n\n        c", []),
        ("Yes." + "\n" * 60 + " " * 200, ["space " + "\n" * 60 + " " * 200]),
        ("a\n\n\n\nb     \nc\u200bd ", ["space \n\n\n\n", "space      \n", "space \u200b", "space  "]),
    ],
)
def test_styles(text, styled):
    elements = parsed(render_response(text)).iterfind(".//div[@class='formatted']//*")
    assert [f"{each.get('class')} {each.text}" for each in elements if each.get("class") != "prose"] == styled


@pytest.mark.parametrize(
    ("text", "search", "marked"),
    [
        ("It is **42**.", "is **4", ["is ", "**4"]),
        ("Straße, straße!", "STRASSE", ["Straße", "straße"]),
        ("a\x1bb", r"\x1b", [r"\x1b"]),
    ],
)
def test_a_search_marks_what_is_shown(text, search, marked):
    assert texts(render_response(text, search), "mark") == marked


def test_a_fence_ends_with_its_turn_or_its_reasoning():
    response = {"role": "assistant", "content": "<think>\n```\nx</think>Yes"}
    markup = render_conversation([{"role": "user", "content": "```\ncode"}, response])
    assert texts(markup, "span[@class='label role']") == ["user", "assistant"]
    assert texts(markup, "p[@class='fence']") == ["```\ncode", "```\nx"]


@pytest.mark.parametrize(
    ("response", "search", "folded", "is_open"),
    [
        ("<think>hmm</think>\n4", "", "<think>hmm</think>\n", False),
        ("hmm</think>4", "", "hmm</think>", False),
        ([{"role": "assistant", "reasoning_content": "hmm", "content": "4"}], "", "hmm", False),
        ("<think>hmm</think>4", "HMM", "<think>hmm</think>", True),
        ("4<think>hmm", "", "<think>hmm", True),
    ],
)
def test_reasoning_is_folded_unless_it_is_unfinished_or_searched(response, search, folded, is_open):
    markup = render_response(response, search)
    assert (texts(markup, "details/p"), texts(markup, "div/p")) == ([folded], ["4"])
    assert ("open" in parsed(markup).find(".//details").attrib) == is_open


@pytest.mark.parametrize("text", ["The tag </think> ends it.", "Use <think> and </think>.", "请用</think>结束"])
def test_a_sentence_that_mentions_a_mark_is_not_folded(text):
    assert texts(render_response(text), "div/p") == [text]


def test_tool_calls_and_results_are_shown_as_such():
    call = {"function": {"name": "add", "arguments": {"a": 1}}}
    markup = render_response(
        [{"role": "assistant", "tool_calls": [call]}, {"role": "tool", "name": "add", "content": "*1*"}]
    )
    assert texts(markup, "span") == ["assistant", "tool call", "result of add"]
    assert texts(markup, "samp") == ["add(a=1)", "*1*"]

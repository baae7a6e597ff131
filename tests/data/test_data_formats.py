"""Raw rows -> typed rows: detection, parsing, and what supervised training takes from each."""

from __future__ import annotations

import json
from contextlib import nullcontext
from typing import Any

import pytest

from rlhf_cli.data.parse.formats import detect_format, parse_row, refuse_misreadings, to_training
from rlhf_cli.data.rows import (
    DOCUMENT,
    DialogueRow,
    LabelledRow,
    Message,
    PairRow,
    PromptRow,
    RankedRow,
    Row,
    RowError,
    TextRow,
    drop_reason,
    row_digest,
)
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import FilterConfig
from tests.support.conversations import without_marks

AT = "a.jsonl:7"
HH = "\n\nHuman: q1\n\nAssistant: a1\n\nHuman: q2\n\nAssistant: "
FIRST = "\n\nHuman: q\n\nAssistant: a"
TURNS = [{"role": "user", "content": "q"}, {"role": "assistant", "content": "a"}]
WORSE = [{"role": "User ", "content": "q"}, {"role": "Assistant", "content": "b"}]


def user(text: str) -> Message:
    return Message("user", text)


def says(text: str) -> Message:
    return Message("assistant", text)


Q, A, B, BRIEF = user("q"), says("a"), says("b"), Message("system", "s")


def parse(values: dict[str, Any], kind: str | None = None) -> Any:
    row = Row(values, AT, kind)
    return parse_row(row, detect_format(row))


def ranked(answers: str, *ranks: float) -> RankedRow:
    return RankedRow((Q,), tuple(answers), ranks, AT)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"text": "x", "by": 1}, TextRow("x", AT, {"by": 1})),
        ({"text": "x", "type": DOCUMENT}, TextRow("x", AT, {}, True)),
        ({"text": "###Human: q###Assistant: a"}, TextRow("###Human: q###Assistant: a", AT)),
        ({"text": HH + " a2 \n"}, DialogueRow((user("q1"), says("a1"), user("q2"), says("a2")), AT)),
        ({"input": "q", "output": "a", "type": "text2text"}, DialogueRow((Q, A), AT, {}, 1)),
        ({"prompt": "q", "completion": "a", "id": 3}, DialogueRow((Q, A), AT, {"id": 3}, 1)),
        ({"question": "q", "answer": "a", "system": "s"}, DialogueRow((BRIEF, Q, A), AT, {}, 2)),
        ({"prompt": TURNS[:1], "completion": TURNS[1:]}, DialogueRow((Q, A), AT, {}, 1)),
        ({"messages": TURNS, "prompt": "q"}, DialogueRow((Q, A), AT, {"prompt": "q"})),
        ({"conversation_id": 1, "system": "s", "messages": TURNS},
         DialogueRow((BRIEF, Q, A), AT, {"conversation_id": 1})),
        ({"conversations": [{"from": "system", "value": "s"}, {"from": "human", "value": "q"}]},
         DialogueRow((BRIEF, Q), AT)),
        # LMFlow's old reward data declares text_only
        ({"positive": "x", "negative": "y", "type": "text_only"}, PairRow(None, "x", "y", None, AT)),
        ({"prompt": "q", "chosen": "a", "rejected": "b", "margin": "0.5", "type": "paired_text_to_text"}, 0.5),
        ({"chosen": TURNS, "rejected": WORSE}, None),
        ({"prompt": "q", "chosen": TURNS, "rejected": WORSE}, None),
        ({"chosen": {"messages": TURNS}, "rejected": {"messages": WORSE}}, None),
        ({"prompt": "q", "chosen": TURNS[1:], "rejected": WORSE[1:]}, None),
        ({"chosen": FIRST, "rejected": FIRST[:-1] + "b"}, None),
        ({"prompt": "q", "responses": ["x", "y", "z"], "ranks": [2, 1, 3]}, ranked("xyz", 2, 1, 3)),
        # none above y; y above x and z, which tie
        ({"prompt": "q", "responses": ["x", "y", "z"], "scores": [0.5, 2, 0.5]}, ranked("xyz", 2, 1, 2)),
        ({"input": "q", "output": [{"text": "x", "score": 0}, {"text": "y", "score": 1}]}, ranked("xy", 2, 1)),
        ({"text": "x", "label": 1}, LabelledRow("x", 1, AT)),
        ({"text": "x", "label": 1, "type": "text_only"}, TextRow("x", AT, {"label": 1})),
        ({"sample": "x", "sentiment": "sad"}, LabelledRow("x", "sad", AT)),
        ({"prompt": "q", "reference": "r"}, PromptRow((Q,), AT, {"reference": "r"})),
        ({"prompt": "\n\nHuman: q\n\nAssistant:"}, PromptRow((Q,), AT)),
        # as the makers of popular sets write them: Alpaca, Dolly, SlimOrca, UltraFeedback, HH with its answers apart
        ({"instruction": "q", "input": "x", "output": "a"},
         DialogueRow((user("q\n\nx"), says("a")), AT, {"input": "x"}, 1)),
        ({"instruction": "q", "context": "", "response": "a"}, DialogueRow((Q, A), AT, {"context": ""}, 1)),
        ({"instruction": "q", "context": "x", "response": "a"},
         DialogueRow((user("q\n\nx"), says("a")), AT, {"context": "x"}, 1)),
        ({"question": "q\nx", "context": "x", "answer": "a"},
         DialogueRow((user("q\nx"), says("a")), AT, {"context": "x"}, 1)),  # which is there already
        ({"instruction": "a vowel?", "input": "e", "output": "a"},
         DialogueRow((user("a vowel?\n\ne"), says("a")), AT, {"input": "e"}, 1)),
        ({"prompt": "q", "response": '[{"from": "x"}]'}, DialogueRow((Q, says('[{"from": "x"}]')), AT, {}, 1)),
        ({"system_prompt": "s", "question": "q", "response": "a"}, DialogueRow((BRIEF, Q, A), AT, {}, 2)),
        ({"system": "other", "messages": [{"role": "system", "content": "s"}, *TURNS]},
         DialogueRow((BRIEF, Q, A), AT, {"system": "other"})),
        ({"prompt": "q", "messages": TURNS, "chosen": TURNS, "rejected": WORSE}, {"messages": TURNS}),
        ({"prompt": FIRST[:-1], "chosen": " a", "rejected": "b"}, None),
        ({"prompt": "\n\nHuman: q", "chosen": "a", "rejected": "b"}, None),
        ({"system": "s", "prompt": FIRST[:-1], "response": "a"}, DialogueRow((BRIEF, Q, A), AT, {}, 2)),
        ({"messages": TURNS[:1], "chosen": "a", "rejected": "b"}, None),
        ({"messages": TURNS, "chosen": TURNS[1], "rejected": WORSE[1]}, None),
        ({"prompt": FIRST[2:-1], "response": " a"}, DialogueRow((Q, A), AT, {}, 1)),
        ({"text": FIRST[2:]}, DialogueRow((Q, A), AT)),
        # Nectar and UltraFeedback
        ({"prompt": FIRST[:-1], "answers": [{"answer": "x", "rank": 2.0}, {"answer": " y", "rank": 1.0}]},
         RankedRow((Q,), ((says("x"),), (says("y"),)), (2, 1), AT)),
        ({"instruction": "q", "completions": [{"response": a, "overall_score": ord(a)} for a in "xy"]},
         ranked("xy", 2, 1)),
        # lists in the cells of a table, as pandas and as JSON write them, and a text in parts
        ({"messages": str(TURNS)}, DialogueRow((Q, A), AT)),
        ({"messages": json.dumps(TURNS)}, DialogueRow((Q, A), AT)),
        ({"messages": [{"role": "user", "content": [{"text": "q"}]}, TURNS[1]]}, DialogueRow((Q, A), AT)),
    ],
)  # fmt: skip
def test_formats(values: dict[str, Any], expected: Any) -> None:
    """type: as the file declares it. expected: the row; or the margin, or further columns, of a pair of q with the
    answers a and b."""
    if expected is None or isinstance(expected, float):
        expected = PairRow((Q,), (A,), (B,), expected, AT)
    elif isinstance(expected, dict):
        expected = PairRow((Q,), (A,), (B,), None, AT, expected)
    found = parse({name: value for name, value in values.items() if name != "type"}, values.get("type"))
    assert without_marks(found) == expected


@pytest.mark.parametrize(
    ("values", "kind", "words"),
    [
        ({"text": "x", "chosen": "x", "rejected": "y"}, None, "text, chosen, rejected fit text_only and paired"),
        ({"prompt": "x", "response": "y", "messages": TURNS}, None, "fit text2text and conversation"),
        ({"passage": "x", "mood": "happy"}, "float_only", "cannot detect the format from the columns passage, mood"),
        ({"passage": "x"}, None, "text2text: prompt or instruction or question or query or input + response or"),
        ({"responses": ["x", "y"], "prompt_id": 1}, None, "cannot detect"),  # answers without ranks or scores
        ({"sample": "x"}, None, "cannot detect"),  # a text beside a label only
    ],
)
def test_ambiguous_and_unknown_columns_are_explained(values: dict[str, Any], kind: str | None, words: str) -> None:
    with pytest.raises(DataError) as caught:
        detect_format(Row(values, AT, kind))
    assert words in str(caught.value)
    assert str(caught.value).startswith(f"{AT}: ")


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        # Dahoas/full-hh-rlhf
        ({"prompt": FIRST[:-1], "response": "a", "chosen": "a", "rejected": "b"},
         PairRow((Q,), (A,), (B,), None, AT, {"response": "a"})),
        ({"prompt": "x", "text": FIRST}, DialogueRow((Q, A), AT, {"prompt": "x"})),
        ({"text": "x", "chosen": FIRST, "rejected": FIRST[:-1] + "b"},
         PairRow((Q,), (A,), (B,), None, AT, {"text": "x"})),
        ({"prompt": FIRST[:-1]}, PromptRow((Q,), AT)),
    ],
)  # fmt: skip
def test_hh_as_asked_for(values: dict[str, Any], expected: Any) -> None:
    assert without_marks(parse_row(Row(values, AT), "hh")) == expected


def test_lists_in_the_cells_of_a_table() -> None:
    row = Row(
        {"prompt": "q", "chosen": str(TURNS), "rejected": str(WORSE).replace("User ", "user")},
        "a.csv:2",
        storage="table",
    )
    found = parse_row(row, detect_format(row))
    assert (found.prompt, found.chosen, found.rejected) == ((Q,), (A,), (B,))


def test_hh_pairs() -> None:
    names = {"user": "\n\nHuman: ", "assistant": "\n\nAssistant: "}
    for chosen, rejected, prompt_length in [
        (HH + "x", HH + "x", 3),
        (HH + "x", "\n\nHuman: q1\n\nAssistant: b1\n\nHuman: q2\n\nAssistant: x", 1),
        # the user goes on differently: the last place where both let the assistant speak is the first turn
        (FIRST + "\n\nHuman: x\n\nAssistant: b", FIRST + "\n\nHuman: y\n\nAssistant: c", 1),
        # as in the real data: two assistant turns in a row, an empty answer
        (FIRST + "\n\nAssistant: b", FIRST + "\n\nAssistant: c", 2),
        ("\n\nHuman: q\n\nAssistant:", "\n\nHuman: q\n\nAssistant: y", 1),
    ]:
        row = parse({"chosen": chosen, "rejected": rejected})
        assert len(row.prompt) == prompt_length
        for side, text in ((row.chosen, chosen), (row.rejected, rejected)):
            assert side[0].role == "assistant"
            assert "".join(names[m.role] + m.content for m in row.prompt + side).strip() == text.strip()


@pytest.mark.parametrize(
    ("format", "values", "words"),
    [
        ("text_only", {"txt": "x"}, "field 'text' is missing: its columns are txt"),
        ("text_only", {"text": None}, "field 'text' is null"),
        ("text_only", {"text": [5]}, "field 'text' is not text: got [5]"),
        ("text2text", {"prompt": "q", "output": float("nan")}, "field 'output' is not text: got nan"),
        ("conversation", {"messages": []}, "field 'messages' is not a list of messages"),
        ("conversation", {"messages": [{"role": "judge", "content": "x"}]}, "message 1: got 'judge'; allowed: user, h"),
        ("conversation", {"messages": [{"role": "user", "content": None}]}, "without text: message 1: got None"),
        ("conversation", {"messages": [{"role": "assistant", "content": "", "tool_calls": [{}]}]}, "without a name"),
        ("conversation", {"messages": [TURNS[1] | {"weight": 0.5}]}, "other than 0 or 1: message 1: weight is 0.5"),
        ("conversation", {"messages": str(TURNS)[:-5]}, "saved as text and cannot be read; save the table"),
        ("conversation", {"messages": [{"role": "user", "content": [{"type": "image"}]}]}, "part that is not text"),
        ("paired", {"prompt": None, "chosen": "x", "rejected": "y"}, "field 'prompt' is null"),
        ("paired", {"chosen": "x", "rejected": "y", "margin": "much"}, "field 'margin' is not a number: got 'much'"),
        ("paired", {"chosen": "x", "rejected": "y", "margin": float("inf")}, "not a finite number"),
        ("paired", {"chosen": TURNS[:1], "rejected": TURNS[:1]}, "share no prompt"),
        ("hh", {"chosen": "x", "rejected": HH}, "field 'chosen' is not an HH"),
        ("ranked", {"prompt": "q", "responses": ["x"], "ranks": [1]}, "not a list of two or more"),
        ("ranked", {"prompt": "q", "responses": ["x", "y"], "ranks": [1]}, "differ in number: 2 and 1"),
        ("ranked", {"prompt": "q", "responses": ["x", "y"], "ranks": [1, "b"]}, "not a list of numbers"),
        ("ranked", {"prompt": "q", "responses": ["x", "y"], "ranks": [1, float("nan")]}, "is not a list of numbers"),
        ("ranked", {"prompt": "q", "responses": ["x", None], "ranks": [1, 2]}, "not all text"),
        ("labelled", {"text": "x", "label": [1]}, "neither text nor a number"),
    ],
)
def test_bad_rows_name_row_field_and_reason(format: str, values: dict[str, Any], words: str) -> None:
    with pytest.raises(RowError) as caught:
        parse_row(Row(values, AT), format)
    assert words in str(caught.value)
    assert str(caught.value).startswith(f"{AT}: {caught.value.reason}")


def test_what_training_takes() -> None:
    """docs/topics/data.md shows more."""
    assert to_training(parse({"messages": [*TURNS, TURNS[0]]})) == DialogueRow((Q, A), AT)  # no question left open
    pair = to_training(parse({"chosen": HH + "x", "rejected": HH + "y"}))
    assert without_marks(pair) == DialogueRow((user("q1"), says("a1"), user("q2"), says("x")), AT, num_context=3)
    with pytest.raises(DataError, match=r"a\.jsonl:7: .* data\.row_format='\{text\}\{label\}'"):
        to_training(LabelledRow("x", 1, AT))
    with pytest.raises(DataError, match=r"no response to train on.* data\.columns"):
        to_training(PromptRow((Q,), AT))


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"prompt": "q", "completion": "a", "label": 0}, "'label' is 0.*kto_tag=label"),
        ({"text": "x", "role": "prompter", "parent_id": None}, "is one message of a tree"),
        ({"question": "q", "answer": "4", "solution": "2 + 2 = 4"}, "data.columns.response=solution"),
        ({"instruction": "q", "output": "print(1)", "prompt": "Do q:\nprint(1)"}, "has the answer in its prompt"),
        ({"prompt": "q", "completion": "a", "label": "physics"}, "'physics'.*yes or no.*format=text2text"),
        ({"prompt": "q", "completion": "a", "kto_tag": -1}, "'kto_tag' is -1"),
        ({"prompt": "q", "completion": "a", "label": "negative"}, "'negative'.*kto_tag=label"),
        ({"prompt": "q", "completion": "a", "label": 1}, None),
        ({"prompt": "q", "completion": "a", "label": None}, None),
        ({"text": "x", "role": "author"}, None),
        ({"instruction": "q", "output": "print(1)", "prompt": "Do q:"}, None),
        ({"instruction": "q", "output": "", "prompt": "Do q:"}, None),
        ({"question": "q", "response": "4", "solution": "4", "policy": "runs/sft", "sample": 0}, None),
    ],
)
def test_columns_that_make_an_answer_none_to_learn(values: dict[str, Any], words: str | None) -> None:
    """As the makers of KTO's, OASST's, LIMO's and Code Alpaca's files have them."""
    expected = pytest.raises(DataError, match=rf"a\.jsonl:7: .*{words}") if words else nullcontext()
    with expected:
        refuse_misreadings(parse(values))


def test_digest_of_equal_content_from_different_formats() -> None:
    """The numbers stand in run directories and checkpoints, so they may not change."""
    for values in (
        {"messages": TURNS}, {"prompt": "q", "response": "a"}, {"prompt": "q", "chosen": "a", "rejected": "b"},
    ):  # fmt: skip
        assert row_digest(to_training(parse(values))) == 0x877BAACA207F0812
    assert row_digest(TextRow("q")) == 0xFDB5001A200F2CCB
    assert row_digest(DialogueRow((user("qa"), says("")))) != row_digest(DialogueRow((Q, A)))
    assert row_digest(TextRow("q")) != row_digest(DialogueRow((Message("text", "q"), says(""))))


LINES = TextRow("short\n" + "y" * 44 + "\n.....")  # lengths 5, 44, 5: mean 18; 49 letters in 56 characters
GENERATED = TextRow("# Automatically generated by x\ncode")


def test_filters() -> None:
    for row, settings, reason in [
        (TextRow(" \n"), {}, "empty"),
        (LINES, {"max_mean_line_length": 18}, None),
        (LINES, {"max_mean_line_length": 17.9}, "mean line too long"),
        (LINES, {"max_line_length": 44}, None),
        (LINES, {"max_line_length": 43}, "line too long"),
        (LINES, {"min_alphanumeric_share": 49 / 56}, None),
        (LINES, {"min_alphanumeric_share": 0.876}, "too few letters and digits"),
        (GENERATED, {"drop_generated": True}, "generated file"),
        (TextRow("1\n2\n3\n4\n5\nautogenerated"), {"drop_generated": True}, None),
        (GENERATED, {}, None),
        (DialogueRow((Q, says(" "))), {}, "empty reply"),
        (DialogueRow((Q, A, Q, says("")), num_context=3), {}, "empty reply"),
        (DialogueRow((user("q" * 9), A)), {"max_line_length": 8}, "line too long"),
    ]:
        assert drop_reason(row, FilterConfig(**settings)) == reason, (row, settings)

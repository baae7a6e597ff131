"""Messages in the layouts of other tools, and cells as people fill them in."""

from __future__ import annotations

import json
import pickle
from typing import Any

import pytest

from rlhf_cli.data.parse.formats import (
    detect_format,
    normalize_columns,
    other_columns,
    parse_row,
    skip_reason,
    to_training,
)
from rlhf_cli.data.parse.layouts import standard_row
from rlhf_cli.data.parse.messages import parse_messages, parse_prompt, parse_tools
from rlhf_cli.data.rows import (
    Message,
    Row,
    RowError,
    drop_reason,
    exact_prompt_columns,
    plain_prompt,
    prompt_value,
    row_digest,
    split_response,
)
from rlhf_cli.options.schema import FilterConfig, SourceConfig

QUESTION = {"role": "user", "content": "q"}
RESPONSE = {"role": "assistant", "content": "a"}
Q = Message("user", "q")
A = Message("assistant", "a")
FUNCTION = {"name": "f", "arguments": {"x": 1}}
CALL = {"type": "function", "function": FUNCTION}
TOOL = {"type": "function", "function": {"name": "f"}}


def parse(values: dict[str, Any], storage: str = "plain") -> Any:
    row = normalize_columns(Row(values, "a:1", storage=storage))
    return parse_row(row, detect_format(row))


@pytest.mark.parametrize(
    "items",
    [
        [{"role": "assistant", "content": "a", "reasoning_content": "t", "tool_calls": [CALL, CALL]}],
        [{"role": "assistant", "content": "a", "thinking": "t", "tool_calls": json.dumps([FUNCTION, FUNCTION])}],
        [
            {"role": "assistant", "content": "a", "reasoning": "t", "function_call": FUNCTION},
            {"role": "tool_call", "content": json.dumps(FUNCTION)},
        ],
        [
            {"from": "gpt", "value": "a", "thinking": "t"},
            {"from": "function_call", "value": json.dumps([FUNCTION] * 2)},
        ],
        [
            {
                "role": "assistant",
                "content": [
                    {"type": "thinking", "thinking": "t"},
                    {"type": "text", "value": "a"},
                    {"type": "tool_call", "value": json.dumps(FUNCTION)},
                    {"type": "tool_use", "name": "f", "input": {"x": 1}},
                ],
            }
        ],
    ],
)
def test_layouts_of_one_response(items: list[Any]) -> None:
    assert parse_messages(items, "") == (Message("assistant", "a", "t", (CALL, CALL)),)


def test_results_exchanges_and_further_keys() -> None:
    result = Message("tool", '{"y": 2}', extra={"tool_call_id": "c"})
    assert parse_messages([{"role": "tool", "content": {"y": 2}, "tool_call_id": "c", "name": None}], "") == (result,)
    part = {"type": "tool_result", "tool_use_id": "c", "content": '{"y": 2}'}
    assert parse_messages([{"role": "user", "content": [part]}], "") == (result,)
    assert parse_messages([{"assistant": "a", "human": "q"}], "") == (Q, A)
    assert result.as_dict() == {"role": "tool", "content": '{"y": 2}', "tool_call_id": "c"}


@pytest.mark.parametrize(
    ("item", "reason"),
    [
        ({"from": "function_call", "value": "f(1)"}, "a tool call that is not valid JSON"),
        (RESPONSE | {"tool_calls": [{"name": "f", "arguments": "{"}]}, "tool arguments that are not a JSON object"),
        (QUESTION | {"reasoning_content": "t"}, "outside the assistant's messages"),
        (RESPONSE | {"train_detail": [{"train": False}]}, "loss flags for parts"),
        (RESPONSE | {"loss_scale": 2.0}, "a loss flag other than 0 or 1"),
        (RESPONSE | {"sample_weight": 0.5}, "an unknown loss flag"),
        ({"role": "user", "content": [{"type": "text", "text": "q"}, {"type": "image_url"}]}, "part that is not text"),
    ],
)
def test_what_cannot_be_represented_is_an_error(item: dict[str, Any], reason: str) -> None:
    with pytest.raises(RowError, match=rf"a:3: field 'messages' has .*{reason}.*: message 2") as caught:
        parse_messages([QUESTION, item], "a:3")
    assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)  # it comes from a worker process


def test_tools_columns() -> None:
    for value in ([TOOL], json.dumps([TOOL]), [json.dumps(TOOL)], '[{"name": "f"}]', str([TOOL])):
        assert parse_tools(value, "") == [TOOL]
    for value in (None, "", "[]", "a hammer", ["hammer"]):
        assert parse_tools(value, "") is None
    with pytest.raises(RowError, match="'tools' is not valid JSON"):
        parse({"prompt": "q", "tools": '[{"name": '})
    with pytest.raises(RowError, match="'chat_template_kwargs' is not an object"):
        parse({"prompt": "q", "chat_template_kwargs": "no thinking"})
    assert parse({"prompt": "q", "enable_thinking": "False"}).columns["chat_template_kwargs"] == {
        "enable_thinking": False
    }
    for tools, unused in (([TOOL], []), ("a hammer", ["tools"])):
        row = Row({"prompt": "q", "response": "a", "tools": tools}, "a:1")
        assert other_columns(row, "text2text", parse_row(row, "text2text")) == unused


def test_prompts_are_read_back_as_they_were_written() -> None:
    calling = Message("assistant", "", "t", (CALL,))
    for prompt in ((Q, calling, Message("tool", "2", extra={"name": "f"})), (Q, A._replace(is_prefill=True)), (Q, A)):
        assert parse_prompt(prompt_value(prompt), "") == prompt
        sample = {"prompt": plain_prompt(prompt), **exact_prompt_columns(prompt, {"tools": [TOOL], "id": 1})}
        assert parse(sample).prompt == prompt
        assert parse(sample).columns["tools"] == [TOOL]


def test_the_prompt_of_a_conversation() -> None:
    assert split_response(parse({"messages": [QUESTION, RESPONSE]})) == ((Q,), A)
    assert split_response(parse({"messages": [QUESTION, RESPONSE, QUESTION]})) == ((Q, A, Q), None)
    prefill = A._replace(is_prefill=True)
    assert split_response(parse({"messages": [QUESTION, RESPONSE | {"prefix": True}]})) == ((Q, prefill), None)
    completion = [{"role": "assistant", "tool_calls": [CALL]}, {"role": "tool", "content": "2"}, RESPONSE]
    assert split_response(parse({"prompt": [QUESTION], "completion": completion})) == ((Q,), A)


def test_history() -> None:
    earlier = (Message("system", "s"), Message("user", "h"), Message("assistant", "i"), Q)
    for history in ([["h", "i"]], "[['h', 'i']]", [{"from": "human", "value": "h"}, {"from": "gpt", "value": "i"}]):
        values = {"system": "s", "instruction": "q", "history": history}
        row = parse(values | {"output": "a"})
        assert (row.messages, row.num_context, row.columns) == ((*earlier, A), 0, {})
        assert parse(values | {"chosen": "a", "rejected": "b"}).prompt == earlier
    assert parse({"prompt": "q", "history": "Once upon a time"}).columns == {"history": "Once upon a time"}
    with pytest.raises(RowError, match="'history' is not a list of"):
        parse({"prompt": "q", "history": [["h"]]})


@pytest.mark.parametrize("row", [{"prompt": "q", "completion": "a"}, {"messages": [QUESTION, RESPONSE]}])
def test_sft_skips_the_undesirable_responses_of_kto_files(row: dict[str, Any]) -> None:
    for columns in ({"label": False}, {"label": "FALSE"}, {"kto_tag": 0}, *({"label": x} for x in ("No", "bad", "👎"))):
        assert "undesirable" in skip_reason(parse(row | columns))
    for columns in ({"label": True}, {"label": "physics"}, {"label": False, "policy": "runs/sft", "sample": 0}):
        assert skip_reason(parse(row | columns)) is None


def test_rows_that_differ_in_more_than_their_text() -> None:
    plain = {"messages": [QUESTION, RESPONSE, QUESTION, RESPONSE]}
    variants = [plain, plain | {"tools": [TOOL]}, plain | {"chat_template_kwargs": {"enable_thinking": False}}]
    for keys in ({"weight": 0}, {"thinking": "t"}, {"tool_calls": [CALL]}):
        variants.append({"messages": [QUESTION, RESPONSE | keys, QUESTION, RESPONSE]})
    assert len({row_digest(to_training(parse(values))) for values in variants}) == len(variants)
    pair = parse({"chosen": [QUESTION, RESPONSE | {"thinking": "t"}], "rejected": [QUESTION, RESPONSE]})
    assert (pair.chosen[0].reasoning, pair.rejected[0].reasoning) == ("t", None)
    untrained = parse({"messages": [QUESTION, RESPONSE | {"weight": 0}]})
    assert "loss flag" in drop_reason(untrained, FilterConfig())


def test_headers_in_any_case() -> None:
    clean = parse({"system_prompt": "s", "prompt": "q", "chosen": "a", "rejected": "b"})
    assert parse({"System Prompt": "s", "Prompt ": "q", "chosen": "a", "rejected": "b"}) == clean
    assert parse({"SYSTEM": "s", "prompt": "q", "Chosen": "a", "Rejected": "b"}) == clean
    assert parse({"prompt": "q", "response": "a", "Text": "x"}).columns == {"Text": "x"}
    assert parse({"prompt": "q", "Answer": "a"}).columns == {"Answer": "a"}


def test_numbers_where_text_is_expected() -> None:
    for value, text in ((7, "7"), (7.0, "7"), (4.5, "4.5"), (True, "true"), (0, "0")):
        row = parse({"instruction": "q", "input": value, "output": value})
        assert [message.content for message in row.messages] == [f"q\n\n{text}", text]
    assert parse({"prompt": "q", "chosen": 7, "rejected": 8}).chosen == (Message("assistant", "7"),)
    with pytest.raises(RowError, match="is a number"):
        parse({"chosen": 0, "rejected": 1})


def test_cells_of_a_table() -> None:
    pair = {"prompt": "q", "chosen": "a", "rejected": "b"}
    for cell, margin in (("0,5", 0.5), (" -1,25 ", -1.25), ("0,125", 0.125), ("", None)):
        assert parse(pair | {"margin": cell, "system": ""}, "table").margin == margin
    for cells, reason in (
        ({"margin": "1,250"}, "'margin' is ambiguous"),
        ({"prompt": " "}, "'prompt' is empty"),
        ({"chosen": "#REF!"}, "'chosen' is a spreadsheet error"),
    ):
        with pytest.raises(RowError, match=reason):
            parse(pair | cells, "table")


@pytest.mark.parametrize(
    ("values", "prompt"),
    [
        ({"problem": "p", "solution": "s"}, "p"),
        ({"Problem": "p", "Answer": "a"}, "p"),
        ({"problem": "p", "question": "q"}, None),
        ({"problem": "p", "text": "t"}, None),
        ({"problem": "p", "chosen": "a", "rejected": "b"}, None),
        ({"problem": "p", "messages": [{"role": "user", "content": "q"}]}, None),
    ],
)
def test_problem_is_the_prompt_only_of_rows_that_fit_no_format(values, prompt):
    assert standard_row(SourceConfig(), Row(values, "a:1")).values.get("prompt") == prompt


@pytest.mark.parametrize("key", ["loss_scale", "step_loss_mask", "loss_mask", "trainable", "masked"])
@pytest.mark.parametrize("value", [0, 1.0])
def test_the_loss_flags_of_other_trainers(key, value):
    (_, response) = parse_messages([QUESTION, RESPONSE | {key: value, "constraints": 2}], "")
    assert response.train == (bool(value) != (key == "masked"))
    assert response.extra == {"constraints": 2}


@pytest.mark.parametrize(
    ("flags", "is_trained"),
    [
        ((None, True, None), True),
        ((False, False, None), False),
        ((None, False, None), None),
        ((False, None, None), None),
        ((None, None, False), None),
    ],
)
def test_a_loss_flag_never_splits_a_turn(flags, is_trained):
    call = {"role": "tool_call", "content": json.dumps(FUNCTION)}
    items = [item | {"loss": flag} for item, flag in zip([RESPONSE, call, call], flags, strict=True)]
    if is_trained is None:
        with pytest.raises(RowError, match="loss flags for parts"):
            parse_messages(items, "")
        return
    (turn,) = parse_messages(items, "")
    assert (turn.content, turn.tool_calls, turn.train is not False) == ("a", (CALL, CALL), is_trained)

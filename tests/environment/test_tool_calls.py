"""Tool calls in every format: rendered ones are read back, and broken ones are reported rather than changed."""

from __future__ import annotations

import functools
import json
import random
import re

import pytest

from rlhf_cli.data.render.builtin_templates import CHATML_TOOLS
from rlhf_cli.data.render.renderer import ASKED, renderer_for
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.render.turns import render_turn
from rlhf_cli.data.rows import Message
from rlhf_cli.environment.calls import find_format, parse_turn
from rlhf_cli.errors import ModelError
from tests.support import chat_templates, tool_cases

END = "<|im_end|>"
PROPERTIES = {
    "code": {"type": "string"},
    "n": {"type": "integer", "nullable": True},
    "x": {"type": "number"},
    "flag": {"type": "boolean"},
    "rows": {"type": "array"},
    "options": {"type": "object"},
    "note": {"type": "string", "nullable": True},
    "anything": {},
}
TOOLS = [{"type": "function", "function": {"name": "run", "parameters": {"type": "object", "properties": PROPERTIES}}}]

NAME = "{{ call.function.name }}"
ARGUMENTS = "{{ call.function.arguments | tojson }}"
FUNCTION = "{{ call.function | tojson }}"
GEMMA_VALUE = (
    '{% macro show(v) %}{% if v is string %}<|"|>{{ v }}<|"|>{% elif v is mapping %}{{ "{" }}'
    '{% for k in v %}{{ k }}:{{ show(v[k]) }}{{ "" if loop.last else "," }}{% endfor %}}'
    "{% elif v is sequence %}[{% for item in v %}{{ show(item) }}"
    '{{ "" if loop.last else "," }}{% endfor %}]{% elif v is boolean %}{{ v | tojson }}{% else %}{{ v }}{% endif %}'
    "{% endmacro %}"
)


def each(argument):
    return "{% for key, value in call.function.arguments.items() %}" + argument + "{% endfor %}"


def grouped(call):
    first = "{% if loop.first %}<｜tool▁calls▁begin｜>{% endif %}"
    last = "{% if loop.last %}<｜tool▁calls▁end｜>{% endif %}"
    return f"{first}<｜tool▁call▁begin｜>{call}<｜tool▁call▁end｜>{last}"


CALLS = {
    "chatml_tools": None,
    "json": f"<tool_call>{FUNCTION}</tool_call>",
    "function": f"<tool_call>\n<function={NAME}>\n"
    + each("<parameter={{ key }}>\n{{ value }}\n</parameter>\n")
    + "</function>\n</tool_call>",
    "arg_key": f"<tool_call>{NAME}\n"
    + each("<arg_key>{{ key }}</arg_key><arg_value>{{ value if value is string else value | tojson }}</arg_value>")
    + "</tool_call>",
    "gemma": f"<|tool_call>call:{NAME}" + "{{ show(call.function.arguments) }}<tool_call|>",
    "mistral": f"[TOOL_CALLS]{NAME}[ARGS]{ARGUMENTS}",
    "mistral_list": f"[TOOL_CALLS] [{FUNCTION}]",
    "deepseek": grouped(f"{NAME}<｜tool▁sep｜>{ARGUMENTS}"),
    "deepseek_block": grouped(f"function<｜tool▁sep｜>{NAME}\n```json\n{ARGUMENTS}\n```"),
    "bare": FUNCTION,
    "harmony": f" to=functions.{NAME}<|channel|>commentary json<|message|>{ARGUMENTS}",
    "own_json": f"<call>{FUNCTION}</call>",
    "own_tags": f"<call to={NAME}><args>" + each("<arg is={{ key }}>{{ value }}</arg>") + "</args></call>",
}
NAMED = {"function": {"name": "{name}", "arguments": "{content}"}}
RESPONSE_FIELDS = {
    "own_json": {"open": "<call>", "content": "json", "transform": {"function": "{content}"}},
    "own_tags": {
        "open_pattern": r"<call to=(?P<name>[^>]+)>",
        "content": "xml-inline",
        "content_args": {
            "tag_pattern": r"<arg is=(?P<key>[^>]+)>(?P<value>.*?)</arg>",
            "value_parser": {"name": "json", "args": {"allow_non_json": True}},
        },
        "transform": NAMED,
    },
}
ONE_CALL_PER_TURN = ("bare", "harmony")
WITH_THINK = [name for name in CALLS if name != "harmony"]
MARKS = ["</think>", "<think>", "</tool_call>", "<tool_call>", "<tool_call|>", "[TOOL_CALLS]", "</function>", "```"]
TEXTS = ["12", "None", "true", "[1]", '"q"', " a\n", "\n", "é😀", "\\n", "{a:None}", "'", "}", "x = 1", *MARKS]


@functools.cache
def model(name, template="keeps"):
    """The renderer and the detected format of a chat template that renders calls in this way."""
    jinja = CHATML_TOOLS
    if CALLS[name] is not None:
        jinja = GEMMA_VALUE + chat_templates.TEMPLATES[template].replace(CALLS["own_json"], CALLS[name])
    tokenizer = chat_templates.with_template(jinja)
    if name in RESPONSE_FIELDS:
        fields = {
            "thinking": {"open": "<think>", "close": "</think>"},
            "tool_calls": RESPONSE_FIELDS[name] | {"close": "</call>", "repeats": True},
            "content": {"close": END},
        }
        tokenizer.response_template = {"start_anchor": "<|im_start|>assistant\n", "fields": fields}
    renderer = renderer_for(resolve_template("tokenizer", None, tokenizer), tokenizer.special_tokens_map)
    return renderer, find_format(renderer, tokenizer)


def rendered(name, *arguments):
    calls = tuple({"type": "function", "function": {"name": "run", "arguments": values}} for values in arguments)
    turn = render_turn(model(name)[0], [ASKED, Message("assistant", "", tool_calls=calls)], TOOLS)
    return turn.response.rpartition(END)[0]


def parse(name, text, template="keeps"):
    renderer, format = model(name, template)
    return parse_turn(format, renderer, text, END, TOOLS)


def assert_read(turn, *arguments):
    """Compares as JSON, where 1, 1.0 and true differ."""
    assert turn.error is None
    found = [call["function"] for call in turn.message.tool_calls]
    assert json.dumps(found) == json.dumps([{"name": "run", "arguments": values} for values in arguments])


def assert_reported(name, text):
    turn = parse(name, text)
    assert turn.error is not None, (text, turn)
    assert turn.message == Message("assistant", text)


def random_calls(name, rng, texts, min_arguments=0):
    calls = []
    for _ in range(1 if name in ONE_CALL_PER_TURN else rng.randint(1, 3)):
        values = {
            "code": "".join(rng.choices(texts, k=rng.randint(0, 3))),
            "n": rng.choice([None, 0, -7, 10**20]),
            "x": rng.choice([2.0, 3, -1e-9]),
            "flag": rng.random() < 0.5,
            "rows": [rng.choice(texts), None, True, [1.5]][: rng.randint(0, 4)],
            "options": {"a-b": {"c": None}, "d": rng.choice(texts)},
            "note": rng.choice([None, "12"]),
            "anything": [1, {"k": False}],
        }
        calls.append(dict(rng.sample(list(values.items()), rng.randint(min_arguments, 4))))
    return calls


@pytest.mark.parametrize("name", CALLS)
def test_rendered_calls_are_read_back_with_their_types(name):
    rng = random.Random(name)
    for _ in range(150):
        calls = random_calls(name, rng, TEXTS)
        turn = parse(name, rendered(name, *calls))
        assert_read(turn, *calls)
        assert (turn.message.content, turn.message.reasoning) == ("", None)


@pytest.mark.parametrize("name", CALLS)
def test_a_missing_mark_stray_text_or_an_early_end_is_reported(name):
    rng = random.Random(name)
    for _ in range(15):
        calls = random_calls(name, rng, ["a", "b c"], min_arguments=2)
        text = rendered(name, *calls).strip()
        for mark in re.finditer(r"<[^<>]+>|\[[A-Z_]+\]|```", text):
            assert_reported(name, text[: mark.start()] + text[mark.end() :])
        assert_reported(name, text[:-1])
        last = rendered(name, {"code": "abc", "n": 1})
        assert_reported(name, text + last[: last.index("abc") + 2])
    text = rendered(name, {"code": "abc", "flag": True})
    for key in ("code", "flag"):
        start = re.search(rf'(<parameter=|<arg_key>|<arg is=|"|){key}', text).start()
        assert_reported(name, text[:start] + "oops " + text[start:])
    assert_reported(name, text.replace("flag", "code"))


@pytest.mark.parametrize("name", CALLS)
def test_swapped_marks_never_change_a_call(name):
    calls = [{"code": "abc", "n": 1}, {"n": 2}][: 1 if name in ONE_CALL_PER_TURN else 2]
    parts = re.split(r"(<[^<>]+>|\[[A-Z_]+\])", rendered(name, *calls))
    for i in range(1, len(parts) - 2, 2):
        swapped = "".join([*parts[:i], parts[i + 2], parts[i + 1], parts[i], *parts[i + 3 :]])
        if parts[i] != parts[i + 2]:
            assert_reported(name, swapped)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("function", "</parameter>"),
        ("function", "<parameter=n>"),
        ("arg_key", "</arg_value>"),
        ("gemma", '<|"|>'),
        ("own_json", "</call>"),
        ("own_tags", "</call>"),
        ("own_tags", "</arg>"),
    ],
)
def test_a_mark_that_the_format_cannot_escape_is_reported(name, value):
    assert_reported(name, rendered(name, {"code": f"a{value}b"}))


@pytest.mark.parametrize("name", WITH_THINK)
def test_a_call_in_the_reasoning_is_not_run(name):
    draft = rendered(name, {"n": 1}).strip()
    call = rendered(name, {"code": "</think>"})
    cases = [("keeps", "<think>"), ("opens", "")] if CALLS[name] else [("keeps", "<think>")]
    for template, opening in cases:
        for thought in (f"Try {draft}", f"Try {draft[:-3]}"):
            turn = parse(name, f"{opening}{thought}</think>\n{call}", template)
            assert_read(turn, {"code": "</think>"})
            assert turn.message.reasoning == thought.strip()
        assert_read(parse(name, f"{opening}Try {draft}</think>No.", template))
        assert_read(parse(name, f"{opening}Try {draft}", template))
        unclosed = parse(name, f"{opening}Try {call}", template)
        assert not unclosed.message.tool_calls
    assert_reported(name, f"{draft}</think>No.")
    assert_reported(name, f"I strip <think> with {draft}")


@pytest.mark.parametrize("name", ["json", "own_json"])
@pytest.mark.parametrize("text", ["I strip `<think>`.", 'I strip "</think>".', "```\n</think>\n```\nDone."])
def test_a_quoted_mark_is_not_reasoning(name, text):
    call = rendered(name, {"n": 1})
    for response in (f"{text}\n{call}", f"{call}\n{text}"):
        turn = parse(name, response)
        assert_read(turn, {"n": 1})
        assert (turn.message.content, turn.message.reasoning) == (text, None)
    assert parse(name, text) == (Message("assistant", text), None)


def test_a_drafted_call_does_not_end_the_reasoning():
    draft = rendered("json", {"code": "</think>"})
    assert_read(parse("json", f"<think>{draft}{rendered('json', {'n': 1})}</think>No."))


def test_reasoning_is_open_after_a_result_only_if_the_template_opens_it_there(tmp_path):
    jinja = chat_templates.TEMPLATES["strips"].replace(CALLS["own_json"], CALLS["json"])
    opening = "{{ '<think>\n' }}"
    jinja = jinja.replace(opening, "{% if messages[-1].role == 'user' %}" + opening + "{% endif %}")
    script = ["Hm.</think>" + tool_cases.call("add", a=1, b=2), tool_cases.call("add", a=3, b=4), "Seven."]
    tools = tool_cases.functions(tool_cases.write_tools(tmp_path), "add")
    (response,), _ = tool_cases.play(tools, [script], chat_templates.with_template(jinja))
    assert [message.content for message in response.episode.messages] == ["", "3", "", "7", "Seven."]


def test_harmony_channels_are_kept_apart():
    start = "<|end|><|start|>assistant"
    thought = "Use to=functions.run."
    call = '<|channel|>commentary to=functions.run <|constrain|>json<|message|>{"code": "<|end|>"}'
    analysis = f"<|channel|>analysis<|message|>{thought}{start}"
    turn = parse("harmony", f"{analysis}<|channel|>commentary<|message|>Wait.{start}{call}")
    assert_read(turn, {"code": "<|end|>"})
    assert (turn.message.content, turn.message.reasoning) == ("Wait.", thought)
    assert parse("harmony", f"{analysis}<|channel|>final<|message|>Four.") == (
        Message("assistant", "Four.", thought),
        None,
    )


def test_a_final_answer_in_harmony_may_declare_its_type():
    turn = parse("harmony", '<|channel|>final <|constrain|>json<|message|>{"sum": 4}')
    assert turn == (Message("assistant", '{"sum": 4}'), None)


@pytest.mark.parametrize("name", ["json", "own_json"])
def test_text_around_calls_is_kept(name):
    turn = parse(name, f"One. {rendered(name, {'n': 1})} Two. {rendered(name, {})}")
    assert_read(turn, {"n": 1}, {})
    assert turn.message.content == "One.\nTwo."


@pytest.mark.parametrize(
    "body",
    [
        '{"name": "run", "code": "x"}',
        '{"name": "run", "arguments": []}',
        '{"name": "run", "arguments": {}, "parameters": {"n": 1}}',
        '{"name": "run", "name": "other", "arguments": {}}',
        '{"name": "run", "arguments": "{\\"n\\": 1, \\"n\\": 2}"}',
        '{"name": "run", "arguments": {"code": "\\ud800"}}',
        "[" * 100_000,
    ],
    ids=range(7),
)
def test_json_that_is_not_exactly_one_call_is_reported(body):
    assert_reported("json", f"<tool_call>{body}</tool_call>")


def test_a_quoted_string_is_converted_only_where_the_schema_allows_no_string():
    text = rendered("json", {"n": "3", "note": "null", "anything": "[1]", "x": "many"})
    assert_read(parse("json", text), {"n": 3, "note": "null", "anything": "[1]", "x": "many"})


def test_a_response_template_with_quoted_strings_and_grouped_calls():
    arguments = each('{{ key }}={{ value | tojson if value is string else value }}{{ "" if loop.last else " " }}')
    call = '{{ "<calls>" if loop.first else ";" }}' + f"{NAME}({arguments})" + '{{ "</calls>" if loop.last else "" }}'
    field = {
        "open_pattern": r"(?:<calls>|;)(?P<name>\w+)\(",
        "close_pattern": r"\)(?:</calls>|(?=;))",
        "content": "xml-inline",
        "content_args": RESPONSE_FIELDS["own_tags"]["content_args"] | {"tag_pattern": r"(?P<key>\w+)=(?P<value>\S+)"},
        "transform": NAMED,
    }
    tokenizer = chat_templates.with_template(chat_templates.TEMPLATES["keeps"].replace(CALLS["own_json"], call))
    tokenizer.response_template = {"start_anchor": "assistant", "fields": {"tool_calls": field}}
    renderer = renderer_for(resolve_template("tokenizer", None, tokenizer), tokenizer.special_tokens_map)
    format = find_format(renderer, tokenizer)
    text = 'run(note=None);run(note="None" n=1)</calls>'
    assert_read(parse_turn(format, renderer, "<calls>" + text, END, TOOLS), {"note": None}, {"note": "None", "n": 1})
    assert parse_turn(format, renderer, text, END, TOOLS).error is not None
    assert_read(parse_turn(format, renderer, r"<calls>run(code='a\nb')</calls>", END, TOOLS), {"code": "a\nb"})


def test_a_template_without_definitions_is_rejected_with_the_remedy():
    tokenizer = chat_templates.with_template(CHATML_TOOLS[CHATML_TOOLS.index("{% for message") :])
    renderer = renderer_for(resolve_template("tokenizer", None, tokenizer), tokenizer.special_tokens_map)
    with pytest.raises(ModelError, match=r"data\.template.*`tools`"):
        find_format(renderer, tokenizer)

"""Choosing a chat template, and the text and loss mask that it gives. Expected texts are written out by hand."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rlhf_cli.data.parse.formats import detect_format, parse_row, to_training
from rlhf_cli.data.render import renderer
from rlhf_cli.data.render.loss_mask import WINDOW_FROM
from rlhf_cli.data.render.templates import TEMPLATES, Template, reply_frame, resolve_template, scored_templates
from rlhf_cli.data.render.tokenize import make_encoder, row_sequences, tokenize_rows
from rlhf_cli.data.rows import DialogueRow, Message, PromptRow, Row, RowError
from rlhf_cli.errors import ConfigError, ModelError
from tests.support import chat_templates
from tests.support.chat_templates import with_template
from tests.support.data_tokenizers import byte_bpe

SPECIAL = {"eos_token": "</s>"}
SYSTEM = Message("system", "Be kind.")
TALK = (Message("user", "Hi"), Message("assistant", "Hello"), Message("user", "Bye"), Message("assistant", "Ciao"))
ALPACA = "### Instruction:\nHi\n\n### Response:\n[Hello]\n\n### Instruction:\nBye\n\n### Response:\n[Ciao]"
CHATML = (
    "<|im_start|>system\nBe kind.<|im_end|>\n"
    "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n[Hello<|im_end|>]\n"
    "<|im_start|>user\nBye<|im_end|>\n<|im_start|>assistant\n[Ciao<|im_end|>]"
)
# name: (a conversation with the trained text in brackets, the text around a response)
GOLDEN = {
    "hh": ("Be kind.###Human: Hi###Assistant:[ Hello]###Human: Bye###Assistant:[ Ciao]", (" ", "")),
    "transcript": ("Be kind.\n\nHuman: Hi\n\nAssistant:[ Hello]\n\nHuman: Bye\n\nAssistant:[ Ciao]", (" ", "")),
    "chatml": (CHATML, ("", "<|im_end|>")),
    "chatml_tools": (CHATML, ("", "<|im_end|>")),
    "alpaca": (f"Be kind.\n\n{ALPACA}", ("", "")),
    "none": ("Be kind.Hi[Hello]Bye[Ciao]", ("", "")),
}
TOOL = {"type": "function", "function": {"name": "f"}}
CALL = {"type": "function", "function": {"name": "f", "arguments": {"x": 1}}}


def user(text: str) -> dict[str, Any]:
    return {"role": "user", "content": text}


def assistant(text: str | None, **keys: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": text, **keys}


def options(template: str = "auto", add_special_tokens: bool | None = None, **arguments: Any) -> Any:
    return SimpleNamespace(template=template, chat_template_kwargs=arguments, add_special_tokens=add_special_tokens)


def own(name: str, **arguments: Any) -> Template:
    tokenizer = with_template(chat_templates.TEMPLATES.get(name, name))
    return resolve_template(options(**arguments), None, tokenizer)


def shown(template: Template, row: Any, purpose: Any = "sft", loss_on: str = "auto") -> list[str]:
    """The sequences of a row with the trained text in brackets, and `<role>` and `.` for the marks of ChatML."""
    texts = []
    for segments in rendered(template, row, purpose, loss_on).sequences:
        text = "".join(f"[{text}]" if trained else text for text, trained in segments).replace("][", "")
        for role in ("system", "user", "assistant", "tools", "tool") if template.name == "tokenizer" else ():
            text = text.replace(f"<|im_start|>{role}\n", f"<{role}>")
        texts.append(text.replace("<|im_end|>", ".").replace("\n<", "<") if template.name == "tokenizer" else text)
    return texts


def rendered(template: Template, row: Any, purpose: Any = "sft", loss_on: str = "auto") -> Any:
    """row: messages, or the columns of a row."""
    if isinstance(row, tuple):
        row = DialogueRow(row)
    else:
        raw = Row(row if isinstance(row, dict) else {"messages": row}, "a.jsonl:1")
        parsed = parse_row(raw, detect_format(raw))
        row = DialogueRow(parsed.prompt, "", parsed.columns) if isinstance(parsed, PromptRow) else to_training(parsed)
    return row_sequences(row, template, SPECIAL, purpose, loss_on)


@pytest.mark.parametrize("name", list(TEMPLATES))
def test_builtin_templates(name: str) -> None:
    template = TEMPLATES[name]
    text, frame = GOLDEN[name]
    assert shown(template, (SYSTEM, *TALK)) == [text]
    assert reply_frame(template, SPECIAL) == frame
    for messages in (
        TALK[1:],  # the assistant speaks first
        (TALK[0], TALK[1], TALK[3]),  # and twice in a row
        (Message("user", ""), Message("assistant", " {{ x }} <b>\n ")),
    ):
        (segments,) = rendered(template, messages).sequences
        trained = [text.removesuffix("<|im_end|>").strip() for text, is_trained in segments if is_trained]
        assert trained == [message.content.strip() for message in messages if message.role == "assistant"]


@pytest.mark.parametrize("field", ["reasoning_content", "thinking", "text", "part"])
def test_reasoning_is_trained_after_the_generation_prompt(field: str) -> None:
    def thinks(thought: str, answer: str) -> dict[str, Any]:
        if field == "text":
            return assistant(f"<think>\n{thought}\n</think>\n\n{answer}")
        if field == "part":
            parts = [{"type": "reasoning", "value": thought}, {"type": "text", "value": answer}]
            return {"role": "assistant", "content": parts}
        return assistant(answer, **{field: thought})

    row = [user("a"), thinks("t", "b"), user("c"), thinks("u", "d")]
    assert shown(own("keeps"), row) == [
        "<user>a.<assistant>[<think>\nt</think>\n\nb.]<user>c.<assistant>[<think>\nu</think>\n\nd.]"
    ]
    assert shown(own("forgets"), row) == [
        "<user>a.<assistant>[<think>\nt</think>\n\nb.]",
        "<user>a.<assistant>b.<user>c.<assistant>[<think>\nu</think>\n\nd.]",
    ]
    for name in ("opens", "strips"):
        assert shown(own(name), row) == [
            "<user>a.<assistant><think>\n[t</think>\n\nb.]",
            "<user>a.<assistant>b.<user>c.<assistant><think>\n[u</think>\n\nd.]",
        ]
    assert shown(own("plain"), row[:2]) == ["<user>a.<assistant>[<think>\nt</think>\n\nb.]"]
    assert "drops reasoning" in rendered(own("strips"), row).notes[0]
    with pytest.raises(RowError, match="enable_thinking: true"):
        rendered(own("forgets", enable_thinking=False), row)


def test_responses_without_reasoning_under_reasoning_templates() -> None:
    assert shown(own("forgets"), TALK) == [
        "<user>Hi.<assistant>[Hello.]<user>Bye.<assistant>[<think>\n</think>\n\nCiao.]"
    ]
    assert shown(own("strips"), TALK[:2]) == ["<user>Hi.<assistant><think>\n[</think>\n\nHello.]"]
    assert shown(own("forgets", enable_thinking=False), TALK) == [
        "<user>Hi.<assistant><think>\n</think>\n\n[Hello.]",
        "<user>Hi.<assistant>Hello.<user>Bye.<assistant><think>\n</think>\n\n[Ciao.]",
    ]
    with pytest.raises(RowError, match="does not fit one sequence"):
        rendered(own("opens"), TALK, "dpo")
    assert shown(own("strips"), TALK[:2], "reward") == ["[<user>Hi.<assistant>Hello.\n]"]


def test_reasoning_in_the_text_gets_no_second_block() -> None:
    jinja = (
        "{% for m in messages %}<{{ m.role }}>"
        "{% if m.role == 'assistant' %}<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}<e>"
        "{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}"
    )
    assert shown(own(jinja), [user("a"), assistant("<think>t</think>b")]) == [
        "<user>a<e><assistant>[<think>t</think>b<e>]"
    ]


def test_a_reward_model_sees_generated_reasoning_as_it_saw_stored_reasoning() -> None:
    opening = "{% endfor %}{% if add_generation_prompt %}<assistant><think>{% endif %}"
    key_only = "{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}"
    for body in (key_only + "{{ m.content.split('</think>')[-1] }}", "{{ m.content }}"):
        template = own("{% for m in messages %}<{{ m.role }}>" + body + "<e>" + opening)
        generated = [user("a"), assistant("t</think>b")]
        assert shown(template, generated, "reward") == ["<user>a<e><assistant><think>[t</think>b<e>]"]


def test_reasoning_that_also_appears_in_the_answer_is_not_lost() -> None:
    row = [user("a"), assistant("It is 7", reasoning_content="7")]
    assert shown(own("plain"), row) == ["<user>a.<assistant>[<think>\n7</think>\n\nIt is 7.]"]


def test_calls_are_trained_and_results_are_context() -> None:
    openai = {"type": "function", "function": {"name": "f", "arguments": '{"x": 1}'}}
    layouts = [
        [user("a"), assistant(None, tool_calls=[CALL]), {"role": "tool", "content": "2"}, assistant("b")],
        [user("a"), assistant("", tool_calls=[openai]), {"role": "tool", "content": 2}, assistant("b")],
        [
            {"from": "human", "value": "a"},
            {"from": "function_call", "value": '{"name": "f", "arguments": {"x": 1}}'},
            {"from": "observation", "value": "2"},
            {"from": "gpt", "value": "b"},
        ],
    ]
    for messages, tools in zip(layouts, ([TOOL], [TOOL], '[{"name": "f"}]'), strict=True):
        assert shown(own("plain"), {"messages": messages, "tools": tools}) == [
            '<tools>[{"type": "function", "function": {"name": "f"}}].<user>a.<assistant>'
            '[<call>{"name": "f", "arguments": {"x": 1}}</call>.]<tool>2.<assistant>[b.]'
        ]
    (text,) = shown(TEMPLATES["chatml_tools"], {"messages": layouts[0], "tools": [TOOL]})
    assert '<tools>\n{"type": "function", "function": {"name": "f"}}\n</tools>' in text
    assert '[<tool_call>\n{"name": "f", "arguments": {"x": 1}}\n</tool_call><|im_end|>]\n<|im_start|>tool\n2' in text


def test_what_a_template_would_drop_is_reported() -> None:
    calling = [user("a"), assistant(None, tool_calls=[CALL, CALL])]
    with pytest.raises(RowError, match=r"does not render tool calls.*data\.template=chatml_tools"):
        rendered(TEMPLATES["chatml"], calling)
    first_only = chat_templates.TEMPLATES["plain"].replace("m.tool_calls or []", "(m.tool_calls or [])[:1]")
    with pytest.raises(RowError, match="only one tool call per message"):
        rendered(own(first_only), calling)
    two_roles = "{% for m in messages if m.role in ('user', 'assistant') %}{{ m.content }}{% endfor %}"
    with pytest.raises(RowError, match="the role 'tool'"):
        rendered(own(two_roles), [user("a"), {"role": "tool", "content": "2"}, assistant("b")])
    row = {"system": "s", "prompt": "a", "response": "b", "tools": [TOOL], "chat_template_kwargs": {"effort": 1}}
    notes = " ".join(rendered(own(two_roles), row).notes)
    assert all(word in notes for word in ("system message", "'tools'", "'effort'"))
    assert rendered(own("plain"), row | {"chat_template_kwargs": None}).notes == ()


@pytest.mark.parametrize("flag", [{"weight": 0}, {"loss": False}, {"train": False}, {"training": "false"}])
def test_loss_flags(flag: dict[str, Any]) -> None:
    row = [user("a"), assistant("b", **flag), user("c"), assistant("d"), user("e"), assistant("f", **flag)]
    assert shown(own("plain"), row) == ["<user>a.<assistant>b.<user>c.<assistant>[d.]"]
    assert shown(own("plain"), row[:4], loss_on="all") == ["[<user>a.<assistant>]b.[<user>c.<assistant>d.]"]


def test_a_prefill_is_continued() -> None:
    prompt = [user("a"), assistant("So:")]
    assert shown(own("plain"), {"prompt": prompt}, "prompt") == ["<user>a.<assistant>So:"]
    assert shown(own("plain"), {"prompt": prompt, "response": " b"}) == ["<user>a.<assistant>So:[ b.]"]
    assert shown(own("plain"), {"prompt": prompt, "response": " b"}, "reward") == ["<user>a.<assistant>So:[ b.\n]"]
    for name in ("forgets", "opens"):  # no empty block in front of unfinished reasoning
        row = {"prompt": [user("a"), assistant("<think>\nHm")]}
        assert shown(own(name), row, "prompt") == ["<user>a.<assistant><think>\nHm"]


def test_rendered_text_is_not_wrapped_again() -> None:
    asked = "<|im_start|>user\na<|im_end|>\n"
    for prompt in (asked, asked + "<|im_start|>assistant\n"):
        assert shown(own("plain"), {"prompt": prompt}, "prompt") == ["<user>a.<assistant>"]
        for response in ("b", "b<|im_end|>\n"):
            assert shown(own("plain"), {"prompt": prompt, "response": response}) == ["<user>a.<assistant>[b.]"]
    assert shown(TEMPLATES["hh"], {"prompt": "###Human: a###Assistant:"}, "prompt") == ["###Human: a###Assistant:"]
    assert shown(own("plain"), {"prompt": "What is <|im_end|>?"}, "prompt") == ["<user>What is .?.<assistant>"]
    with pytest.raises(RowError, match="already in another chat format"):
        rendered(own("plain"), {"prompt": "[INST] a [/INST]"}, "prompt")


@pytest.mark.parametrize("bos", ["<s>", "<|im_start|>"])
def test_a_rendered_prompt_has_one_bos(bos: str) -> None:
    """Some tokenizers name the mark that starts every turn as their BOS."""
    asked = "<|im_start|>user\na<|im_end|>\n<|im_start|>assistant\n"
    start = bos.removeprefix("<|im_start|>")
    template = Template("tokenizer", start + chat_templates.TEMPLATES["keeps"])
    for text in (asked, start + asked):
        row = DialogueRow((Message("user", text),))
        assert row_sequences(row, template, {"bos_token": bos}, "prompt").sequences == [[(start + asked, False)]]


def test_an_eos_after_the_end_mark_ends_only_the_conversation() -> None:
    jinja = (
        "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}<|stop|> {% endfor %}"
        "{% if add_generation_prompt %}<|assistant|>{% else %}{{ eos_token }}{% endif %}"
    )
    assert shown(own(jinja), TALK) == [
        "<|user|>Hi<|stop|> <|assistant|>[Hello<|stop|>] <|user|>Bye<|stop|> <|assistant|>[Ciao<|stop|> </s>]"
    ]


def test_templates_that_reject_a_conversation() -> None:
    asks = Template("own", "{% if not messages %}{{ raise_exception('who asks?') }}{% endif %}" + TEMPLATES["hh"].jinja)
    assert shown(asks, TALK[1:]) == ["###Assistant: Hello###Human: Bye###Assistant:[ Ciao]"]
    assert "before the first user message" in rendered(asks, TALK[1:]).notes[0]
    with pytest.raises(RowError, match="renders nothing"):
        rendered(Template("own", "{% set roles = 2 %}"), TALK)
    with pytest.raises(RowError, match="roles must alternate"):
        rendered(Template("own", "{{ raise_exception('roles must alternate') }}"), TALK)


@pytest.mark.parametrize("name", ["plain", "forgets"])
def test_rendering_is_linear_in_the_number_of_turns(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    template = own(name)
    rendered(template, TALK)  # the probes
    sizes = []
    apply = renderer.render_jinja_template

    def counting(chats: Any, **keys: Any) -> Any:
        sizes.append(len(chats[0]))
        return apply(chats, **keys)

    monkeypatch.setattr(renderer, "render_jinja_template", counting)
    (segments,) = rendered(template, TALK * 50).sequences
    assert sum(segment.trained for segment in segments) == 100
    assert sum(sizes) < 7 * 200 + WINDOW_FROM**2


def test_special_tokens_are_only_those_of_the_template() -> None:
    tokenizer = with_template(chat_templates.TEMPLATES["keeps"], sentencepiece=True)

    def ends(template: Template, purpose: Any) -> list[str]:
        (row,) = tokenize_rows(make_encoder(tokenizer), template, [DialogueRow(TALK)], purpose)
        tokens = tokenizer.convert_ids_to_tokens(row.sequences[0].input_ids.tolist())
        return [tokens[0], tokens[-1]]

    template = resolve_template("auto", None, tokenizer)
    assert template.stop == ("<|im_end|>",)
    assert ends(template, "sft") == ["<|im_start|>", "<|im_end|>"]
    assert ends(template, "reward") == ["<|im_start|>", "</s>"]
    assert ends(resolve_template(options(add_special_tokens=True), None, tokenizer), "sft") == ["<s>", "</s>"]
    assert ends(resolve_template("auto", {"template": "tokenizer"}, tokenizer), "sft") == ["<s>", "</s>"]  # an old run

    (row,) = tokenize_rows(make_encoder(tokenizer), template, [DialogueRow(TALK)], "reward")
    tokenizer.chat_template = scored_templates(template, tokenizer.special_tokens_map)
    chat = [message.as_dict() for message in TALK]
    assert row.sequences[0].input_ids.tolist() == tokenizer.apply_chat_template(chat)["input_ids"]


def test_resolve_template() -> None:
    tokenizer = byte_bpe()
    assert resolve_template("auto", None, tokenizer).name == "none"
    assert resolve_template("auto", {"template": "hh"}, tokenizer).stop == ("###Human",)
    assert resolve_template("chatml", {"template": "hh"}, tokenizer).name == "chatml"
    with pytest.raises(ModelError, match=r"has no chat template; set data\.template"):
        resolve_template("tokenizer", None, tokenizer)
    with pytest.raises(ModelError, match="'vicuna', which this version does not know"):
        resolve_template("auto", {"template": "vicuna"}, tokenizer)
    with pytest.raises(ConfigError, match="chat_template_kwargs: 'messages'"):
        resolve_template(options("hh", messages=1), None, tokenizer)
    tokenizer.chat_template = "{{ messages }}"
    assert resolve_template("auto", None, tokenizer)[:3] == ("tokenizer", "{{ messages }}", ())
    assert resolve_template("none", None, tokenizer).name == "none"


def test_a_template_file_and_its_arguments_are_inherited(tmp_path: Path) -> None:
    file = tmp_path / "mine.jinja"
    file.write_text(chat_templates.TEMPLATES["forgets"])
    tokenizer = byte_bpe()
    first = resolve_template(options(str(file), enable_thinking=False, effort=1), None, tokenizer)
    tokenizer.chat_template = first.jinja  # as the run saves it
    file.unlink()
    assert resolve_template("auto", first.manifest_entries, tokenizer) == first
    later = resolve_template(options(effort=2), first.manifest_entries, tokenizer)
    assert later.arguments == {"enable_thinking": False, "effort": 2}
    assert resolve_template(options(enable_thinking=None), first.manifest_entries, tokenizer).arguments == {"effort": 1}
    assert resolve_template("hh", first.manifest_entries, tokenizer).arguments is None
    row = {"prompt": "a", "chat_template_kwargs": {"enable_thinking": True}}
    assert shown(first, row, "prompt")[0].endswith("assistant\n")  # the row wins
    assert shown(first, {"prompt": "a"}, "prompt")[0].endswith("</think>\n\n")
    with pytest.raises(ModelError, match=r"mine\.jinja"):
        resolve_template(str(file), None, tokenizer)


@pytest.mark.parametrize(
    ("columns", "lost"),
    [
        ({"system": "s"}, "a system message"),
        ({"tools": [TOOL]}, "'tools'"),
        ({"documents": [{"text": "d"}]}, "'documents'"),
        ({"response": "b secret"}, "changes the text"),
    ],
)
def test_a_row_of_which_the_template_loses_a_part_is_bad(columns, lost):
    text = "m.content | replace('secret', '') | replace('  ', ' ')"
    lenient = own("{% for m in messages if m.role != 'system' %}{{ " + text + " }};{% endfor %}")
    strict = lenient._replace(strict_option="data.strict_template")
    row = {"prompt": "a", "response": "b  c"}
    assert shown(strict, row) == ["a;[b c;]"]
    with pytest.raises(RowError, match=f"{lost}.*data.strict_template=false"):
        rendered(strict, row | columns)
    assert lost in rendered(lenient, row | columns).notes[0]

"""Apply a chat template to messages, and find out how it renders them.

Templates disagree on what they accept: tool arguments as an object or as JSON text, content as a string or as parts.
Many also drop what they do not know. `Renderer` learns both by rendering small probe conversations, once per template.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import cached_property, lru_cache
from os.path import commonprefix
from typing import Any, NamedTuple

import jinja2
from transformers.utils.chat_template_utils import render_jinja_template

from rlhf_cli.data.images import ImageRef
from rlhf_cli.data.parse.transcripts import with_written_whitespace
from rlhf_cli.data.render.builtin_templates import TEMPLATES, TRANSCRIPT, Template
from rlhf_cli.data.render.clock import at_time, template_time
from rlhf_cli.data.rows import DOCUMENTS, Message, PlacedImage, written_turns
from rlhf_cli.errors import DataError, ModelError

Tools = Sequence[Mapping[str, Any]] | None
Chat = list[dict[str, Any]]

MARK = r"<[^<>\s]+>|\[[A-Z_/]+\]|\[\|\w+\|\]"  # a control token: <|im_end|>, [/THINK], [|endofturn|]
DROPS_SYSTEM = "the chat template drops a system message"
DROPPED_MARKS = (
    "a transcript loses Human: and Assistant:, because this model was trained without them"
    " (a new run on a copy of model/ keeps them)"
)

# Probe texts, which no template contains itself.
QUESTION = "Zqquestion"
ANSWER = "Zqanswer"
THOUGHT = "Zqthought"
FUNCTION = "zqfunction"
VALUE = "zqvalue"
CALL_ID = "zqcall001"  # Mistral requires nine letters and digits
ASKED = Message("user", QUESTION)
PARAMETERS = {"type": "object", "properties": {"x": {"type": "string", "description": "x"}}, "required": ["x"]}
TOOL = {"type": "function", "function": {"name": FUNCTION, "description": "A tool.", "parameters": PARAMETERS}}
CALL = {"id": CALL_ID, "type": "function", "function": {"name": FUNCTION, "arguments": {"x": VALUE}}}
CALLING = Message("assistant", "", tool_calls=(CALL,))
RESULT = Message("tool", ANSWER, extra={"name": FUNCTION, "tool_call_id": CALL_ID})


class TemplateRefusal(DataError):
    """The template cannot render this conversation (it may require alternating roles, or not support tool calls)."""


class ReasoningBlock(NamedTuple):
    """The text before and after the reasoning in a response."""

    opening: str
    closing: str


THINK = ReasoningBlock("<think>\n", "\n</think>\n\n")


class CallStyle(NamedTuple):
    """How a template takes tool calls: arguments as an object, as JSON text, and the content of a call without text."""

    takes_object: bool
    takes_text: bool
    no_content: str | None


class Frame(NamedTuple):
    """The text around the content of messages, in a conversation of one question and one response.

    Attributes:
        start: Before the question.
        after_question: After a question that ends the conversation.
        before_response: Between the question and the response, as far as the generation prompt has it too.
        generation_prompt: After the question, when a response is to be generated.
        lead: Between the generation prompt and the response, such as a space or an empty reasoning block.
        closing: After the response.
    """

    start: str = ""
    after_question: str = ""
    before_response: str = ""
    generation_prompt: str = ""
    lead: str = ""
    closing: str = ""


def renderer_for(
    template: Template, special_tokens: Mapping[str, str], arguments: Mapping[str, Any] | None = None
) -> Renderer:
    """The shared renderer of a template. `arguments` are those of a row, which override the template's."""
    if arguments and DOCUMENTS in arguments and DOCUMENTS not in template.jinja + (template.tool_use_jinja or ""):
        arguments = {**arguments, DOCUMENTS: []}  # so that the rows share one renderer and its probes
    encoded = json.dumps(arguments, default=str) if arguments else "{}"
    return _renderer(template, tuple(special_tokens.items()), encoded, template_time())


@lru_cache(maxsize=64)
def _renderer(
    template: Template, special_tokens: tuple[tuple[str, str], ...], arguments: str, time: datetime
) -> Renderer:
    return Renderer(template, dict(special_tokens), (template.arguments or {}) | json.loads(arguments), time)


class Renderer:
    """A chat template with its special tokens, its arguments, and the time that it may print."""

    def __init__(
        self, template: Template, special_tokens: Mapping[str, str], arguments: Mapping[str, Any], time: datetime
    ):
        self.template = template
        self.eos = special_tokens.get("eos_token", "")
        self.bos = special_tokens.get("bos_token", "")
        self.arguments = arguments
        self._time = time
        self._variables = {**special_tokens, **arguments}
        self._tools = self._variables.pop("tools", None)
        self._roles: dict[tuple[str, bool], bool] = {}
        self._last_prompt: tuple[tuple[Sequence[Message], Tools], str] | None = None

    def text(self, messages: Sequence[Message], tools: Tools = None) -> str:
        """What `apply_chat_template(messages, tools=tools, tokenize=False)` returns. Raises TemplateRefusal."""
        return self._apply(self.chat(messages), tools)

    def finished(self, messages: Sequence[Message], tools: Tools = None) -> str:
        """`text` of a conversation that ends with a response, without a generation prompt after that."""
        return self.text(messages, tools).removesuffix(self._surplus_header)

    def prompt(self, messages: Sequence[Message], tools: Tools = None) -> str:
        """`text` with the generation prompt."""
        last = self._last_prompt  # the responses of a pair or a ranking follow the same prompt
        if last is None or last[0] != (messages, tools):
            last = (messages, tools), self._apply(self.chat(messages), tools, add_generation_prompt=True)
            self._last_prompt = last
        return last[1]

    def continued(self, messages: Sequence[Message], tools: Tools = None) -> str:
        """`text` without the end of the last message."""
        return self._apply(self.chat(messages), tools, continue_final_message=True)

    def refusal(self, problem: str) -> TemplateRefusal:
        return TemplateRefusal(f"the chat template ({self.template.name}) {problem}")

    def loses(self, note: str, advice: str = "choose another template") -> str:
        """Return the note for a part of a row that is lost. Raises TemplateRefusal unless the user accepts that."""
        if option := self.template.strict_option:
            raise TemplateRefusal(f"{note}; {advice}, or set {option}=false to accept this")
        return note

    def check(self, messages: Sequence[Message], tools: Tools) -> list[str]:
        """Warnings about the parts of a conversation that the template ignores.

        Raises:
            TemplateRefusal: It would drop a tool call or a tool result; see also `loses`.
        """
        notes = [
            self.loses(f"the chat template drops the column {name!r}")
            if name == DOCUMENTS
            else f"the chat template does not read the argument {name!r} of chat_template_kwargs"
            for name in self.unread_arguments
        ]
        advice = "use a model whose template supports them, or set data.template=chatml_tools"
        for number, message in enumerate(messages):
            if message.tool_calls and self.call_style is None:
                raise self.refusal(f"does not render tool calls; {advice}")
            if message.tool_calls and message.content and not self._renders_calls_after_text:
                raise self.refusal(f"drops the tool call of a message that also has text, as message {number + 1} does")
            if len(message.tool_calls) > 1 and not self._renders_parallel_calls:
                raise self.refusal(f"renders only one tool call per message, and message {number + 1} has several")
            if message.role in ("user", "assistant") or self._renders_role(message.role, is_first=number == 0):
                continue
            if message.role not in ("system", "developer"):
                raise self.refusal(f"does not render messages with the role {message.role!r}; {advice}")
            notes.append(self.loses(DROPS_SYSTEM, "put its text into the user's message"))
        if self.template.drops_marks and any(message.written for message in messages):
            notes.append(DROPPED_MARKS)
        if tools and not self.renders_tools:
            notes.append(self.loses("the chat template drops the column 'tools'", "use one such as chatml_tools"))
        return notes

    @cached_property
    def system_message(self) -> dict[str, Any]:
        """The default system prompt in the form that this template takes. Probes do not get it."""
        return self.chat([Message("system", self.template.system_prompt)])[0]

    def _apply(self, chat: Chat, tools: Tools, **options: bool) -> str:
        tools = tools or self._tools
        jinja = self.template.jinja
        if self.template.system_prompt and not (chat and chat[0]["role"] in ("system", "developer")):
            chat = [self.system_message, *chat]
        if tools:
            jinja = self.template.tool_use_jinja or jinja
            if any("function" not in tool for tool in tools) and not self._renders_bare_tools:
                tools = [tool if "function" in tool else {"type": "function", "function": tool} for tool in tools]
        return self._run(jinja, chat, tools, **options)

    def _run(self, jinja: str, chat: Chat, tools: Tools, **options: bool) -> str:
        jinja = at_time(jinja, self._time)
        try:
            texts, _ = render_jinja_template([chat], tools=tools, chat_template=jinja, **options, **self._variables)
        except Exception as error:
            is_plain = not (tools or self.arguments or options.get("continue_final_message"))
            is_plain = is_plain and all(len(message) == 2 and isinstance(message["content"], str) for message in chat)
            is_refusal = isinstance(error, jinja2.TemplateError) or not is_plain
            if is_refusal and not isinstance(error, jinja2.TemplateSyntaxError):
                raise self.refusal(f"rejects the conversation: {str(error)[:300]}") from error
            # Not the row's fault: the template's syntax, an include, a string plus a number.
            raise ModelError(
                f"the chat template ({self.template.name}) cannot be used ({type(error).__name__}: {error}); set"
                f" data.template to one of {', '.join(TEMPLATES)}, or to a .jinja file"
            ) from error
        return str(texts[0])

    def chat(self, messages: Sequence[Message]) -> Chat:
        """The messages in the form that this template takes."""
        if self.template.keeps_transcripts:
            messages = [m._replace(content=text) for m, text in zip(messages, written_turns(messages), strict=True)]
        elif self.template.jinja == TRANSCRIPT:
            messages = list(map(with_written_whitespace, messages))
        chat = []
        for message in messages:
            entry = message.as_dict()
            if message.reasoning is not None:  # templates know it under three names
                entry = {"thinking": message.reasoning, "reasoning": message.reasoning} | entry
            if message.role == "developer" and "developer" not in self.template.jinja:
                entry["role"] = "system"
            if message.images:  # without their paths, on which no token may depend
                entry["content"] = [part if "text" in part else {"type": "image"} for part in entry["content"]]
            elif self._needs_parts:
                entry["content"] = [{"type": "text", "text": message.content}]
            if message.tool_calls and self.call_style is not None:
                entry["tool_calls"] = [_styled_call(call, self.call_style) for call in message.tool_calls]
                entry["content"] = entry["content"] or self.call_style.no_content
            chat.append(entry)
        return chat

    # Probes

    def _try(self, chat: Chat, tools: Tools = None, **options: bool) -> str:
        """The text of a probe, or "" if the template rejects it both with and without a system message."""
        jinja = (self.template.tool_use_jinja if tools else None) or self.template.jinja
        for system in ([], [{"role": "system", "content": "Be brief."}]):
            try:
                return self._run(jinja, system + chat, tools, **options)
            except TemplateRefusal:
                continue
        return ""

    def probe(self, *messages: Message, tools: Tools = None, **options: bool) -> str:
        """The text of the probe question followed by these messages, or "" if the template rejects it."""
        return self._try(self.chat((ASKED, *messages)), tools, **options)

    @cached_property
    def _needs_parts(self) -> bool:
        """Whether content must be a list of typed parts, as in some templates of multimodal models."""
        if QUESTION in self._try([ASKED.as_dict()]):
            return False
        return QUESTION in self._try([{"role": "user", "content": [{"type": "text", "text": QUESTION}]}])

    @cached_property
    def image_text(self) -> str:
        """What the template renders for an image between two texts, or the whole probe if it cannot be told apart."""
        message = Message("user", QUESTION + ANSWER, images=(PlacedImage(len(QUESTION), ImageRef("", "")),))
        text = self._try(self.chat([message]))
        before, _, after = text.partition(QUESTION)
        in_front = before.removeprefix(self.frame.start) if before.startswith(self.frame.start) else ""  # LLaVA
        return after.partition(ANSWER)[0].strip() or in_front.strip() or text

    @cached_property
    def call_style(self) -> CallStyle | None:
        """None if the template does not render tool calls."""
        for no_content in ("", None):
            texts = []
            for style in (CallStyle(True, False, no_content), CallStyle(False, True, no_content)):
                calling = {"role": "assistant", "content": no_content, "tool_calls": [_styled_call(CALL, style)]}
                text = self._try([*self.chat([ASKED]), calling], [TOOL])
                texts.append(text if VALUE in text else "")
            as_object, as_text = texts
            if as_object or as_text:
                return CallStyle(bool(as_object), as_text == as_object or not as_object, no_content)
        return None

    @cached_property
    def _renders_parallel_calls(self) -> bool:
        return self.probe(CALLING._replace(tool_calls=(CALL, CALL)), tools=[TOOL]).count(VALUE) > 1

    @cached_property
    def _renders_calls_after_text(self) -> bool:
        return VALUE in self.probe(CALLING._replace(content=ANSWER), tools=[TOOL])

    @cached_property
    def _surplus_header(self) -> str:
        """The generation prompt, if the template appends it to every conversation whether asked to or not."""
        after_question = self._try(self.chat([ASKED])).partition(QUESTION)[2]
        after_response = self._try(self.chat([ASKED, Message("assistant", ANSWER)])).partition(ANSWER)[2]
        end_of_turn = re.match(rf"\s*(?:{MARK})\s*", after_response)
        if end_of_turn is None or after_question != after_response:
            return ""
        header = after_response[end_of_turn.end() :]
        return header if "assistant" in header.lower() else ""

    @cached_property
    def renders_tools(self) -> bool:
        return FUNCTION in self.probe(tools=[TOOL], add_generation_prompt=True)

    @cached_property
    def _renders_bare_tools(self) -> bool:
        return FUNCTION in self.probe(tools=[TOOL["function"]], add_generation_prompt=True)  # type: ignore[list-item]

    def _renders_role(self, role: str, is_first: bool) -> bool:
        """False if the template drops such a message without an error."""
        if (role, is_first) not in self._roles:
            message = Message(role, ANSWER)
            if role == "tool":
                messages = [ASKED, CALLING, RESULT] if self.call_style else [ASKED, RESULT]
            else:
                messages = [message, ASKED] if is_first else [ASKED, Message("assistant", "Yes."), message, ASKED]
            text = self._try(self.chat(messages), [TOOL] if role == "tool" else None, add_generation_prompt=True)
            self._roles[role, is_first] = not text or ANSWER in text
        return self._roles[role, is_first]

    @cached_property
    def unread_arguments(self) -> list[str]:
        source = self.template.jinja + (self.template.tool_use_jinja or "")
        return [name for name in self.arguments if not re.search(rf"\b{re.escape(name)}\b", source)]

    @cached_property
    def frame(self) -> Frame:
        """All empty for a template that does not render a plain question and response."""
        prompt = self.probe(add_generation_prompt=True)
        before, found, closing = self.probe(Message("assistant", ANSWER)).rpartition(ANSWER)
        if not found or QUESTION not in prompt:
            return Frame()
        start, _, generation_prompt = prompt.rpartition(QUESTION)
        between = before.rpartition(QUESTION)[2]
        return Frame(
            start=start,
            after_question=self.probe().rpartition(QUESTION)[2],
            before_response=commonprefix([between, generation_prompt]),  # noqa: RUF071 - these are not paths
            generation_prompt=generation_prompt,
            lead=between.removeprefix(generation_prompt) if between.startswith(generation_prompt) else "",
            closing=closing.removesuffix(self._surplus_header),
        )

    @cached_property
    def needs_reasoning_key(self) -> bool:
        """Whether reasoning is rendered from its key, but dropped or put after an empty block if it is in the text."""
        inline = self.probe(Message("assistant", THINK.opening + THOUGHT + THINK.closing + ANSWER))
        is_broken = THOUGHT not in inline or inline.partition(QUESTION)[2].count(THINK.closing.strip()) > 1
        return is_broken and THOUGHT in self.probe(Message("assistant", ANSWER, THOUGHT))

    @cached_property
    def reasoning_block(self) -> ReasoningBlock:
        """How the model marks its reasoning; `<think>` unless the template shows something else."""
        for response in (Message("assistant", ANSWER), CALLING):  # some templates keep it only before a tool call
            before, found, after = self.probe(response._replace(reasoning=THOUGHT), tools=[TOOL]).rpartition(THOUGHT)
            opening = re.search(rf"(?:{MARK})\w*\s*$", before)
            closing = re.match(rf"\s*(?:{MARK})\s*", after)
            if found and opening and closing:
                return ReasoningBlock(opening[0], closing[0])
        empty = re.search(rf"</think>\s*(?={ANSWER})", self.probe(Message("assistant", ANSWER)))
        return ReasoningBlock("<think>", empty[0]) if empty else THINK


def _styled_call(call: Mapping[str, Any], style: CallStyle) -> Mapping[str, Any]:
    """A tool call with its arguments as given if the template takes that form, else in the other form."""
    arguments = call["function"]["arguments"]
    if isinstance(arguments, str) and not style.takes_text:
        arguments = json.loads(arguments)
    elif not isinstance(arguments, str) and not style.takes_object:
        arguments = json.dumps(arguments, ensure_ascii=False)
    return {**call, "function": {**call["function"], "arguments": arguments}}

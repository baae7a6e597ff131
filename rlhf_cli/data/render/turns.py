"""The text of one prompt, and of one response after the prompt that generation would give it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from rlhf_cli.data.render.renderer import ANSWER, MARK, THINK, ReasoningBlock, Renderer, Tools
from rlhf_cli.data.rows import Message

INSERTED_REASONING = "the chat template drops reasoning; it is trained anyway, directly after the generation prompt"
CHANGED_TEXT = "the chat template changes the text of a response"
# Text in the chat format of a well-known model family: it starts a turn, and later ends one or starts the response.
RENDERED = re.compile(
    r"\s*(?:<s>|<bos>|<\|begin_of_text\|>|<｜begin▁of▁sentence｜>)?\s*"
    r"(?:<\|im_start\|>.*<\|im_end\|>|<\|start_header_id\|>.*<\|eot_id\|>|\[INST\].*\[/INST\]"
    r"|<start_of_turn>.*<end_of_turn>|<\|(?:system|user)\|>.*<\|assistant\|>|<｜User｜>.*<｜Assistant｜>)",
    re.DOTALL,
)


class Turn(NamedTuple):
    """A response and its prompt.

    Attributes:
        prompt: The text that the model is given when it generates this response.
        response: The text that it should generate, with whatever the template renders after a last response.
        has_reasoning: Whether the response has reasoning that is not empty.
        notes: Warnings for the user.
    """

    prompt: str
    response: str
    has_reasoning: bool = False
    notes: tuple[str, ...] = ()


class Thought(NamedTuple):
    """A response's reasoning and the rest of its text. block: the marks around reasoning that is part of the text."""

    reasoning: str
    answer: str
    block: ReasoningBlock | None


def prompt_text(renderer: Renderer, messages: Sequence[Message], tools: Tools) -> str:
    """The text that a response follows: the conversation with the generation prompt, or up to the end of a prefill."""
    if messages and messages[-1].is_prefill:
        return _prefilled(renderer, messages, tools)
    return rendered_prompt(renderer, messages) or renderer.prompt(join_prefills(messages), tools)


def join_prefills(messages: Sequence[Message]) -> Sequence[Message]:
    """The conversation with each prefill and the response that continues it as one message."""
    if not any(message.is_prefill for message in messages):
        return messages
    joined: list[Message] = []
    for message in messages:
        if joined and joined[-1].is_prefill and message.role == "assistant":
            prefill = joined.pop()
            reasoning = (prefill.reasoning or "") + (message.reasoning or "") or None
            message = message._replace(content=prefill.content + message.content, reasoning=reasoning)
        joined.append(message)
    return joined


def rendered_prompt(renderer: Renderer, messages: Sequence[Message]) -> str | None:
    """The prompt's own text if it has been through this template already, else None.

    Raises:
        TemplateRefusal: It has been through another template, or there is a system message beside it.
    """
    if not (0 < len(messages) <= 2 and messages[-1].role == "user") or renderer.template.name == "none":
        return None
    text = messages[-1].content
    frame = renderer.frame
    if not text.lstrip().startswith(("<", "[", frame.start.lstrip()[:1])):
        return None
    first_line = frame.start.removeprefix(renderer.bos).strip().partition("\n")[0]
    starts_alike = text.lstrip().startswith((*re.findall(MARK, frame.start), *([first_line] if first_line else [])))
    header = frame.before_response.strip()
    ending = frame.after_question.strip()
    if starts_alike and header and header in text:
        complete = text
    elif starts_alike and ending and text.rstrip().endswith(ending):
        complete = text.rstrip()
    elif RENDERED.match(text):
        raise renderer.refusal(
            f"would wrap a prompt that is already in another chat format ({text[:40]!r}). Give the plain messages, or"
            " set data.template=none to use the text as it is"
        )
    else:
        return None
    if len(messages) > 1:
        raise renderer.refusal("cannot add a system message to a prompt that is already rendered; remove one of them")
    if frame.start.startswith(renderer.bos) and not complete.startswith(renderer.bos):
        complete = renderer.bos + complete.lstrip().removeprefix(renderer.bos)
    if ending and ending != header and complete.rstrip().endswith(ending):  # rendered without the generation prompt
        return complete.rstrip().removesuffix(ending) + frame.generation_prompt.lstrip()
    return complete


def render_turn(renderer: Renderer, messages: Sequence[Message], tools: Tools) -> Turn:
    """The last of `messages`, a response, after its prompt. Raises TemplateRefusal."""
    history = messages[:-1]
    response = messages[-1]
    if history and history[-1].is_prefill:
        prompt = _prefilled(renderer, history, tools)
        whole = renderer.finished(join_prefills(messages), tools)
        rest = whole[len(prompt) :] if whole.startswith(prompt) else response.text + renderer.frame.closing
        return Turn(prompt, rest)
    given = rendered_prompt(renderer, history)
    if given is None:
        return _turn(renderer, join_prefills(history), response, tools)
    closing = renderer.frame.closing.strip()
    if closing and response.content.rstrip().endswith(closing):  # the response is rendered, too
        return Turn(given, response.content)
    turn = _turn(renderer, [Message("user", "question")], response, tools)
    return turn._replace(prompt=given)


def cut_turn(renderer: Renderer, messages: Sequence[Message], tools: Tools) -> Turn:
    """The last of `messages`, a response without an end, as it was sampled after its prompt. Raises TemplateRefusal."""
    *history, response = messages
    block = renderer.reasoning_block
    before, after = response.written or ("", "")
    text = before + response.content + after
    if response.reasoning:
        text = block.opening + response.reasoning + (block.closing + text if text else "")
    frame = render_turn(renderer, [*history, Message("assistant", ANSWER)], tools)
    # A stored response lacks the template's space before it, and repeats an opening mark that the prompt ends with.
    lead = frame.response.partition(ANSWER)[0]
    if text.startswith(block.opening.strip()):
        text = _after_opening(frame.prompt, block, text)
    return Turn(frame.prompt, lead + text if lead.isspace() and not text[:1].isspace() else text)


def scored_text(renderer: Renderer, messages: Sequence[Message], tools: Tools) -> str:
    """The whole conversation, with the last response's reasoning in a form that the template renders, if it has one.

    Generated reasoning is part of the text, while a reward model may have been trained on reasoning in its own key.
    """
    *history, response = join_prefills(messages)
    thought = split_thought(renderer, response)
    if thought is None and _would_follow_empty_block(renderer, response):
        return _prefilled(renderer, [*history, response], tools) + renderer.frame.closing  # where the score is read
    if thought is None or thought.block is None or not thought.reasoning:
        return renderer.text([*history, response], tools)
    if thought.block.opening.strip() not in response.content:
        response = response._replace(content=generated_message(renderer, response.content).content)
    if renderer.needs_reasoning_key:
        response = response._replace(content=thought.answer, reasoning=thought.reasoning)
    return renderer.text([*history, response], tools)


def _would_follow_empty_block(renderer: Renderer, response: Message) -> bool:
    """Whether a response starts reasoning that never ends, and the template would put an empty block before that."""
    block = renderer.reasoning_block
    is_open = response.content.startswith(block.opening.strip()) and not response.tool_calls
    return is_open and block.closing.strip() in renderer.frame.lead


def generated_message(renderer: Renderer, text: str) -> Message:
    """A generated response as a message, with the opening of its reasoning if that was part of the prompt."""
    block = renderer.reasoning_block
    _, opening, rest = renderer.frame.generation_prompt.rpartition(block.opening.strip())
    is_opened = bool(opening) and not rest.strip() and block.closing.strip() in text
    return Message("assistant", opening + rest + text if is_opened else text)


def split_thought(renderer: Renderer, message: Message) -> Thought | None:
    """The reasoning of a response, from its field or from its text; None if it has none."""
    if message.reasoning is not None:
        return Thought(message.reasoning.strip(), message.content, None)
    for block in (THINK, renderer.reasoning_block):
        # The opening mark is missing in generated text where the generation prompt ends with it.
        before, found, answer = message.content.partition(block.closing.strip())
        if found:
            return Thought(before.strip().removeprefix(block.opening.strip()).strip(), answer.lstrip(), block)
    return None


def _turn(renderer: Renderer, history: Sequence[Message], response: Message, tools: Tools) -> Turn:
    prompt = renderer.prompt(history, tools)
    whole = renderer.finished([*history, response], tools)
    if not whole:
        raise renderer.refusal("renders nothing")
    thought = split_thought(renderer, response)
    text = whole[len(prompt) :] if whole.startswith(prompt) else None
    notes: tuple[str, ...] = ()
    if thought is None:
        text = text or _without_reasoning(renderer, history, response, tools, prompt)
    elif thought.reasoning and prompt.rstrip().endswith(renderer.reasoning_block.closing.strip()):
        raise renderer.refusal(
            "closes the reasoning block in its generation prompt, but the response has reasoning. Turn thinking on in"
            " data.chat_template_kwargs or in the row (usually enable_thinking: true), or remove the reasoning"
        )
    elif text is None or not _has_thought(renderer, text, response, thought):
        text, notes = _with_reasoning(renderer, history, response, tools, prompt, thought)
    content = (response.content if thought is None else thought.answer).strip()
    if content not in text and "".join(content.split()) not in "".join(text.split()):  # whitespace may differ
        notes += (CHANGED_TEXT,)
    return Turn(prompt, text, thought is not None and bool(thought.reasoning), notes)


def _has_thought(renderer: Renderer, text: str, response: Message, thought: Thought) -> bool:
    """Whether a rendered response has the reasoning, and no second, empty reasoning block."""
    if thought.block is not None:
        closing = thought.block.closing.strip()
        if text.count(closing) > response.content.count(closing):
            return False
        if not thought.reasoning:
            return closing in text or renderer.reasoning_block.closing.strip() in text
    elif not thought.reasoning:
        return True
    others = response._replace(content=thought.answer, reasoning=None).text + renderer.frame.lead
    return text.count(thought.reasoning) > (others + renderer.frame.closing).count(thought.reasoning)


def _with_reasoning(
    renderer: Renderer, history: Sequence[Message], response: Message, tools: Tools, prompt: str, thought: Thought
) -> tuple[str, tuple[str, ...]]:
    """The response text and warnings, for reasoning that the template did not render in the form it was given in."""
    bare = response._replace(content=thought.answer, reasoning=None)
    block = renderer.reasoning_block
    if not thought.reasoning and prompt.rstrip().endswith(block.closing.strip()):
        return _body(renderer, history, bare, tools), ()
    if thought.block is not None:
        as_field = bare._replace(reasoning=thought.reasoning)
        whole = renderer.finished([*history, as_field], tools)
        text = whole[len(prompt) :]
        if thought.reasoning and whole.startswith(prompt) and _has_thought(renderer, text, as_field, thought):
            return text, ()
    if thought.block is not None and thought.block.closing.strip() == block.closing.strip():
        reasoning = response.content.removesuffix(thought.answer)  # with the row's own line breaks
        reasoning = block.opening + reasoning if block.opening.strip() not in reasoning else reasoning.lstrip()
    else:
        reasoning = block.opening + thought.reasoning + block.closing
    return _after_opening(prompt, block, reasoning) + _body(renderer, history, bare, tools), (INSERTED_REASONING,)


def _without_reasoning(
    renderer: Renderer, history: Sequence[Message], response: Message, tools: Tools, prompt: str
) -> str:
    """The response text where the rendered conversation does not start with the prompt."""
    block = renderer.reasoning_block
    body = _body(renderer, history, response, tools)
    return block.closing + body if prompt.rstrip().endswith(block.opening.strip()) else body


def _after_opening(prompt: str, block: ReasoningBlock, reasoning: str) -> str:
    """`reasoning`, which starts with the opening mark, without as much of that as the prompt has already."""
    opening = block.opening.strip()
    if not prompt.rstrip().endswith(opening):
        return reasoning
    return reasoning.removeprefix(opening).removeprefix(prompt.rpartition(opening)[2])


def _body(renderer: Renderer, history: Sequence[Message], response: Message, tools: Tools) -> str:
    """A response without reasoning as the template renders it, from its first character on."""
    header, found, _ = renderer.finished([*history, Message("assistant", ANSWER)], tools).rpartition(ANSWER)
    whole = renderer.finished([*history, response], tools)
    for start in (header, header.rstrip(), renderer.prompt(history, tools)) if found else ():
        if whole.startswith(start):
            return whole[len(start) :]
    raise renderer.refusal("renders no response that could follow its generation prompt")


def _prefilled(renderer: Renderer, messages: Sequence[Message], tools: Tools) -> str:
    """A prompt that ends inside the assistant's last message."""
    history = join_prefills(messages[:-1])
    prefill = messages[-1]
    block = renderer.reasoning_block
    started = block.opening + prefill.reasoning if prefill.reasoning and not prefill.content else prefill.content
    # Templates only know finished reasoning: they would put an empty block in front of this one.
    if started.startswith(block.opening.strip()) and block.closing.strip() not in started:
        prompt = renderer.prompt(history, tools)
        return prompt + _after_opening(prompt, block, started)
    if split_thought(renderer, prefill) is None:
        return renderer.continued([*history, prefill], tools)
    turn = _turn(renderer, history, prefill._replace(content=prefill.content + ANSWER), tools)
    return turn.prompt + turn.response.rpartition(ANSWER)[0]

"""A conversation as text sequences with a loss mask.

Every response is trained after exactly the prompt that generation would give it. Usually the rendered conversation
starts with each of these prompts, and one sequence trains all responses. Templates of reasoning models render earlier
turns differently from the last; responses that the longer sequence does not contain get a sequence of their own.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from rlhf_cli.data.render.builtin_templates import TRANSCRIPT
from rlhf_cli.data.render.renderer import MARK, Renderer, TemplateRefusal, Tools
from rlhf_cli.data.render.turns import (
    CHANGED_TEXT,
    INSERTED_REASONING,
    Turn,
    cut_turn,
    prompt_text,
    render_turn,
    rendered_prompt,
    scored_text,
    split_thought,
)
from rlhf_cli.data.rows import Message, is_trained

# From this many messages on, a turn is rendered with only the few messages before it, which keeps the cost linear.
WINDOW_FROM = 10

FLAG_IGNORED = "a loss flag is set on a message that is not the assistant's; only data.loss_on=all trains those"
EMPTY_PROMPT = "the prompt is empty"
GREETING = "an assistant message before the first user message is not trained: the chat template has no prompt for it"
SEVERAL = "split into several sequences, because earlier turns look different in later prompts"
REASONING_NOT_SCORED = "the chat template drops reasoning, so the reward model does not see it"
HARMLESS_NOTES = (SEVERAL, INSERTED_REASONING)  # the row is trained as it was meant


class Segment(NamedTuple):
    """A stretch of text whose tokens are trained, or are context. Segments are tokenized one by one."""

    text: str
    trained: bool


class Rendered(NamedTuple):
    """The sequences of a row, the one that ends the conversation last, and warnings for the user.

    `ends` has the number of messages in each sequence, or is empty if there is one sequence with all of them.
    """

    sequences: list[list[Segment]]
    notes: tuple[str, ...]
    ends: tuple[int, ...] = ()


BoundaryCheck = Callable[[str, int], bool]  # whether a token of the text ends at this position
Spans = dict[int, tuple[int, int]]  # index of a message -> start and end of its response in a text


def prompt_segments(renderer: Renderer, messages: Sequence[Message], tools: Tools = None) -> Rendered:
    """The one sequence of a prompt. Raises TemplateRefusal."""
    conversation = Conversation(renderer, messages, tools, num_context=len(messages))
    text = prompt_text(renderer, messages, tools)
    return conversation.rendered([_segments(text, conversation.locate(text, conversation.cuts), set())])


def training_segments(
    renderer: Renderer,
    messages: Sequence[Message],
    tools: Tools = None,
    num_context: int = 0,
    train_all: bool = False,
    is_token_boundary: BoundaryCheck | None = None,
    is_cut: bool = False,
) -> Rendered:
    """Render the sequences that train each response of a conversation exactly once.

    Args:
        num_context: Number of leading messages that are only context, even where they are the assistant's.
        train_all: Train the context too, except for messages whose loss flag is off.
        is_token_boundary: A response that does not start and end between two tokens gets a sequence of its own, since
            cutting it out would change the tokens of later prompts.
        is_cut: The last message has no end; see `cut_turn`.

    Raises:
        TemplateRefusal: The template cannot render the conversation, or would drop a part of it.
    """
    conversation = Conversation(renderer, messages, tools, num_context)
    if not conversation.trained:
        raise TemplateRefusal("the conversation has no response to train: check its roles and loss flags")
    if not train_all and _has_flagged_context(messages):
        conversation.notes.append(FLAG_IGNORED)
    boundary_check = None if train_all else is_token_boundary
    sequences: list[list[Segment]] = []
    ends: tuple[int, ...] = ()
    remaining = conversation.trained
    while remaining:
        *earlier, last = remaining
        try:
            is_unended = is_cut and last == len(messages) - 1
            turn = cut_turn(renderer, messages, tools) if is_unended else conversation.turn(last)
        except TemplateRefusal:
            if not sequences or any(message.role == "user" for message in messages[:last]):
                raise
            conversation.notes.append(GREETING)
            break
        text = turn.prompt + conversation.trimmed(turn.response)
        spans = conversation.earlier_spans(text, earlier, last, boundary_check)
        spans[last] = (len(turn.prompt), len(text))
        ends = (last + 1, *ends)
        remaining = [index for index in earlier if index not in spans]
        if train_all and not sequences:
            sequences.append(conversation.all_trained(text, spans, last))
        else:
            sequences.append(_segments(text, spans, {*earlier, last}))
    if CHANGED_TEXT in conversation.notes:
        renderer.loses(CHANGED_TEXT)
    if len(sequences) > 1:
        conversation.notes.append(SEVERAL)
    return conversation.rendered(sequences[::-1])._replace(ends=ends)


def _has_flagged_context(messages: Sequence[Message]) -> bool:
    """Tell whether a loss flag asks to train a message that is not the assistant's."""
    return any(message.train for message in messages if message.role != "assistant")


def scored_segments(
    renderer: Renderer, messages: Sequence[Message], tools: Tools = None, num_context: int = 0
) -> Rendered:
    """The one sequence that a reward model reads: the whole rendered conversation. Raises TemplateRefusal."""
    conversation = Conversation(renderer, messages, tools, num_context, trims_marks=False)
    last = len(messages) - 1
    if rendered_prompt(renderer, messages[:-1]) is None:
        text = scored_text(renderer, messages, tools)
    else:
        text = conversation.turn(last).prompt + conversation.turn(last).response
    if not text:
        raise renderer.refusal("renders nothing")
    text = conversation.trimmed(text)
    spans = conversation.locate(text, sorted({*conversation.trained, *conversation.cuts} - {last}))
    try:
        prompt = prompt_text(renderer, messages[:-1], tools)
    except TemplateRefusal:
        prompt = ""
    if prompt and text.startswith(prompt):
        spans[last] = (len(prompt), len(text))
    else:
        spans = {last: (0, len(text))}
    thought = split_thought(renderer, messages[-1])
    if thought is not None and thought.reasoning not in text:
        conversation.notes.append(REASONING_NOT_SCORED)
    conversation.notes = [note for note in conversation.notes if note != INSERTED_REASONING]
    return conversation.rendered([_segments(text, spans, {*conversation.trained, last})])


class Conversation:
    """One conversation while it is rendered.

    Attributes:
        trained: Indices of the responses to train.
        cuts: Indices of the responses that are tokenized apart from their context even when they are not trained.
            Built-in templates need this: their marks are plain text, which could merge with the text before it.
    """

    def __init__(
        self, renderer: Renderer, messages: Sequence[Message], tools: Tools, num_context: int, trims_marks: bool = True
    ):
        self.renderer = renderer
        self.messages = messages
        self.tools = tools
        self.notes = renderer.check(messages, tools)
        if messages and not any(m.content.strip() or m.images for m in messages if m.role != "assistant"):
            self.notes.append(EMPTY_PROMPT)
        self.trained = [index for index in range(num_context, len(messages)) if is_trained(messages[index])]
        self.responses = [i for i, m in enumerate(messages) if m.role == "assistant" and not m.is_prefill]
        template = renderer.template
        self.cuts = self.responses if template.is_builtin else []
        # An EOS that is added after a model's own template follows all that the template renders.
        has_marks = template.is_builtin or (trims_marks and not template.add_special_tokens)
        self._end_marks = tuple(mark for mark in (renderer.eos, *(template.stop if has_marks else ())) if mark)
        self._turns: dict[int, Turn] = {}

    def rendered(self, sequences: list[list[Segment]]) -> Rendered:
        return Rendered(sequences, tuple(dict.fromkeys(self.notes)))

    def turn(self, index: int) -> Turn:
        """A response after its whole prompt."""
        if index not in self._turns:
            self._turns[index] = render_turn(self.renderer, self.messages[: index + 1], self.tools)
            self._note(index, self._turns[index])
        return self._turns[index]

    def trimmed(self, text: str) -> str:
        """Without the line break after an end mark, which the model does not generate."""
        stripped = text.rstrip()
        return stripped if stripped.endswith(self._end_marks) else text

    def locate(self, text: str, indices: Sequence[int]) -> Spans:
        """Where these responses are in `text`, for those that it contains after their exact prompts."""
        spans: Spans = {}
        previous = dict(zip(self.responses[1:], self.responses, strict=False))
        for index in indices:
            span = None
            if index >= WINDOW_FROM and index not in self._turns and previous.get(index) in spans:
                span = self._span_after(text, index, previous[index], spans[previous[index]])
            if span is None:
                try:
                    span = self._plain_span(text, index) or self._span_in(text, self.turn(index))
                except TemplateRefusal:
                    continue
            if span is not None:
                spans[index] = span
        return spans

    def earlier_spans(
        self, text: str, earlier: Sequence[int], last: int, is_token_boundary: BoundaryCheck | None
    ) -> Spans:
        """Locate the `earlier` responses and the cuts in a text that ends with message `last`.

        A response that starts or ends inside a token is omitted, unless the template cuts out every response anyway.
        """
        earlier_cuts = [index for index in self.cuts if index < last]
        spans = self.locate(text, sorted({*earlier, *earlier_cuts}))
        if is_token_boundary is None or self.cuts:
            return spans
        return {index: span for index, span in spans.items() if all(is_token_boundary(text, at) for at in span)}

    def all_trained(self, text: str, spans: Spans, last: int) -> list[Segment]:
        """Segments that train everything in `text` but the messages whose loss flag is off."""
        excluded = [index for index in range(last) if self.messages[index].train is False]
        spans = spans | self.locate(text, [index for index in excluded if index in self.responses])
        if any(index not in spans for index in excluded):
            raise self.renderer.refusal(
                "gives no way to exclude a message with a loss flag of 0 under data.loss_on=all; use data.loss_on=auto"
            )
        return _segments(text, spans, spans.keys() - excluded, trains_context=True)

    def _note(self, index: int, turn: Turn) -> None:
        if turn.notes and index in self.trained:
            self.notes += turn.notes

    def _plain_span(self, text: str, index: int) -> tuple[int, int] | None:
        """The span of a response that is only text and appears unchanged. This takes one rendering instead of two."""
        response = self.messages[index]
        if index in self._turns or response.tool_calls or response.extra or split_thought(self.renderer, response):
            return None
        if response.written and self.renderer.template.jinja == TRANSCRIPT:  # its whitespace is part of the turn
            return None
        frame = self.renderer.frame
        if not frame.generation_prompt or (index and self.messages[index - 1].is_prefill):
            return None
        prompt = prompt_text(self.renderer, self.messages[:index], self.tools)
        return self._span_in(text, Turn(prompt, frame.lead + response.content + frame.closing))

    def _span_in(self, text: str, turn: Turn) -> tuple[int, int] | None:
        return self._span(text, len(turn.prompt), turn) if text.startswith(turn.prompt) else None

    def _span(self, text: str, start: int, turn: Turn) -> tuple[int, int] | None:
        for form in self._earlier_forms(turn):
            if text.startswith(form, start):
                return start, start + len(form)
        return None

    def _earlier_forms(self, turn: Turn) -> Iterator[str]:
        """The forms in which a response may appear in the middle of a conversation without losing anything."""
        frame = self.renderer.frame
        forms = [turn.response]
        if not turn.has_reasoning and frame.lead.strip():
            forms.append(turn.response.removeprefix(frame.lead))  # only the last turn has an empty reasoning block
        for form in forms:
            yield self.trimmed(form)
            first_mark = re.match(rf"\s*(?:{MARK})", frame.closing)
            if first_mark and form.endswith(frame.closing):  # an EOS after the end mark ends only the conversation
                yield form.removesuffix(frame.closing) + first_mark[0]

    def _span_after(self, text: str, index: int, previous: int, span: tuple[int, int]) -> tuple[int, int] | None:
        """The span of a response from that of the response before it, by rendering only the messages near both.

        `text` is known to start with the exact prompt of the previous response. The short conversation shows what the
        template appends to get to the next prompt. None if it changes earlier text instead, or if `text` continues
        differently, as it does with a template that numbers its turns.
        """
        messages = self.messages
        asked = next((i for i in range(previous - 1, -1, -1) if messages[i].role == "user"), None)
        if asked is None or any(message.is_prefill for message in messages[previous - 1 : index]):
            return None
        opening = [messages[0], messages[asked]] if messages[0].role in ("system", "developer") else [messages[asked]]
        try:
            known = self.renderer.prompt(opening, self.tools) + text[span[0] : span[1]]
            turn = render_turn(self.renderer, [*opening, *messages[previous : index + 1]], self.tools)
        except TemplateRefusal:
            return None
        between = turn.prompt[len(known) :]
        if not (turn.prompt.startswith(known) and text.startswith(between, span[1])):
            return None
        found = self._span(text, span[1] + len(between), turn)
        if found is not None:
            self._note(index, turn)
        return found


def _segments(text: str, spans: Spans, trained: set[int], trains_context: bool = False) -> list[Segment]:
    segments = []
    done = 0
    for index, (start, end) in sorted(spans.items()):
        start = max(start, done)
        segments += [Segment(text[done:start], trains_context), Segment(text[start:end], index in trained)]
        done = max(end, done)
    segments.append(Segment(text[done:], trains_context))
    return [segment for segment in segments if segment.text] or [Segment("", False)]

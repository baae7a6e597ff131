"""Take the fields out of a row by their standard names, as text, numbers or messages."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from rlhf_cli.data import rows
from rlhf_cli.data.parse.literals import LostContent, parse_literal
from rlhf_cli.data.parse.messages import (
    REASONING_KEYS,
    is_message,
    parse_flag,
    parse_messages,
    parse_prompt,
    template_inputs,
)
from rlhf_cli.data.parse.nested_text import messages_in, unreadable_list
from rlhf_cli.data.parse.transcripts import (
    as_prompt,
    has_lmflow_marks,
    parse_transcript,
    response_message,
    with_written_marks,
)
from rlhf_cli.data.rows import TEMPLATE_ARGUMENTS, TOOLS, TRANSCRIPT, Answer, Message, RowError

# Our name: what files call it, first match wins.
ALIASES: dict[str, tuple[str, ...]] = {
    "text": ("text", "sample"),
    "prompt": ("prompt_messages", "prompt", "instruction", "question", "query", "input"),
    "response": ("response", "output", "answer", "completion"),
    "responses": ("responses", "answers", "completions", "outputs", "output"),
    "ranks": ("ranks", "rank"),
    "scores": ("scores", "score", "overall_score"),
    "chosen": ("chosen", "positive", "chosen_messages"),
    "rejected": ("rejected", "negative", "rejected_messages"),
    "margin": ("margin",),
    "label": ("label", "sentiment"),
    "messages": ("messages", "conversations", "conversation", "context_messages"),
    "system": ("system", "system_prompt"),
    "input": ("input", "context"),
    "history": ("history",),
    "reasoning": REASONING_KEYS,
}
MESSAGE_FIELDS = ("prompt", "response", "chosen", "rejected", "messages")
OMITTED_MESSAGES = re.compile(r"\}'?\s+\.\.\.\s+'?\{")
SPREADSHEET_ERRORS = {"#N/A", "#NAME?", "#VALUE!", "#REF!", "#DIV/0!", "#NUM!", "#NULL!", "#SPILL!"}
LABEL = re.compile(r"[A-Za-z_-]*|[01]")
THINKING = "enable_thinking"  # a template argument that some datasets have as a column
TOOL_KEYS = {"name", "function"}
DECIMAL_COMMA = re.compile(r"[+-]?\d*,\d+(?:[eE][+-]?\d+)?")
THOUSANDS_OR_DECIMAL = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}")


def find_column(values: Mapping[str, Any], name: str) -> str | None:
    """The column that holds our field `name`, or None."""
    for column in ALIASES.get(name, (name,)):
        if column in values:
            return column
    return None


def without(values: Mapping[str, Any], *columns: str | None) -> dict[str, Any]:
    return {column: value for column, value in values.items() if column not in columns}


def input_column(values: Mapping[str, Any]) -> str | None:
    """The column with what a question is about: Alpaca's "input", Dolly's "context"."""
    column = find_column(values, "input")
    if column is None or column == find_column(values, "prompt"):
        return None
    value = values[column]
    is_missing = value is None or value != value
    return column if is_missing or as_text(value) is not None else None


def reasoning_column(values: Mapping[str, Any]) -> str | None:
    """The column with the reasoning of a row's response. A flag, or a single word such as "on", only describes it."""
    if "policy" in values:  # in the output of `rlhf generate`, the column belongs to the reference
        return None
    for column in REASONING_KEYS:
        value = values.get(column)
        if isinstance(value, str) and not LABEL.fullmatch(value.strip()):
            return column
    return None


def as_text(value: Any) -> str | None:
    """A string as it is, a number or truth value as text; None for anything else."""
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float) and math.isfinite(value):
        # A column with one fraction in it turns every 7 into 7.0.
        return str(int(value)) if value.is_integer() and abs(value) < 1e16 else repr(value)
    return str(value) if isinstance(value, int) else None


def is_hh(text: Any) -> bool:
    """Whether a value is a transcript, with either kind of marks."""
    if not isinstance(text, str):
        return False
    return has_lmflow_marks(text) or (text.lstrip("\n").startswith("Human:") and "\n\nAssistant:" in text)


def are_ranked(value: list[Any]) -> bool:
    """Whether the responses are objects with their own rank or score."""

    def has(response: dict[str, Any], *names: str) -> bool:
        return any(find_column(response, name) for name in names)

    return bool(value) and all(
        isinstance(v, dict) and has(v, "text", "response") and has(v, "ranks", "scores") for v in value
    )


class Fields(rows.Row):
    """A row whose fields are taken out by our names. Every error names the file, the row, the field and the reason."""

    def __contains__(self, name: Any) -> bool:
        """Whether an optional field has a value."""
        column = find_column(self.values, name)
        value = None if column is None else self.values[column]
        return value is not None and value == value and not (isinstance(value, str) and not value.strip())

    @property
    def is_in_table(self) -> bool:
        return self.storage == "table"

    def value(self, name: str, kind: Any = object, otherwise: str = "") -> Any:
        """The value of a field that must be there. otherwise: what it is if it is not of this kind."""
        column = find_column(self.values, name)
        if column is None:
            raise RowError(self.source, f"field {name!r} is missing", f"its columns are {', '.join(self.values)}")
        value = self.values[column]
        if value is None:
            raise RowError(self.source, f"field {column!r} is null")
        if isinstance(value, str):
            if len(value) < 12 and value.strip() in SPREADSHEET_ERRORS and self.is_in_table:
                raise self._wrong(name, "a spreadsheet error", value)
            # In a Parquet row of plain text, invalid JSON is text too, unless NumPy shortened it.
            may_be_list = OMITTED_MESSAGES.search(value) if self.storage == "arrow" else self.storage != "plain"
            if name == "messages" or (name in MESSAGE_FIELDS and may_be_list):
                messages = messages_in(value, column, self.source, may_be_text=name != "messages")
                if messages and (name == "messages" or self.is_in_table):  # see `with_nested_values` for Parquet
                    value = messages
        if not isinstance(value, kind):
            raise self._wrong(name, otherwise, value)
        return value

    def others(self, *names: str) -> dict[str, Any]:
        """The columns that none of these fields takes."""
        return without(self.values, *(find_column(self.values, name) for name in names))

    def beside(self, messages: tuple[Message, ...], *names: str) -> dict[str, Any]:
        """Return `others` for a conversation, without a system text or history that is part of `messages`."""
        if not self._has_unread_system(messages):
            names += ("system",)
        if not self._has_unread_history(messages):
            names += ("history",)
        columns = self.others(*names, TRANSCRIPT)
        if not columns.get(TOOLS) and (tools := self._fallback_tools(columns)):
            columns[TOOLS] = tools
        _, arguments = template_inputs(columns, self.source)  # fails now rather than when the row is rendered
        if THINKING in columns and (thinks := parse_flag(columns[THINKING])) is not None:
            columns[TEMPLATE_ARGUMENTS] = {THINKING: thinks} | (arguments or {})
        return columns

    def text(self, name: str) -> str:
        value = self.value(name)
        text = as_text(value)
        if text is None:
            raise self._wrong(name, "not text", value)
        return text

    def number(self, name: str) -> float:
        value = self.value(name)
        written = value.strip() if isinstance(value, str) else ""
        if THOUSANDS_OR_DECIMAL.fullmatch(written):
            raise self._wrong(name, "ambiguous: the comma may mark thousands or decimals; use a decimal point", value)
        try:
            number = float(written.replace(",", ".") if DECIMAL_COMMA.fullmatch(written) else value)
        except TypeError, ValueError, OverflowError:
            raise self._wrong(name, "not a number", value) from None
        if not math.isfinite(number):
            raise self._wrong(name, "not a finite number", value)
        return number

    def after_system(self, messages: tuple[Message, ...]) -> tuple[Message, ...]:
        """The messages after the system text of the row, unless they have their own."""
        if "system" not in self or (messages and messages[0].role in ("system", "developer")):
            return messages
        return (Message("system", self.text("system")), *messages)

    def prompt(self, may_be_empty: bool = False) -> tuple[Message, ...]:
        """The prompt as messages: the system text, the history, and the question with its `input_column`.

        A text may be a transcript.
        """
        if isinstance(self.value("prompt"), list | dict):
            messages = self.messages("prompt")
        elif self.has_hh_prompt:
            messages = as_prompt(self.hh_messages("prompt"))
        else:
            messages = (Message("user", self._question(may_be_empty)),)
        if TRANSCRIPT in self:
            messages = with_written_marks(messages, self.text(TRANSCRIPT))
        system = messages[:1] if messages and messages[0].role == "system" else ()
        return self.after_system((*system, *self.history(), *messages[len(system) :]))

    def history(self) -> tuple[Message, ...]:
        """Alpaca's `history`: earlier turns as `[question, response]` pairs, or as messages."""
        items = []
        for item in self._history_items() or ():
            if isinstance(item, list | tuple) and len(item) == 2:
                items += [{"role": "user", "content": item[0]}, {"role": "assistant", "content": item[1]}]
            elif isinstance(item, dict):
                items.append(item)
            else:
                raise self._wrong("history", "not a list of [question, response] pairs or of messages", item)
        self._note(items)
        return parse_messages(items, self.source, "history", self.read_image) if items else ()

    @property
    def has_hh_prompt(self) -> bool:
        prompt = self.values.get(find_column(self.values, "prompt") or "")
        return is_hh(prompt) or (isinstance(prompt, str) and prompt.startswith("\n\nHuman:"))

    def answer(self, name: str) -> tuple[Message, ...]:
        """A response as messages: text is one message of the assistant."""
        if isinstance(self.value(name), list | dict):
            return self.messages(name)
        text = self.text(name)
        column = reasoning_column(self.values) if name == "response" and "</think>" not in text else None
        reasoning = None if column is None else self.values[column]
        message = response_message(text) if self.has_hh_prompt else Message("assistant", text)
        return (message._replace(reasoning=reasoning),)

    def messages(self, name: str) -> tuple[Message, ...]:
        """A list of messages, one message, or LMFlow's `{"system", "messages": [...]}`."""
        value = self.value(name)
        self._note(value)
        system: tuple[Message, ...] = ()
        if is_message(value):
            value = [value]
        if isinstance(value, dict) and "messages" not in value:
            raise self._object_error(name, value)
        if isinstance(value, dict):
            if isinstance(value.get("system"), str) and value["system"]:
                system = (Message("system", value["system"]),)
            value = value.get("messages")
        if not isinstance(value, list) or not value:
            raise self._wrong(name, "not a list of messages", value)
        parse = parse_prompt if name == "prompt" else parse_messages
        column = find_column(self.values, name) or name
        messages = parse(value, self.source, column, self.read_image)
        if not messages:
            raise self._wrong(name, "empty", value)
        return system + messages

    def hh_messages(self, name: str) -> tuple[Message, ...]:
        """A transcript."""
        text = self.text(name)
        messages = parse_transcript(text)
        if not messages:
            expected = f"it must start with '\\n\\nHuman:', '\\n\\nAssistant:' or '###Human:', got {text[:60]!r}"
            raise RowError(self.source, f"field {name!r} is not an HH conversation", expected)
        return messages

    def ranking(self) -> tuple[tuple[Answer, ...], tuple[float, ...]]:
        """(responses, ranks with smaller = better) from ranks, or from scores with larger = better."""
        value = self.value("responses")
        if not isinstance(value, list) or len(value) < 2:
            raise self._wrong("responses", "not a list of two or more responses", value)
        self._note(value)
        if are_ranked(value):
            name = "ranks" if find_column(value[0], "ranks") else "scores"
            given = [v[find_column(v, "text") or find_column(v, "response")] for v in value]
            numbers = self._numbers(name, [v.get(find_column(v, name)) for v in value])
        else:
            name = "ranks" if "ranks" in self else "scores"
            given = value
            numbers = self._numbers(name, self.value(name))
        answers: list[Answer] = []
        for response in given:
            if isinstance(response, list) and response and all(map(is_message, response)):
                answers.append(self._ranked_messages(response))
            elif (text := as_text(response)) is not None:
                answers.append((response_message(text),) if self.has_hh_prompt else text)
            else:
                raise self._wrong("responses", "not all text", value)
        # rank = 1 + how many responses score higher, so that ties share a rank
        ranks = numbers if name == "ranks" else tuple(1.0 + sum(o > score for o in numbers) for score in numbers)
        if len(ranks) != len(answers):
            raise RowError(self.source, "responses and ranks differ in number", f"{len(answers)} and {len(ranks)}")
        return tuple(answers), ranks

    def note_unused_prompt(self) -> None:
        """For a row whose prompt is read from elsewhere, and might lack the images of this one."""
        with suppress(RowError):  # missing or invalid
            self._note(self.value("prompt"))

    def _note(self, messages: Any) -> None:
        if self.note_messages is not None:
            self.note_messages(messages)

    def _ranked_messages(self, items: list[Any]) -> tuple[Message, ...]:
        messages = parse_messages(items, self.source, "responses", self.read_image)
        if messages[0].role != "assistant":
            raise self._wrong("responses", "not all responses: a list of messages must start with the assistant", items)
        return messages

    def _question(self, may_be_empty: bool) -> str:
        text = self.text("prompt")
        about = self.text("input") if input_column(self.values) and "input" in self else ""
        if about.strip() and not _is_part_of(text, about.strip()):
            text = f"{text}\n\n{about}" if text.strip() else about
        if not text.strip() and self.is_in_table and not may_be_empty:
            advice = "delete a totals row; if cells were merged, repeat the prompt in every row"
            raise RowError(self.source, f"field {find_column(self.values, 'prompt')!r} is empty", advice)
        return text

    def _has_unread_system(self, messages: tuple[Message, ...]) -> bool:
        if "system" not in self:
            return False
        return not messages or messages[0].content != as_text(self.value("system"))

    def _has_unread_history(self, messages: tuple[Message, ...]) -> bool:
        if "history" not in self:
            return False
        return self._history_items() is None or any(message not in messages for message in self.history())

    def _fallback_tools(self, columns: Mapping[str, Any]) -> list[Any] | None:
        """Return the tools inside a conversation object (LMFlow), or else in `functions` (OpenAI's former name)."""
        nested = [value.get(TOOLS) for value in self.values.values() if _is_conversation(value)]
        candidates = [*reversed(nested), columns.get("functions")]
        return next(filter(_are_tools, candidates), None)

    def _history_items(self) -> list[Any] | None:
        """None without a history, and where a column of that name holds something else."""
        if "history" not in self:
            return None
        value = self.values["history"]
        if isinstance(value, str) and re.match(r"\s*\[\s*([\[({\]]|array\(|list\()", value):
            try:
                value = parse_literal(value)
            except LostContent as error:
                raise unreadable_list(value, "history", self.source, error) from None
            except ValueError:
                raise self._wrong("history", "not valid JSON", value) from None
        return value if isinstance(value, list) else None

    def _numbers(self, name: str, values: Any) -> tuple[float, ...]:
        ok = isinstance(values, list) and all(
            isinstance(v, int | float) and not isinstance(v, bool) and math.isfinite(v) for v in values
        )
        if not ok:
            raise RowError(self.source, f"field {name!r} is not a list of numbers", f"got {values!r:.60}")
        return tuple(float(v) for v in values)

    def _object_error(self, name: str, value: dict[str, Any]) -> RowError:
        column = find_column(self.values, name)
        advice = f"store it as a string (json.dumps), or select a field with data.columns.{name}={column}.FIELD"
        if value and all(str(key).isdecimal() for key in value):
            advice = 'if it is a whole column of a pandas table, save that with orient="records", lines=True'
        reason = f"field {column!r} is an object, not text or messages"
        return RowError(self.source, reason, f"got {value!r:.60}; {advice}")

    def _wrong(self, name: str, what: str, value: Any) -> RowError:
        column = find_column(self.values, name)
        return RowError(self.source, f"field {column!r} is {what}", f"got {value!r:.60}")


def _is_conversation(value: Any) -> bool:
    return isinstance(value, dict) and "messages" in value


def _are_tools(value: Any) -> bool:
    if not isinstance(value, list) or not value:
        return False
    return all(isinstance(tool, dict) and tool.keys() & TOOL_KEYS for tool in value)


def _is_part_of(text: str, part: str) -> bool:
    """Whether a prompt holds this already: as lines of its own, or so much of it that it is not there by chance."""
    return f"\n{part}\n" in f"\n{text}\n" or (len(part) > 20 and part in text)

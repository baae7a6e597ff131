"""Read messages, tool calls and tool definitions in the layouts that datasets use."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from rlhf_cli.data.images import ImageRef, image_ref
from rlhf_cli.data.parse.blocks import media_kind, with_typed_parts
from rlhf_cli.data.parse.literals import is_bracketed, parse_literal
from rlhf_cli.data.rows import (
    DOCUMENTS,
    TEMPLATE_ARGUMENTS,
    TEMPLATE_COLUMNS,
    TOOLS,
    ImageReader,
    Message,
    PlacedImage,
    RowError,
)

ROLES = {
    "user": "user",
    "human": "user",
    "assistant": "assistant",
    "gpt": "assistant",
    "model": "assistant",
    "bot": "assistant",
    "chatbot": "assistant",
    "system": "system",
    "developer": "developer",
    "tool": "tool",
    "observation": "tool",
    "function": "tool",
    "function_response": "tool",
    "tool_response": "tool",
    "ipython": "tool",
    "environment": "environment",
    "function_call": "assistant",
    "tool_call": "assistant",
}
CALLING_ROLES = ("function_call", "tool_call")  # the content of such a message is the call
REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
LOSS_KEYS = (
    *("weight", "loss", "train", "training", "trainable"),
    *("loss_weight", "loss_scale", "loss_mask", "step_loss_mask"),
)
MASKED = "masked"  # torchtune's flag, which is true for a message that is not trained
NAMES_A_WEIGHT = re.compile(r"(?:^|_)(?:loss|mask|train|weight)", re.IGNORECASE)
PARTLY_TRAINED = ("loss flags for parts of a message", "only whole turns, with their tool calls, can be excluded")
PREFILL_KEYS = ("prefix", "partial")  # as the APIs of Mistral, DeepSeek and Kimi mark a prefill
PLAIN_KEYS = {"role", "from", "content", "value"}
READ_KEYS = {*PLAIN_KEYS, "tool_calls", "function_call", *REASONING_KEYS, *LOSS_KEYS, MASKED, *PREFILL_KEYS}
CONTENT_KEYS = {"content", "value", "tool_calls", "function_call"}
XTUNER_ROLES = {"system": "system", "input": "user", "output": "assistant"}
TEXT_PARTS = (None, "text", "input_text", "output_text")
REASONING_PARTS = ("thinking", "reasoning")
CALL_PARTS = ("tool_call", "tool_use", "function_call")
ARGUMENT_KEYS = ("arguments", "parameters", "input", "args")
FLAGS = {"true": True, "1": True, "1.0": True, "false": False, "0": False, "0.0": False}
# Set by transformers for every rendering, so a template argument cannot have these names.
RESERVED_ARGUMENTS = {
    "messages",
    "conversations",
    "chat_template",
    "add_generation_prompt",
    "continue_final_message",
    "return_assistant_tokens_mask",
}
THOUGHT_BEFORE_CALL = re.compile(r"\s*<think>(.*?)</think>", re.DOTALL)
TAGGED_CALL = re.compile(r"<tool_call>(.*?)</tool_call>", re.DOTALL)


class BadMessage(ValueError):
    """The arguments are a reason that can be counted, such as "an unknown role", and the details."""


class _Body(NamedTuple):
    """The content of a message, separated from its reasoning, tool calls and images. It may not be text yet."""

    content: Any
    reasoning: str | None
    calls: tuple[dict[str, Any], ...]
    images: tuple[PlacedImage, ...] = ()


def image_at_path(part: Mapping[str, Any]) -> ImageRef:
    """Read an image part as `Message.as_dict` writes it."""
    if not isinstance(part.get("path"), str):
        raise BadMessage("a content part that is not text", f"got {part!r:.60}; an image needs a `path` here")
    try:
        return image_ref(part["path"])
    except OSError as error:
        raise BadMessage("a missing image", f"{part['path']}: {error.strerror}") from None


def parse_messages(
    items: Sequence[Any], source: str, field: str = "messages", read_image: ImageReader | None = image_at_path
) -> tuple[Message, ...]:
    """Messages from OpenAI's `{"role", "content"}`, ShareGPT's `{"from", "value"}` or `{"human", "assistant"}` pairs.

    Args:
        read_image: None rejects image parts.

    Raises:
        RowError: It names the source, the field and the message.
    """
    messages: list[Message] = []
    for number, item in enumerate(items, start=1):
        try:
            for entry in _entries(item):
                message = _message(entry, read_image)
                is_call = bool(message.tool_calls) and _role(entry) in CALLING_ROLES
                if is_call and message.reasoning is None and messages and messages[-1].role == "assistant":
                    message = _joined(messages.pop(), message)
                messages.append(message)
        except BadMessage as error:
            reason, detail = error.args
            raise RowError(source, f"field {field!r} has {reason}", f"message {number}: {detail}") from None
    if any(message.is_prefill for message in messages[:-1]):
        messages[:-1] = [message._replace(is_prefill=False) for message in messages[:-1]]
    return tuple(messages)


def parse_prompt(
    items: Sequence[Any], source: str, field: str = "prompt", read_image: ImageReader | None = image_at_path
) -> tuple[Message, ...]:
    """`parse_messages` for a prompt: a last message of the assistant is a prefill, which the response continues."""
    messages = parse_messages(items, source, field, read_image)
    if not messages or messages[-1].role != "assistant" or messages[-1].tool_calls:
        return messages
    if any(items[-1].get(key) is False for key in PREFILL_KEYS):
        return messages
    if not (messages[-1].text or messages[-1].images):
        return messages[:-1]
    return (*messages[:-1], messages[-1]._replace(is_prefill=True))


def is_message(item: Any) -> bool:
    return isinstance(item, dict) and ("role" in item or "from" in item)


def is_conversation(value: Any) -> bool:
    """Whether a value is a list of messages, whatever its column is called and even if some message is invalid."""
    if not isinstance(value, list) or not all(isinstance(item, dict) for item in value):
        return False
    return any(_has_content(item) or (len(item) > 1 and item.keys() <= ROLES.keys()) for item in value)


def _has_content(item: dict[str, Any]) -> bool:
    if is_message(item):
        return "parts" in item or not CONTENT_KEYS.isdisjoint(item)
    return item.keys() == {"parts"}


def parse_flag(value: Any) -> bool | None:
    """True or False for the usual spellings of a truth value, else None."""
    return FLAGS.get(str(value).strip().lower())


def template_inputs(columns: Mapping[str, Any], source: str) -> tuple[list[Any] | None, dict[str, Any] | None]:
    """The tools in a row's columns, and the template arguments, which include its documents. Raises RowError."""
    if columns.keys().isdisjoint(TEMPLATE_COLUMNS):
        return None, None
    arguments = _parse_arguments(columns.get(TEMPLATE_ARGUMENTS), source)
    if documents := parse_documents(columns.get(DOCUMENTS), source):
        arguments = {DOCUMENTS: documents} | (arguments or {})
    return parse_tools(columns.get(TOOLS), source), arguments


def parse_documents(value: Any, source: str) -> list[Any] | None:
    """The objects in a `documents` column, as `apply_chat_template` takes them; None if it holds anything else."""
    if isinstance(value, str) and re.match(r"""\s*\[\s*\{\s*["']""", value):
        try:
            value = parse_literal(value)
        except ValueError:
            raise RowError(source, f"field {DOCUMENTS!r} is not valid JSON", f"got {value!r:.60}") from None
    return value if isinstance(value, list) and all(isinstance(document, dict) for document in value) else None


def parse_tools(value: Any, source: str) -> list[Any] | None:
    """The tool definitions in a `tools` column; None if it is empty or holds something else, such as tool names.

    Definitions that are stored as JSON text, as in ShareGPT files, get the wrapper `{"type": "function", ...}`.
    """

    def from_text(text: str) -> list[Any]:
        try:
            found = parse_literal(text)
        except ValueError:
            raise RowError(source, f"field {TOOLS!r} is not valid JSON", f"got {text!r:.60}") from None
        tools = found if isinstance(found, list) else [found]
        return [{"type": "function", "function": _definition(tool)} if _is_bare(tool) else tool for tool in tools]

    tools = []
    for entry in value if isinstance(value, list | tuple) else [value]:
        tools += from_text(entry) if is_bracketed(entry) else [entry]
    return tools if tools and all(isinstance(tool, dict) for tool in tools) else None


def _is_bare(tool: Any) -> bool:
    return isinstance(tool, dict) and "name" in tool and "function" not in tool


def _definition(tool: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in tool.items() if (key, value) != ("type", "function")}


def _parse_arguments(value: Any, source: str) -> dict[str, Any] | None:
    if value is None or (isinstance(value, str) and not value.strip()):
        return None
    try:
        arguments = parse_literal(value) if isinstance(value, str) else value
    except ValueError:
        arguments = None
    if not isinstance(arguments, dict):
        raise RowError(source, f"field {TEMPLATE_ARGUMENTS!r} is not an object", f"got {value!r:.60}")
    if reserved := sorted(arguments.keys() & RESERVED_ARGUMENTS):
        raise RowError(source, f"field {TEMPLATE_ARGUMENTS!r} has a reserved name", f"remove {reserved[0]!r}")
    return {name: argument for name, argument in arguments.items() if argument is not None}


def _entries(item: Any) -> Iterable[Mapping[str, Any]]:
    """Return the messages in one item of a list, which may be a whole exchange or hold tool results as parts."""
    if not isinstance(item, Mapping):
        raise BadMessage("a message that is not an object", f"got {item!r:.60}")
    if "output" in item and item.keys() <= XTUNER_ROLES.keys():
        item = _xtuner_exchange(item)
    exchange = {key: value for key, value in item.items() if value is not None or key in ROLES}  # without padding
    if exchange and exchange.keys() <= ROLES.keys():
        return _exchange_entries(exchange)
    item = with_typed_parts(item)
    if isinstance(item.get("content"), list):
        return _split_tool_results(item)
    return [item]


def _xtuner_exchange(turn: Mapping[str, Any]) -> dict[str, Any]:
    """Rename the keys of a turn in XTuner's layout to roles, and drop an empty system text."""
    if not turn.get("input"):
        raise BadMessage("a turn without an input", "for pretraining, put the output into a column `text`")
    return {XTUNER_ROLES[key]: text for key, text in turn.items() if text or key != "system"}


def _exchange_entries(exchange: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Convert `{role: content, ...}` to messages, starting with the system and user messages."""
    order = {"system": 0, "user": 1}
    roles = sorted(exchange, key=lambda role: order.get(ROLES[role], 2))
    return [{"role": role, "content": exchange[role]} for role in roles if exchange[role] is not None]


def _split_tool_results(item: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield a tool message for each result among the parts, and then a message with any other parts."""
    parts = item["content"]
    results = [part for part in parts if isinstance(part, dict) and part.get("type") == "tool_result"]
    for part in results:
        origin = {"name": part.get("name"), "tool_call_id": part.get("tool_use_id")}
        yield {"role": "tool", "content": part.get("content") or "", **origin}
    if not results or len(results) < len(parts):
        yield {**item, "content": [part for part in parts if part not in results]}


def _role(item: Mapping[str, Any]) -> str:
    return str(item.get("role") or item.get("from")).strip().lower()


def _joined(turn: Message, call: Message) -> Message:
    """Add a lone call to the assistant's turn. Without a loss flag, it has that of an earlier call."""
    inherits_flag = call.train is None and bool(turn.tool_calls)
    if not inherits_flag and (turn.train is False) != (call.train is False):
        raise BadMessage(*PARTLY_TRAINED)
    return turn._replace(tool_calls=turn.tool_calls + call.tool_calls)


def _message(item: Mapping[str, Any], read_image: ImageReader | None) -> Message:
    given_role = _role(item)
    role = ROLES.get(given_role)
    if role is None:
        raise BadMessage("an unknown role", f"got {item.get('role', item.get('from'))!r}; allowed: {', '.join(ROLES)}")
    content: Any = item.get("content")
    if content is None:
        content = item.get("value")
    if isinstance(content, str) and item.keys() <= PLAIN_KEYS and given_role not in CALLING_ROLES:
        return Message(role, content)

    content, reasoning, calls, images = _body(item, content, given_role, read_image)
    extra = {key: value for key, value in item.items() if key not in READ_KEYS and _is_json(value)}
    if attached := _attached_images(item, read_image):
        images = attached + images
        del extra["images"]
    if role != "assistant" and (calls or reasoning):
        raise BadMessage("tool calls or reasoning outside the assistant's messages", f"its role is {role!r}")
    if role == "assistant":
        _reject_unknown_weights(extra)
    is_prefill = role == "assistant" and any(item.get(key) is True for key in PREFILL_KEYS)
    return Message(role, _text(content, role), reasoning, calls, extra or None, _loss_flag(item), is_prefill, images)


def _body(item: Mapping[str, Any], content: Any, given_role: str, read_image: ImageReader | None) -> _Body:
    """Combine the reasoning and the tool calls under a message's own keys with those inside its content."""
    reasoning = _reasoning(item)
    calls = _calls(item.get("tool_calls") or item.get("function_call") or [])
    if given_role in CALLING_ROLES and content:
        if isinstance(content, str) and (thought := THOUGHT_BEFORE_CALL.match(content)):
            reasoning = thought[1].strip()
            content = content[thought.end() :]
        return _Body("", reasoning, calls + _calls(content))
    if are_parts(content, ROLES[given_role]):
        parts = _parts(content, read_image)
        return _Body(parts.content, reasoning or parts.reasoning, calls + parts.calls, parts.images)
    if content is None and (calls or reasoning):
        content = ""
    return _Body(content, reasoning, calls)


def _reasoning(item: Mapping[str, Any]) -> str | None:
    """Return the first text under one of the reasoning keys. A flag such as `"thinking": true` is ignored."""
    texts = [item[key] for key in REASONING_KEYS if item.get(key) and item[key] is not True]
    if not texts:
        return None
    if not all(isinstance(text, str) for text in texts):
        raise BadMessage("reasoning that is not text", f"got {item!r:.80}")
    return str(texts[0])


def _attached_images(item: Mapping[str, Any], read_image: ImageReader | None) -> tuple[PlacedImage, ...]:
    """Read the `images` of a message in Ollama's layout. They precede its text."""
    if read_image is None or not isinstance(item.get("images"), list):
        return ()
    return tuple(PlacedImage(0, read_image({"image": entry})) for entry in item["images"])


def _is_json(value: Any) -> bool:
    return isinstance(value, str | int | float | list | dict)


def _text(content: Any, role: str) -> str:
    if isinstance(content, str):
        return content
    is_number = isinstance(content, int | float) and not isinstance(content, bool) and content == content
    if is_number or (role == "tool" and isinstance(content, list | dict | bool)):
        return json.dumps(content, ensure_ascii=False, default=str)
    raise BadMessage("a message without text", f"got {content!r:.60}")


def _loss_flag(item: Mapping[str, Any]) -> bool | None:
    flags = []
    for key in (*LOSS_KEYS, MASKED):
        if item.get(key) is not None:
            flag = parse_flag(item[key])
            if flag is None:
                raise BadMessage("a loss flag other than 0 or 1", f"{key} is {item[key]!r:.40}")
            flags.append(not flag if key == MASKED else flag)
    if item.get("train_detail") or item.get("training_detail"):
        raise BadMessage(*PARTLY_TRAINED)
    return all(flags) if flags else None


def _reject_unknown_weights(extra: Mapping[str, Any]) -> None:
    """A number or a flag with such a name is meant to change the loss, but only the chat template would get it."""
    for key, value in extra.items():
        if isinstance(value, int | float) and NAMES_A_WEIGHT.search(str(key)):
            raise BadMessage("an unknown loss flag", f"rename {key!r} to 'loss', which takes 0 or 1, or remove it")


def are_parts(content: Any, role: str) -> bool:
    """Whether content is a list of typed parts. The result of a tool may be any other list."""
    if not isinstance(content, list):
        return False
    kinds = ("text", "image", "image_url", "audio", "video")
    return role != "tool" or (bool(content) and all(isinstance(p, dict) and p.get("type") in kinds for p in content))


def _parts(parts: list[Any], read_image: ImageReader | None = None) -> _Body:
    """Collect the text, the reasoning, the tool calls and the images in a list of typed parts."""
    texts: list[str] = []
    images = []
    thoughts = []
    calls: tuple[dict[str, Any], ...] = ()
    for part in parts:
        if not isinstance(part, dict):
            part = {"text": part}
        kind = part.get("type")
        value = _part_value(part, kind)
        if kind in TEXT_PARTS and isinstance(value, str):
            if read_image is not None and part.get("image"):  # one part with both
                images.append(PlacedImage(sum(map(len, texts)), read_image({"image": part["image"]})))
            texts.append(value)
        elif kind in REASONING_PARTS and isinstance(value, str):
            thoughts.append(value)
        elif kind in CALL_PARTS:
            calls += _calls(part if value is None else value)
        elif read_image is not None and media_kind(part) == "image":
            images.append(PlacedImage(sum(map(len, texts)), read_image(part)))
        else:
            raise _unsupported_part(part)
        if any(parse_flag(part.get(key)) is False for key in LOSS_KEYS):
            raise BadMessage(*PARTLY_TRAINED)
    return _Body("".join(texts), "".join(thoughts) or None, calls, tuple(images))


def _part_value(part: dict[str, Any], kind: Any) -> Any:
    """Return the payload of a part of this type, or None. Reasoning that has parts of its own is joined."""
    if isinstance(kind, list | dict):
        raise BadMessage("a content part that is not text", f"its type is {kind!r:.60}")
    value = next((part[key] for key in ("text", "value", "content", kind) if part.get(key) is not None), None)
    if kind in REASONING_PARTS and isinstance(value, list):
        return _parts(value).content
    return value


def _unsupported_part(part: dict[str, Any]) -> BadMessage:
    problem = "video and audio are not supported"
    if media_kind(part) == "image":
        problem = "image parts need data.images=auto"
    return BadMessage("a content part that is not text", f"got {part!r:.60}; {problem}")


def _calls(value: Any) -> tuple[dict[str, Any], ...]:
    """Convert one or several tool calls, given as objects or as JSON text, to OpenAI's layout."""
    if isinstance(value, list | tuple):
        return tuple(call for entry in value for call in _calls(entry))
    if isinstance(value, str):
        try:
            decoded = [parse_literal(text) for text in TAGGED_CALL.findall(value) or [value]]
        except ValueError:
            raise BadMessage("a tool call that is not valid JSON", f"got {value!r:.80}") from None
        return _calls([call for call in decoded if call is not None])
    return (_call(value),)


def _call(value: Any) -> dict[str, Any]:
    """Convert one tool call, with or without the wrapper `{"function": ...}`, to OpenAI's layout."""
    function = value
    if isinstance(value, dict) and value.get("function"):
        function = value["function"]
    name = function.get("name") if isinstance(function, dict) else None
    if not isinstance(name, str) or not name:
        raise BadMessage("a tool call without a name", f"got {value!r:.80}")
    call = {"type": "function", "function": {"name": name, "arguments": _call_arguments(function)}}
    if value.get("id") is None:
        return call
    return {"id": value["id"], **call}


def _call_arguments(function: dict[str, Any]) -> Any:
    """Check that the arguments are a JSON object or the text of one, and return them in the form they were given."""
    arguments: Any = next((function[key] for key in ARGUMENT_KEYS if function.get(key)), {})
    try:
        parsed = json.loads(arguments) if isinstance(arguments, str) else arguments
    except ValueError, RecursionError:
        parsed = None
    if not isinstance(parsed, dict) or not _can_dump(parsed):
        raise BadMessage("tool arguments that are not a JSON object", f"got {arguments!r:.80}")
    return arguments


def _can_dump(value: Any) -> bool:
    try:
        json.dumps(value)
    except TypeError, ValueError:
        return False
    return True

"""Convert the row layouts of fine-tuning services and other trainers to our columns.

Each step recognizes one layout and returns any other row unchanged. Layouts that differ only in a column's name are
in `fields.ALIASES`, and those of single messages in `messages.py`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from rlhf_cli.data.parse.benchmarks import BENCHMARK, from_labelled_pair, from_response_lists
from rlhf_cli.data.parse.blocks import first_object
from rlhf_cli.data.parse.fields import ALIASES, MESSAGE_FIELDS, find_column, without
from rlhf_cli.data.parse.formats import SHAPES, fitting_formats, normalize_columns
from rlhf_cli.data.parse.literals import decoded
from rlhf_cli.data.parse.messages import is_conversation, is_message
from rlhf_cli.data.parse.nested_columns import with_nested_values
from rlhf_cli.data.parse.nested_text import nested_value, role_of
from rlhf_cli.data.parse.unused_columns import may_hold_prompt
from rlhf_cli.data.parse.verdicts import KTO_TAG
from rlhf_cli.data.rows import TOOLS, Row, RowError
from rlhf_cli.options.schema import ComparisonDataConfig, FeedbackDataConfig, PreferenceDataConfig, SourceConfig
from rlhf_cli.options.schema.data import PromptSourceConfig, TokenSourceConfig

COMPARISONS = {"paired", "ranked", "labelled"}
SIDES = (
    ("preferred_output", "non_preferred_output"),  # OpenAI, Azure, Together, Fireworks
    ("preferred_completion", "non_preferred_completion"),  # OpenAI's API reference
    ("chosen_response", "rejected_response"),  # Axolotl, Argilla
)
GEMINI_SYSTEM = ("systemInstruction", "system_instruction", "systeminstruction")
GEMINI_FUNCTIONS = ("functionDeclarations", "function_declarations")
CONTENT_FIELDS = ("text", "prompt", "response", "responses", "chosen", "rejected", "messages")
CONTENT_COLUMNS = {column for name in CONTENT_FIELDS for column in ALIASES[name]}
MESSAGE_COLUMNS = {column for names in (*SIDES, *(ALIASES[name] for name in MESSAGE_FIELDS)) for column in names}

Values = dict[str, Any]


def usable_formats(data: SourceConfig) -> Collection[str]:
    """Return the formats that the stage prefers for a row. The prompt of a comparison is read as `rlhf rm` does."""
    if data.format != "auto":
        return (data.format,)
    if isinstance(data, ComparisonDataConfig | PromptSourceConfig):
        return COMPARISONS
    if isinstance(data, FeedbackDataConfig):
        return ("text2text", "conversation", "paired")
    return ("paired", "ranked") if isinstance(data, PreferenceDataConfig) else SHAPES


def standard_row(data: SourceConfig, row: Row | RowError, file_format: str | None = None) -> Row | RowError:
    """Return a reader's row in our columns, or the reason why it cannot be used.

    Args:
        file_format: The format of the row's file, once its first row has decided it.
    """
    if isinstance(row, RowError):
        return row
    row = normalize_columns(row)
    try:
        columns = row.values if CONTENT_COLUMNS.isdisjoint(row.values) else MESSAGE_COLUMNS
        row = with_nested_values(row._replace(values=_decoded(row)), columns, not isinstance(data, PromptSourceConfig))
        values = _from_gemini(row.values, row)
        values = _from_bedrock(values, row)
    except RowError as error:
        return error
    values = _from_palm(values)
    values = _from_lone_conversation(values)
    if not _keeps_names(values, data):
        formats = usable_formats(data)
        try:
            values = _from_benchmark(values, row, formats if file_format is None else (file_format,), data)
        except RowError as error:
            return error
        if "paired" in formats:
            lacks_label = isinstance(data, FeedbackDataConfig) and not {"label", KTO_TAG} & {*values, *data.columns}
            values = _with_sides(values, only_compares=COMPARISONS.issuperset(formats) or lacks_label)
        if "text2text" in formats and file_format in (None, "text2text"):
            values = _with_messages_as_prompt(values)
    if "problem" in values and not fitting_formats(values):  # not an alias, since it is an extra column of other rows
        others = values if isinstance(data, PromptSourceConfig) else without(values, "problem")
        values = {"prompt": values["problem"]} | others
    return row if values is row.values else row._replace(values=values)


def _keeps_names(values: Values, data: SourceConfig) -> bool:
    """A stage that takes only prompts converts no more than it must, since reward functions get the other columns."""
    if not isinstance(data, PromptSourceConfig) or data.format == "paired" or {"chosen", "rejected"} <= values.keys():
        return False
    return "problem" in values or not CONTENT_COLUMNS.isdisjoint(values)


def _from_benchmark(values: Values, row: Row, formats: Collection[str], data: SourceConfig) -> Values:
    converted = from_labelled_pair(values, row) if "paired" in formats else values
    converted = from_response_lists(converted, row) if "ranked" in formats else converted
    if converted is values or not isinstance(data, TokenSourceConfig):
        return converted
    # Other lists may be the steps of one response, which must not be trained on as separate responses.
    return without(converted, BENCHMARK) if BENCHMARK in converted else values


def _decoded(row: Row) -> Values:
    """Decode the nested columns of a service's row if they were saved as text, as in the cells of a table."""
    values = row.values
    request = decoded(values.get("input"), nested_value) if any(chosen in values for chosen, _ in SIDES) else None
    is_openai = isinstance(values.get("input"), str) and isinstance(request, dict) and "messages" in request
    messages = values.get("messages" if "schemaVersion" in values else "contents")  # of Bedrock, or of Gemini
    is_other = row.storage != "plain" and isinstance(messages, str) and is_conversation(decoded(messages, nested_value))
    if not (is_openai or is_other):
        return values
    found = {column: decoded(value, nested_value) for column, value in values.items()}
    for column in (side for sides in SIDES for side in sides if side in values):
        if not is_conversation(found[column]):  # a response may be JSON itself
            found[column] = values[column]
    return found


def _with_sides(values: Values, only_compares: bool) -> Values:
    """Rename the two sides of a pair, unless the row has a response that SFT could train on instead."""
    if find_column(values, "chosen"):
        return values
    response = find_column(values, "response")
    messages = find_column(values, "messages")
    if only_compares and messages and is_conversation(values.get("rejected_messages")):  # ms-swift
        return without(values, messages, "rejected_response") | {"chosen": values[messages]}
    if find_column(values, "rejected"):
        return values
    has_response = response or "text" in values or (messages and _last_role(values[messages]) == "assistant")
    if has_response and not only_compares:
        return values
    for chosen, rejected in SIDES:
        if chosen in values and rejected in values:
            return without(values, chosen, rejected) | {"chosen": values[chosen], "rejected": values[rejected]}
    # ms-swift adds a rejected response to a row for SFT. Next to `accepted_response`, say, that would be a guess.
    if only_compares and [column for column in values if column.endswith("_response")] == ["rejected_response"]:
        others = without(values, "rejected_response") | {"rejected": values["rejected_response"]}
        if response:
            return without(others, response) | {"chosen": values[response]}
        if messages and _last_role(values[messages]) == "assistant":
            prompt = list(values[messages])
            while _last_role(prompt) in ("assistant", "tool"):  # it replaces all that follows the last user message
                prompt.pop()
            return others | {messages: prompt, "chosen": values[messages][len(prompt) :]}
    return values


def _with_messages_as_prompt(values: Values) -> Values:
    """A conversation that ends with a question is the prompt of the response in another column."""
    response = find_column(values, "response")
    messages = find_column(values, "messages")
    if not (response and messages) or find_column(values, "prompt") or find_column(values, "chosen"):
        return values
    given = values[response]
    is_response = isinstance(given, str) or is_message(given) or is_conversation(given)
    if not is_response or _last_role(values[messages]) != "user":
        return values
    return without(values, messages) | {"prompt": values[messages]}


def _last_role(messages: Any) -> str | None:
    return role_of(messages[-1]) if isinstance(messages, list) and messages else None


def _from_lone_conversation(values: Values) -> Values:
    """Read a conversation under any name, such as `dialog`, if no other column holds text."""
    if not CONTENT_COLUMNS.isdisjoint(values):
        return values
    found = [column for column, value in values.items() if is_conversation(value)]
    if len(found) != 1:
        return values
    others = without(values, *found)
    unread = without(others, TOOLS, *ALIASES["system"])
    if any(may_hold_prompt(column, value) for column, value in unread.items()):
        return values
    return others | {"messages": values[found[0]]}


def _from_palm(values: Values) -> Values:
    """Vertex AI's layout for text models."""
    if "input_text" in values and "output_text" in values and CONTENT_COLUMNS.isdisjoint(values):
        others = without(values, "input_text", "output_text")
        return others | {"prompt": values["input_text"], "response": values["output_text"]}
    return values


def _from_gemini(values: Values, row: Row) -> Values:
    """`contents` is a conversation, or the prompt of the scored `completions`."""
    contents = values.get("contents")
    if not is_conversation(contents) or find_column(values, "messages") or find_column(values, "prompt"):
        return values
    others = without(values, "contents", *GEMINI_SYSTEM)
    for column in GEMINI_SYSTEM:
        if system := values.get(column):
            others["system"] = _joined(system.get("parts") if isinstance(system, dict) else system, column, row)
    if isinstance(values.get(TOOLS), list):
        others[TOOLS] = [function for tool in values[TOOLS] for function in _gemini_functions(tool)]
    completions = values.get("completions")
    if not (isinstance(completions, list) and all(isinstance(entry, dict) for entry in completions)):
        return others | {"messages": contents}
    responses = [[{"role": "model"} | (first_object(entry, "completion") or {})] for entry in completions]
    scores = [entry.get("score") for entry in completions]
    return without(others, "completions") | {"prompt": contents, "responses": responses, "scores": scores}


def _gemini_functions(tool: Any) -> list[Any]:
    for key in GEMINI_FUNCTIONS:
        if isinstance(tool, dict) and isinstance(tool.get(key), list):
            return [{"type": "function", "function": function} for function in tool[key]]
    return [tool]


def _from_bedrock(values: Values, row: Row) -> Values:
    """`system` is a list of text blocks, tools are in `toolConfig`, and the last message may hold two `candidates`."""
    messages = values.get("messages")
    if not (isinstance(messages, list) and messages):
        return values
    if isinstance(values.get("system"), list):
        values = values | {"system": _joined(values["system"], "system", row)}
    if (config := first_object(values, "toolConfig")) and isinstance(config.get(TOOLS), list) and not values.get(TOOLS):
        values = without(values, "toolConfig") | {TOOLS: [_bedrock_function(tool) for tool in config[TOOLS]]}
    last = messages[-1]
    if not isinstance(last, dict) or not isinstance(last.get("candidates"), list) or last.get("content") is not None:
        return values
    labels = [entry.get("preferenceLabel") if isinstance(entry, dict) else None for entry in last["candidates"]]
    if labels not in (["preferred", "non-preferred"], ["non-preferred", "preferred"]):
        expected = f"expected the preferenceLabel preferred and non-preferred once each, got {labels!r:.60}"
        raise RowError(row.source, "field 'candidates' is not a pair", expected)
    sides = {
        "chosen" if label == "preferred" else "rejected": [{"role": "assistant", "content": entry.get("content")}]
        for label, entry in zip(labels, last["candidates"], strict=True)
    }
    return values | {"messages": messages[:-1]} | sides


def _bedrock_function(tool: Any) -> Any:
    spec = first_object(tool, "toolSpec") if isinstance(tool, dict) else None
    if spec is None:
        return tool
    function = without(spec, "inputSchema")
    if schema := first_object(spec, "inputSchema"):
        function["parameters"] = schema.get("json", schema)
    return {"type": "function", "function": function}


def _joined(blocks: Any, column: str, row: Row) -> str:
    """Return the text of a system message that is given as blocks. Each is a paragraph, as Gemini defines it."""
    blocks = blocks if isinstance(blocks, list) else [blocks]
    texts = [block.get("text") if isinstance(block, dict) else block for block in blocks]
    if not all(isinstance(text, str) for text in texts):
        raise RowError(row.source, f"field {column!r} is not text", f"got {blocks!r:.60}")
    return "\n\n".join(filter(None, texts))

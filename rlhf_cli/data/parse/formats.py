"""Raw columns -> typed rows: which format a file has, how each format is read, and what fine-tuning learns from it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from typing import Any

from rlhf_cli.data import rows
from rlhf_cli.data.parse import samples
from rlhf_cli.data.parse.fields import (
    ALIASES,
    THINKING,
    Fields,
    are_ranked,
    find_column,
    input_column,
    is_hh,
    reasoning_column,
)
from rlhf_cli.data.parse.messages import is_conversation, is_message, parse_flag, template_inputs
from rlhf_cli.data.parse.row_format import render_row
from rlhf_cli.data.parse.transcripts import has_lmflow_marks
from rlhf_cli.data.parse.unused_columns import may_hold_prompt, name_kind
from rlhf_cli.data.parse.verdicts import KNOWN, KTO_TAG, VERDICTS, read_label
from rlhf_cli.data.rows import DOCUMENTS, TEMPLATE_ARGUMENTS, TOOLS, Answer, Message, RowError
from rlhf_cli.errors import DataError

BESIDE_A_LABEL = "sample"  # a text where a label stands beside it; elsewhere a column of that name may be anything
RARE_NAMES = {"prompt_messages", "chosen_messages", "rejected_messages", "context_messages"}  # omitted in messages
UNFINISHED = "unfinished response"
CLASSES = ("0", "1", "negative", "positive")  # in a column `label`, these are as often a class as a verdict
FIELD_OF = {column: name for name, columns in reversed(ALIASES.items()) for column in columns} | {"input": "input"}
FIELD_OF |= {name: name for name in (TOOLS, TEMPLATE_ARGUMENTS, KTO_TAG)}
# format: (columns it needs, columns it also explains). A format gives way to another one that explains its columns.
SHAPES: dict[str, tuple[set[str], set[str]]] = {
    "text_only": ({"text"}, set()),
    "labelled": ({"text", "label"}, set()),
    "prompts": ({"prompt"}, {"system"}),
    "text2text": ({"prompt", "response"}, {"system"}),
    "ranked": ({"prompt", "responses"}, {"system", "ranks", "scores"}),
    "paired": ({"chosen", "rejected"}, {"system", "prompt", "margin", "messages"}),
    "conversation": ({"messages"}, {"system", "prompt"}),
}
# LMFlow's words in "type" (docs/source/examples/DATASETS.md); our own names are understood too.
DECLARED = {name: name for name in SHAPES} | {
    "paired_conversation": "paired",
    "paired_text_to_text": "paired",
    "text_to_scored_textlist": "ranked",
}


def detect_format(row: rows.Row, usable: Collection[str] = SHAPES) -> str:
    """Detect the format of a file from its first row. Raises DataError if the columns fit none, or more than one.

    Args:
        usable: The formats that the stage can use. If the columns fit one of them, the other formats do not count.
    """
    if row.kind == rows.DOCUMENT:
        return "text_only"
    present = {name for name in ALIASES if has_columns(row.values, name)}
    declared = DECLARED.get(row.kind or "")
    if declared and SHAPES[declared][0] <= present:
        return _hh_or(declared, row.values)
    candidates = _candidate_formats(row.values, usable)
    if not candidates:
        raise _unknown_format_error(row)
    if len(candidates) > 1:
        raise DataError(
            f"{row.source}: the columns {', '.join(row.values)} fit {' and '.join(candidates)};"
            f" choose data.format={' or '.join(reversed(candidates))}"
        )
    return _hh_or(candidates[0], row.values)


def _candidate_formats(values: Mapping[str, Any], usable: Collection[str]) -> list[str]:
    """Return the formats that fit a row, narrowed to the usable ones unless that could misread it."""
    fitting = fitting_formats(values)
    if "labelled" in fitting:  # a labelled text may be the response to a prompt in another column
        return fitting
    if "paired" in fitting and _sides_are_verdicts(values):
        return fitting
    return [name for name in fitting if name in usable] or fitting


def _unknown_format_error(row: rows.Row) -> DataError:
    """Explain why a row fits no format, and what to do about it."""
    columns = ", ".join(row.values) or "(none)"
    if any(name.startswith(rows.INPUT_IDS) or name.endswith(rows.INPUT_IDS) for name in row.values):
        return DataError(
            f"{row.source}: the row is tokenized (its columns are {columns}). Only `rlhf sft` reads token ids, from a"
            f" list in input_ids. Give the row's text, or name its columns with data.columns:\n{describe_formats()}"
        )
    if row.kind and row.kind not in DECLARED:
        columns += f' (declared "type": "{row.kind}", which is none of {", ".join(DECLARED)})'
    if is_message(row.values) and is_conversation([row.values]):
        return DataError(
            f"{row.source}: is a single message (its columns are {columns}), so it is unclear where a conversation"
            ' ends. Put each conversation into one row: {"messages": [...]}'
        )
    return DataError(
        f"{row.source}: cannot detect the format from the columns {columns}.\n{describe_formats()}\n"
        "Map the file's columns to these with data.columns={our name: its name}, or build a text with"
        " data.row_format='{column} {column}'."
    )


def _sides_are_verdicts(values: Mapping[str, Any]) -> bool:
    """Whether `chosen` and `rejected` may be flags or numbers of votes about a response in another column."""
    sides = (values[find_column(values, name) or ""] for name in ("chosen", "rejected"))
    return all(isinstance(side, int | float) or parse_flag(side) is not None or str(side).isdecimal() for side in sides)


def fitting_formats(values: Mapping[str, Any]) -> list[str]:
    present = {name for name in ALIASES if has_columns(values, name)}
    fits = [name for name, (needs, _) in SHAPES.items() if needs <= present]
    return [name for name in fits if not any(SHAPES[name][0] <= SHAPES[o][0] | SHAPES[o][1] for o in fits if o != name)]


def normalize_columns(row: rows.Row) -> rows.Row:
    """The row with headers such as `Prompt` or `System Prompt ` spelled as the formats know them.

    If the row fits no format as it is, all its columns are put in lower case.
    """
    renamed = _standard_names(tuple(row.values))
    if not renamed:
        return row
    before = fitting_formats(row.values)
    if not before:
        lowered = {name: name.strip().lower() for name in row.values if name.strip().lower() not in row.values}
        renamed = lowered | renamed
    values: dict[str, Any] = {}
    for name, value in row.values.items():
        new = renamed.get(name, name)
        values[name if new in values else new] = value
    if len(before) == 1 and len(fitting_formats(values)) > 1:
        return row
    if before == ["prompts"] and not find_column(values, "chosen"):
        values |= row.values  # a reward source may name `Answer` as the file does
    return row._replace(values=values)


@lru_cache(maxsize=256)
def _standard_names(columns: tuple[str, ...]) -> dict[str, str]:
    """The standard spelling of the columns that differ from it, unless another column is that field already."""
    given = {FIELD_OF.get(column) for column in columns} - {None}
    standard = {column: "_".join(str(column).lower().split()) for column in columns if column not in FIELD_OF}
    return {column: name for column, name in standard.items() if name in FIELD_OF and FIELD_OF[name] not in given}


def describe_formats(names: Iterable[str] = SHAPES) -> str:
    """What each format needs, one line each."""
    lines = []
    for name in names:
        fields = [ALIASES[field] for field in sorted(SHAPES[name][0], key=list(ALIASES).index)]
        hidden = RARE_NAMES if name == "labelled" else {*RARE_NAMES, BESIDE_A_LABEL}
        shown = [[alias for alias in aliases if alias not in hidden] for aliases in fields]
        columns = " + ".join(" or ".join(aliases) for aliases in shown)
        lines.append(f"  {name}: {columns}" + (" + ranks or scores" if name == "ranked" else ""))
    return "\n".join([*lines, "  hh: chosen + rejected, or text, each '\\n\\nHuman: ...\\n\\nAssistant: ...'"])


def parse_row(row: rows.Row, format: str, row_format: str | None = None) -> rows.ParsedRow:
    """One typed row. Raises RowError with file, row, field and reason."""
    if row_format is not None:
        return rows.TextRow(render_row(row_format, row.values, row.source), row.source, row.values)
    if row.kind == rows.DOCUMENT and format != "text_only":
        raise DataError(
            f"{row.source}: a .txt file is one plain text, but data.format is {format}; use text_only or auto"
            + (', or write one prompt per line as .jsonl: {"prompt": ...}' if format == "prompts" else "")
        )
    fields = Fields(*row)
    match format:
        case "text_only":
            return rows.TextRow(fields.text("text"), row.source, fields.others("text"), row.kind == rows.DOCUMENT)
        case "labelled":
            label = fields.value("label", str | int | float, "neither text nor a number")
            return rows.LabelledRow(fields.text("text"), label, row.source, fields.others("text", "label"))
        case "prompts":
            name = "text" if "prompt" not in fields and find_column(row.values, "text") else "prompt"
            prompt = (Message("user", fields.text(name)),) if name == "text" else fields.prompt(may_be_empty=True)
            return rows.PromptRow(prompt, row.source, fields.beside(prompt, name))
        case "text2text":
            prompt = fields.prompt()
            response = fields.answer("response")
            others = fields.beside(prompt, "prompt", "response")
            # The tools that write `history` train its responses, too.
            num_context = 0 if len(response) == 1 and fields.history() else len(prompt)
            return rows.DialogueRow(prompt + response, row.source, others, num_context)
        case "conversation":
            messages = fields.after_system(fields.messages("messages"))
            return rows.DialogueRow(messages, row.source, fields.beside(messages, "messages"))
        case "ranked":
            responses, ranks = fields.ranking()
            prompt = fields.prompt()
            others = fields.beside(prompt, "prompt", "responses", "ranks", "scores")
            return rows.RankedRow(prompt, responses, ranks, row.source, others)
        case "paired":
            return _paired(fields)
        case _:
            return _hh(fields)


def to_training(row: rows.ParsedRow) -> rows.TrainingRow:
    """What supervised fine-tuning learns from a row: a text, a dialogue, the chosen side, or the best-ranked answer."""
    match row:
        case rows.TextRow():
            return row
        case rows.DialogueRow():
            return _training_dialogue(row.messages, row.num_context, row, samples.unfinished_ending(row.columns))
        case rows.PairRow() | rows.RankedRow():
            return answer_row(row, *_best_answer(row))
        case rows.LabelledRow():
            raise DataError(
                f"{row.source}: the row has a text and a label; choose what to train on:"
                " data.row_format='{text}{label}' for both, data.format=text_only for the text alone"
            )
        case rows.PromptRow():
            raise DataError(
                f"{row.source}: the row has a prompt but no response to train on; name the response column with"
                " data.columns={response: ...}, or build a text with data.row_format"
            )


def skip_reason(row: rows.ParsedRow, is_as_given: bool = False) -> str | None:
    """Why SFT skips a row: its response is unfinished or incorrect, or a KTO file marks it as undesirable.

    Args:
        is_as_given: The user has asked for all responses. That does not apply to those that a verifier has judged.
    """
    if isinstance(row, rows.PairRow | rows.RankedRow):
        return UNFINISHED if _best_answer(row)[1] else None
    if is_as_given and not samples.has_verdict(row.columns):
        return None
    if samples.unfinished_ending(row.columns):
        return UNFINISHED
    if reason := samples.failed_verdict(row.columns):
        return reason
    column = _verdict_column(row)
    if column is None or VERDICTS[read_label(row.columns[column])]:
        return None
    return f"undesirable response ({column} is false)"


def _verdict_column(row: rows.ParsedRow) -> str | None:
    """The column that tells whether the response of a conversation is desirable, as in files for KTO."""
    if not isinstance(row, rows.DialogueRow | rows.TokenizedRow) or _is_generated(row):
        return None
    column, label = _label(row)
    return column if label in VERDICTS and (column == KTO_TAG or label not in CLASSES) else None


def _label(row: rows.ParsedRow) -> tuple[str, str]:
    tag = read_label(row.columns.get(KTO_TAG))
    return (KTO_TAG, tag) if tag else ("label", read_label(row.columns.get("label")))


def _is_generated(row: rows.ParsedRow) -> bool:
    """Whether `rlhf generate` wrote the row. Its other columns are then those of the prompt."""
    return "policy" in row.columns and "sample" in row.columns


def refuse_misreadings(row: rows.ParsedRow, checks_label: bool = True) -> None:
    """Raise DataError for a row whose other columns suggest that its text or response should not be imitated."""
    if not row.columns or _is_generated(row):
        return
    problem = _doubt_about_label(row) if checks_label else None
    if isinstance(row, rows.TextRow) and {"role", "parent_id"} <= row.columns.keys():
        problem = (
            'is one message of a tree (as in OASST). Put each conversation into one row, {"messages": [...]}, or train'
            " on each message as plain text with data.format=text_only"
        )
    elif isinstance(row, rows.DialogueRow):
        problem = unread_prompt(row) or problem or _doubt_about_response(row)
    if problem:
        raise DataError(f"{row.source}: {problem}")


def unread_prompt(row: rows.TrainingRow) -> str | None:
    """Describe the problem if a plain text, or a conversation without a user, has its prompt in an unused column."""
    is_text = isinstance(row, rows.TextRow)
    if isinstance(row, rows.DialogueRow) and any(message.role == "user" for message in row.messages):
        return None
    texts = ("\n".join(rows.contents(row)),)
    for column, value in row.columns.items():
        if name_kind(column) == "prompt" and may_hold_prompt(column, value, texts):
            response = "text" if is_text else "messages"
            return (
                f"the column {column!r} has text that is not used for training. If it is the prompt, set"
                f" 'data.columns={{prompt: {column}, response: {response}}}'; to train without it, set"
                f" data.format={'text_only' if is_text else 'conversation'}"
            )
    return None


def _doubt_about_label(row: rows.ParsedRow) -> str | None:
    if not isinstance(row, rows.DialogueRow | rows.TokenizedRow):
        return None
    format = "tokenized" if isinstance(row, rows.TokenizedRow) else "text2text" if row.num_context else "conversation"
    column, label = _label(row)
    if not label or VERDICTS.get(label) or _verdict_column(row):
        return None
    if label in VERDICTS:
        problem = f"may mark an undesirable response or be a class. Skip such rows with data.columns.{KTO_TAG}=label"
    else:
        problem = f"is none of the known labels ({KNOWN}). Convert ratings to these"
    return f"{column!r} is {row.columns[column]!r:.40}, which {problem}, or train on all with data.format={format}"


def _doubt_about_response(row: rows.DialogueRow) -> str | None:
    others = row.columns
    if not row.num_context:
        return None
    *_, question, answer = (message.content for message in row.messages)
    if isinstance(others.get("solution"), str) and others["solution"]:
        return (
            "has a solution in addition to its answer. Train on the solution with data.columns.response=solution, or on"
            " the answer with data.format=text2text"
        )
    steps = [name for name in ALIASES["reasoning"] if isinstance(others.get(name), list | dict) and others[name]]
    if steps and row.messages[-1].reasoning is None and "</think>" not in answer:
        return (
            f"has reasoning in {steps[0]!r} that is not text. Join it into one string, or train without it with"
            " data.format=text2text"
        )
    if answer.isdecimal() and any(isinstance(others.get(name), list) for name in ("choices", "options")):
        return (
            "has a number as its answer and a list of choices that the prompt would not show. Write the choices into"
            " the prompt, or train on the row as it is with data.format=text2text"
        )
    if "instruction" in others and answer.strip() and f"\n{question.rstrip()}".endswith(f"\n{answer.strip()}"):
        return (
            "has the answer in its prompt, too. Train on the instruction alone with data.columns.prompt=instruction, or"
            " on the prompt as it is with data.format=text2text"
        )
    return None


def answer_rows(row: rows.PairRow | rows.RankedRow) -> tuple[rows.TrainingRow, ...]:
    """The `answer_row` of the chosen and the rejected side, or of each response of a ranking."""
    return tuple(answer_row(row, answer, ending) for answer, ending in _ended_answers(row))


def _ended_answers(row: rows.PairRow | rows.RankedRow) -> list[tuple[Answer, str | None]]:
    answers = (row.chosen, row.rejected) if isinstance(row, rows.PairRow) else row.responses
    return list(zip(answers, samples.unfinished_endings(row.columns, len(answers)), strict=True))


def _best_answer(row: rows.PairRow | rows.RankedRow) -> tuple[Answer, str | None]:
    """The first answer of the best rank, a finished one if there is any, and its `unfinished_ending`."""
    ranks = (0, 1) if isinstance(row, rows.PairRow) else row.ranks
    best = [answer for answer, rank in zip(_ended_answers(row), ranks, strict=True) if rank == min(ranks)]
    return next((answer for answer in best if answer[1] is None), best[0])


def answer_row(row: rows.PairRow | rows.RankedRow, answer: Answer, ending: str | None = None) -> rows.TrainingRow:
    """One answer of a comparison as supervised training has it: raw text, or a dialogue of prompt and answer."""
    if row.prompt is None:
        assert isinstance(answer, str)
        return rows.TextRow(answer, row.source, row.columns)
    messages = (Message("assistant", answer),) if isinstance(answer, str) else answer
    return _training_dialogue(row.prompt + messages, len(row.prompt), row, ending)


def _training_dialogue(
    messages: tuple[Message, ...], num_context: int, row: rows.ParsedRow, ending: str | None
) -> rows.DialogueRow:
    """Without what follows the assistant's last word: there is nothing to learn from a question left open."""
    end = max((i + 1 for i, m in enumerate(messages) if m.role == "assistant"), default=0)
    # An episode also ends at the limit if the result of a complete tool call does not fit.
    is_cut = ending == samples.CUT and end > 0 and not messages[end - 1].tool_calls
    return rows.DialogueRow(messages[:end], row.source, row.columns, min(num_context, end), is_cut)


def has_columns(values: Mapping[str, Any], name: str) -> bool:
    """Whether a first row has our field. One answer is a text or messages, several are a list with ranks or scores."""
    column = find_column(values, name)
    if column is None:
        return False
    value = values[column]
    if column == BESIDE_A_LABEL:
        others = ("prompt", "messages", "chosen", "responses")
        return find_column(values, "label") is not None and not any(find_column(values, other) for other in others)
    if name == "response":
        return not isinstance(value, list) or (bool(value) and all(map(is_message, value)))
    if name == "responses":
        scored = find_column(values, "ranks") or find_column(values, "scores")
        return isinstance(value, list) and (scored is not None or are_ranked(value))
    return True


def other_columns(row: rows.Row, format: str, parsed: rows.ParsedRow) -> list[str]:
    """The columns of a row that are no part of what was read."""
    read = {None if format == "conversation" else input_column(row.values), _verdict_column(parsed)}
    if isinstance(parsed, rows.DialogueRow) and (column := reasoning_column(parsed.columns)):
        read.add(column if parsed.messages[-1].reasoning == parsed.columns[column] else None)
    if samples.is_sample(parsed.columns) or samples.unfinished_ending(parsed.columns):
        read |= {samples.ENDING, samples.CORRECT if samples.has_verdict(parsed.columns) else None}
    if isinstance(parsed, rows.PairRow | rows.RankedRow) and any(ending for _, ending in _ended_answers(parsed)):
        read.add(samples.ENDINGS)
    if isinstance(parsed, rows.DialogueRow | rows.RankedRow | rows.PromptRow) or getattr(parsed, "prompt", None):
        tools, arguments = template_inputs(parsed.columns, row.source)
        read |= {TEMPLATE_ARGUMENTS, THINKING}
        if tools or parsed.columns.get(TOOLS) in (None, "", "[]", []):
            read |= {TOOLS, "functions"}
        if DOCUMENTS in (arguments or {}) or parsed.columns.get(DOCUMENTS) in (None, "", "[]", []):
            read.add(DOCUMENTS)
    return [name for name in parsed.columns if name not in read]


def _hh_or(format: str, values: Mapping[str, Any]) -> str:
    """Whole transcripts are conversations, but LMFlow trains on every token of a single text with its marks."""
    telling = {"paired": ("chosen", "rejected"), "text_only": ("text",)}.get(format, ())
    texts = [values[find_column(values, name) or ""] for name in telling]
    if not (texts and all(map(is_hh, texts))):
        return format
    return format if format == "text_only" and has_lmflow_marks(texts[0]) else "hh"


def _paired(fields: Fields) -> rows.ParsedRow:
    asked = [name for name in ("prompt", "messages") if find_column(fields.values, name)]
    if not asked and all(isinstance(fields.value(side), str) for side in ("chosen", "rejected")):
        return _pair(fields, None, fields.text("chosen"), fields.text("rejected"))
    if not asked and not all(isinstance(fields.value(side), list | dict | str) for side in ("chosen", "rejected")):
        advice = "without a prompt column, both must be texts or conversations"
        raise RowError(fields.source, "field 'chosen' or 'rejected' is a number", advice)
    chosen, rejected = fields.answer("chosen"), fields.answer("rejected")
    if (chosen[0].role, rejected[0].role) != ("assistant", "assistant"):  # whole dialogues, which repeat the prompt
        fields.note_unused_prompt()
        return _pair_of_dialogues(fields, fields.after_system(chosen), fields.after_system(rejected))
    if "prompt" in asked or not asked:
        return _pair(fields, fields.prompt(), chosen, rejected)
    messages = fields.after_system(fields.messages("messages"))  # perhaps with one of the answers at its end
    prompt = messages[:-1] if messages[-1].role == "assistant" and not messages[-1].is_prefill else messages
    return _pair(fields, prompt, chosen, rejected, "messages")


def _hh(fields: Fields) -> rows.ParsedRow:
    is_pair = find_column(fields.values, "chosen") is not None
    if is_pair and ("prompt" not in fields or is_hh(fields.value("chosen"))):
        return _pair_of_dialogues(fields, fields.hh_messages("chosen"), fields.hh_messages("rejected"))
    if not is_pair and "text" in fields:
        return rows.DialogueRow(fields.hh_messages("text"), fields.source, fields.others("text"))
    # Only the prompt is a dialogue, which `prompt` sees to.
    formats = ("paired", "ranked", "text2text")
    fitting = (f for f in formats if all(find_column(fields.values, name) for name in SHAPES[f][0]))
    return parse_row(fields, next(fitting, "prompts"))


def _pair_of_dialogues(fields: Fields, chosen: tuple[Message, ...], rejected: tuple[Message, ...]) -> rows.PairRow:
    """The prompt is the longest common start after which both sides let the assistant speak. Of equal dialogues it is
    all but the last reply."""
    end = None
    for i, (one, other) in enumerate(zip(chosen, rejected, strict=False)):
        if one.role == other.role == "assistant":
            end = i
        if (one.role, one.text, one.images) != (other.role, other.text, other.images):
            break
    if end is None:
        expected = "both must be the same up to a response of the assistant, with the same images"
        raise RowError(fields.source, "fields 'chosen' and 'rejected' share no prompt", expected)
    return _pair(fields, chosen[:end], chosen[end:], rejected[end:])


def _pair(
    fields: Fields, prompt: tuple[Message, ...] | None, chosen: Answer, rejected: Answer, prompt_name: str = "prompt"
) -> rows.PairRow:
    margin = fields.number("margin") if "margin" in fields else None
    read = (prompt_name, "chosen", "rejected", "margin")
    others = fields.others(*read) if prompt is None else fields.beside(prompt, *read)
    return rows.PairRow(prompt, chosen, rejected, margin, fields.source, others)

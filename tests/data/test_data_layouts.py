"""Rows in the layouts of other tools give the tokens of the same conversation in our plain layout."""

import json

import pandas
import pytest

from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.render.builtin_templates import TEMPLATES
from rlhf_cli.errors import DataError
from rlhf_cli.schema import ComparisonDataConfig, DataConfig, PreferenceDataConfig, PromptDataConfig, SourceConfig
from rlhf_cli.stages.score.rows import scorable_rows
from tests.support.conversations import ASKED, CHAT, FUNCTION, SCHEMA, TOOLS, save, say
from tests.support.data_tokenizers import byte_bpe

TOKENIZER = byte_bpe()
TEMPLATE = TEMPLATES["chatml_tools"]
STAGES = ("sft", "dpo", "rm", "prompts", "score")


def blocks(role, *content):
    return say(role, [{"text": block} if isinstance(block, str) else block for block in content])


def parts(role, *content):
    return {"role": role, "parts": blocks(role, *content)["content"]}


CALL = {"type": "function", "function": {"name": "tide", "arguments": {"port": "Brest"}}}
PAIR = {"system": "Be brief.", "prompt": "Tree?", "chosen": "Oak", "rejected": "Fern"}
OPENAI = {
    "input": {"messages": ASKED, "tools": TOOLS, "parallel_tool_calls": True},
    "preferred_output": [say("assistant", "Oak")],
    "non_preferred_output": [say("assistant", "Fern")],
}
EPISODE = {
    "tools": TOOLS,
    "messages": [
        *ASKED,
        say("assistant", "", tool_calls=[CALL]),
        say("tool", '{"at": "14:05"}'),
        say("assistant", "Oak", reasoning_content="Hm."),
    ],
}
GEMINI = {
    "systemInstruction": parts("system", "Be brief."),
    "tools": [{"functionDeclarations": [FUNCTION]}],
    "contents": [
        parts("user", "Tree", "?"),
        parts("model", {"functionCall": {"name": "tide", "args": {"port": "Brest"}}}),
        parts("user", {"functionResponse": {"name": "tide", "response": {"at": "14:05"}}}),
        parts("model", {"text": "Hm.", "thought": True}, "Oak"),
    ],
}
GEMINI_PREFERENCE = {
    "system_instruction": {"parts": [{"text": "Be brief."}]},
    "contents": [parts("user", "Tree?")],
    "completions": [
        {"score": 0, "completion": parts("model", "Fern")},
        {"score": 1, "completion": parts("model", "Oak")},
    ],
}
BEDROCK = {
    "schemaVersion": "bedrock-conversation-2024",
    "system": [{"text": "Be brief."}],
    "toolConfig": {
        "tools": [{"toolSpec": {"name": "tide", "description": "High tide", "inputSchema": {"json": SCHEMA}}}]
    },
    "messages": [
        blocks("user", "Tree?"),
        blocks("assistant", {"toolUse": {"toolUseId": "1", "name": "tide", "input": {"port": "Brest"}}}),
        blocks("user", {"toolResult": {"toolUseId": "1", "content": [{"json": {"at": "14:05"}}]}}),
        blocks("assistant", {"reasoningContent": {"reasoningText": {"text": "Hm."}}}, "Oak"),
    ],
}
CANDIDATES = [
    {"content": [{"text": "Fern"}], "preferenceLabel": "non-preferred"},
    {"content": [{"text": "Oak"}], "preferenceLabel": "preferred"},
]
BEDROCK_PREFERENCE = {
    "schemaVersion": "bedrock-conversation-2024",
    "system": [{"text": "Be brief."}],
    "messages": [blocks("user", "Tree?"), {"role": "assistant", "candidates": CANDIDATES}],
}
RANKING = {"system": "Be brief.", "prompt": "Tree?", "responses": ["Fern", "Oak"], "ranks": [2, 1]}
NO_COMPARISONS = ("sft", "prompts", "score")
# name: (their row, our row, the stages that read it)
SERVICES = {
    "openai": (OPENAI, PAIR | {"tools": TOOLS}, STAGES),
    "gemini": (GEMINI, EPISODE, NO_COMPARISONS),
    "gemini preference": (GEMINI_PREFERENCE, RANKING, STAGES),
    "bedrock": (BEDROCK, EPISODE, NO_COMPARISONS),
    "bedrock preference": (BEDROCK_PREFERENCE, PAIR, STAGES),
}
TRAINERS = {
    "axolotl": (
        {"system": "Be brief.", "instruction": "Tree?", "chosen_response": "Oak", "rejected_response": "Fern"},
        PAIR,
        STAGES,
    ),
    "swift": ({"messages": CHAT, "rejected_response": "Fern"}, PAIR, ("dpo", "rm")),
    "swift for sft": ({"messages": CHAT, "rejected_response": "Fern"}, {"messages": CHAT}, ("sft",)),
    "swift with a call": (
        {"messages": [*CHAT, say("tool_call", json.dumps(CALL))], "rejected_response": "Fern"},
        PAIR | {"chosen": [say("assistant", "Oak", tool_calls=[CALL])]},
        ("dpo", "rm"),
    ),
    "pair with a response": (PAIR | {"response": "Oak"}, PAIR, ("dpo", "rm")),
    "bare list": (CHAT, {"messages": CHAT}, NO_COMPARISONS),
    "other name": ({"id": "a-1", "dialog": CHAT}, {"messages": CHAT}, NO_COMPARISONS),
    "response apart": ({"messages": ASKED, "completion": "Oak"}, {"messages": CHAT}, NO_COMPARISONS),
    "response after several turns": (
        {"messages": [*CHAT, say("user", "More?")], "response": "Ash", "reasoning_content": "Hm."},
        {"prompt": [*CHAT, say("user", "More?")], "response": [say("assistant", "Ash", reasoning_content="Hm.")]},
        ("sft", "score"),
    ),
    "system blocks": (
        {"systemInstruction": parts("system", "Be brief.", "Be kind."), "contents": CHAT[1:]},
        {"system": "Be brief.\n\nBe kind.", "messages": CHAT[1:]},
        ("sft",),
    ),
    "parts of a speaker": (
        {"messages": [*CHAT, {"from": "human", "parts": ["More?"]}, {"from": "gpt", "parts": ["Ash"]}]},
        {"messages": [*CHAT, say("user", "More?"), say("assistant", "Ash")]},
        ("sft",),
    ),
    "blocks with several keys": (
        {
            "messages": [
                *ASKED,
                blocks("assistant", {"text": "Wait.", "toolUse": {"name": "tide", "input": {"port": "Brest"}}}),
                blocks("user", {"toolResult": {"content": [{"text": "14:05", "json": None}]}, "text": None}),
                blocks("assistant", {"text": "Oak", "reasoningContent": {"reasoningText": {"text": "Hm."}}}),
            ]
        },
        {
            "messages": [
                *ASKED,
                say("assistant", "Wait.", tool_calls=[CALL]),
                say("tool", "14:05"),
                say("assistant", "Oak", reasoning_content="Hm."),
            ]
        },
        ("sft",),
    ),
    "xtuner": (
        {"conversation": [{"system": "Be brief.", "input": "Tree?", "output": "Oak"}]},
        {"messages": CHAT},
        NO_COMPARISONS,
    ),
    "palm": ({"input_text": "Tree?", "output_text": "Oak"}, {"prompt": "Tree?", "response": "Oak"}, NO_COMPARISONS),
}


def tokens(stage, path):
    """What a stage takes from a file."""
    keys = {"path": str(path), "cache_dir": str(path.parent / "cache")}
    if stage == "score":
        data = SourceConfig(path=str(path))
        rows = scorable_rows(data, open_sources(data, data.path))
        return [(text.plain_prompt, text.transcript) for _, texts in rows for text in texts]
    if stage == "prompts":
        prompts = prepare_prompts(PromptDataConfig(**keys), TOKENIZER, TEMPLATE, str).train
        return [prompt.token_ids.tolist() for prompt in prompts]
    if stage == "sft":
        rows = prepare_text(DataConfig(**keys), TOKENIZER, "t", TEMPLATE, str).train
        return rows.input_ids.tolist(), rows.trained.tolist()
    data = (PreferenceDataConfig if stage == "dpo" else ComparisonDataConfig)(**keys)
    rows = prepare_comparisons(data, TOKENIZER, "t", TEMPLATE, str).train
    return rows.input_ids.tolist(), rows.trained.tolist(), rows.ranks.tolist()


@pytest.mark.parametrize(
    ("name", "extension"),
    [(name, extension) for name in SERVICES for extension in ("jsonl", "json", "parquet", "csv")]
    + [(name, extension) for name in TRAINERS for extension in ("jsonl", "json")],
)
def test_other_layouts_give_the_tokens_of_ours(tmp_path, name, extension):
    theirs, ours, stages = (SERVICES | TRAINERS)[name]
    path = save(tmp_path / f"theirs.{extension}", [theirs] * 2)
    plain = save(tmp_path / "plain.jsonl", [ours] * 2)
    for stage in stages:
        assert tokens(stage, path) == tokens(stage, plain), stage


def read(path, **options):
    data = SourceConfig(path=str(path), **options)
    return [row for _, row in parsed_rows(data, open_sources(data, data.path))]


@pytest.mark.parametrize("name", ["a.json", "a.jsonl"])
@pytest.mark.parametrize("indent", [None, 1])
@pytest.mark.parametrize(
    ("value", "count"),
    [
        (CHAT, 1),
        ({"messages": CHAT}, 1),
        ([CHAT, CHAT], 2),
        ({"description": "About trees.", "data": [{"messages": CHAT}, CHAT]}, 2),
        ({"conversations": [CHAT, CHAT]}, 2),
    ],
)
def test_conversations_in_a_file_that_is_one_value(tmp_path, name, indent, value, count):
    (tmp_path / name).write_text(json.dumps(value, indent=indent))
    assert [[message.as_dict() for message in row.messages] for row in read(tmp_path / name)] == [CHAT] * count


@pytest.mark.parametrize("name", ["a.json", "a.jsonl"])
@pytest.mark.parametrize("orient", ["columns", "index", "split", "table", "records", "list"])
def test_what_pandas_saves(tmp_path, name, orient):
    rows = [[f"q{number}", f"a{number}"] for number in range(12)]
    table = pandas.DataFrame(rows, columns=["prompt", "response"], index=range(20, 8, -1))
    text = json.dumps(table.to_dict("list")) if orient == "list" else table.to_json(orient=orient)
    (tmp_path / name).write_text(text)
    assert [[message.content for message in row.messages] for row in read(tmp_path / name)] == rows


def test_a_corrupt_first_list_is_one_bad_row(tmp_path):
    (tmp_path / "a.jsonl").write_text(f"{json.dumps(CHAT).replace(',', '', 1)}\n{json.dumps(CHAT)}\n")
    assert [row.line for row in read(tmp_path / "a.jsonl", on_bad_row="skip")] == [2]


def test_messages_stay_rows_if_an_option_names_their_column(tmp_path):
    rows = read(save(tmp_path / "a.json", CHAT), columns={"text": "content"})
    assert [row.text for row in rows] == ["Be brief.", "Tree?", "Oak"]


@pytest.mark.parametrize(
    ("name", "rows", "words"),
    [
        ("a.jsonl", CHAT, "a.jsonl:1: is a single message"),
        ("a.json", CHAT * 2, "is a single message"),
        ("a.json", [message | {"conversation_id": 1} for message in CHAT], "is a single message"),
        ("a.jsonl", [[CHAT, CHAT]] * 2, "a.jsonl:1: not an object"),
        ("a.jsonl", [{"a": CHAT, "b": CHAT}], "cannot detect"),
        ("a.jsonl", [{"dialog": ASKED, "reply": "An oak."}], "cannot detect"),
        ("a.jsonl", [{"exercise": "Add 1.", "tests": [{"input": "1", "output": "2"}]}], "cannot detect"),
        ("a.csv", [{"user": "Tree?", "assistant": "Oak"}], "cannot detect(?s:.*)data.columns"),
        ("a.jsonl", [PAIR | {"response": "Ash"}], "choose data.format"),
        ("a.jsonl", [{"prompt": "q", "response": {"name": "Oak"}}], "'response' is an object.*as a string"),
        ("a.jsonl", [{"contents": [parts("user", {"fileData": {"fileUri": "a.png"}})]}], "part that is not text"),
        ("a.jsonl", [{"messages": [*ASKED, {"role": "assistant", "candidates": CANDIDATES[:1] * 2}]}], "not a pair"),
    ],
)
def test_ambiguous_rows_stay_errors(tmp_path, name, rows, words):
    with pytest.raises(DataError, match=words):
        read(save(tmp_path / name, rows))


@pytest.mark.parametrize(
    ("name", "columns"),
    [
        ("a.jsonl", {"positive": 3, "negative": 0}),
        ("a.csv", {"chosen": True, "rejected": False}),
        ("a.jsonl", {"accepted_response": "An oak.", "rejected_response": "A fern."}),
    ],
)
def test_a_reward_model_does_not_guess_the_sides(tmp_path, name, columns):
    with pytest.raises(DataError, match=r"choose data\.format|has neither responses to compare"):
        tokens("rm", save(tmp_path / name, [{"question": "Tree?", "answer": "Oak"} | columns]))


def test_whole_conversations_do_not_get_their_answer_column_appended(tmp_path):
    episodes = [{"messages": CHAT}, {"messages": [*CHAT, say("user", "Correct.")]}]
    with_answers = save(tmp_path / "a.jsonl", [row | {"answer": "oak"} for row in episodes])
    assert tokens("sft", with_answers) == tokens("sft", save(tmp_path / "b.jsonl", episodes))


def test_a_bare_answer_after_messages_is_not_preferred_to_its_solution(tmp_path):
    path = save(tmp_path / "a.jsonl", [{"messages": ASKED, "answer": "Oak", "solution": "It has acorns: an oak."}])
    with pytest.raises(DataError, match="has a solution"):
        tokens("sft", path)
    assert [message.as_dict() for message in read(path, format="text2text")[0].messages] == CHAT


def test_a_schema_version_alone_does_not_make_cells_json(tmp_path):
    (row,) = read(save(tmp_path / "a.csv", [{"schemaVersion": 2, "prompt": "Tree?", "response": '{"name": "Oak"}'}]))
    assert row.messages[-1].content == '{"name": "Oak"}'

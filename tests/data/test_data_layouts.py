"""Rows in the layouts of other tools give the tokens of the same conversation in our plain layout."""

import json

import pandas
import pytest

from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig
from tests.support.conversations import ASKED, CHAT, TOOLS, save, say
from tests.support.data_layouts import (
    CANDIDATES,
    PAIR,
    SERVICES,
    TRAINERS,
    parts,
    tokens,
)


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


SIDES = {"chosen": CHAT, "rejected": [*ASKED, say("assistant", "Fern")]}
PAIRS = {name: row for name, (row, _, stages) in (SERVICES | TRAINERS).items() if "rm" in stages} | {
    "with a text": PAIR | {"text": "Tree? Oak"},
    "conversations with an answer": SIDES | {"question": "Tree?", "answer": "Oak"},
    "conversations under other names": {f"{name}_response": side for name, side in SIDES.items()},
    "lists of responses": PAIR | {"chosen": ["Oak"], "rejected": ["Fern", "Moss"], "num_correct": 1},
    "labelled pair": {"system": "Be brief.", "input": "Tree?", "output_1": "Oak", "output_2": "Fern", "label": 1},
}


@pytest.mark.parametrize("extension", ["jsonl", "parquet", "csv"])
@pytest.mark.parametrize("name", PAIRS)
def test_the_prompts_of_a_file_are_read_if_rm_accepts_its_pairs(tmp_path, name, extension):
    path = save(tmp_path / f"pairs.{extension}", [PAIRS[name]] * 2)
    assert tokens("rm", path)
    prompt = {"prompt": ASKED} | ({"tools": TOOLS} if name == "openai" else {})
    assert tokens("prompts", path) == tokens("prompts", save(tmp_path / "prompts.jsonl", [prompt] * 2))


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


def episode(name):
    return [say("tool_call", json.dumps({"name": name})), say("tool_response", "3"), say("assistant", name)]


@pytest.mark.parametrize("rejected", [[say("assistant", "Fern")], episode("fern")])
def test_a_rejected_response_replaces_the_whole_episode(rejected, tmp_path):
    swift = {"messages": [*ASKED, *episode("oak")], "rejected_response": rejected}
    pair = {"prompt": ASKED, "chosen": episode("oak"), "rejected": rejected}
    assert tokens("dpo", save(tmp_path / "swift.jsonl", [swift])) == tokens(
        "dpo", save(tmp_path / "pair.jsonl", [pair])
    )

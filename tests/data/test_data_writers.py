"""Every layout, saved by the writers of `datasets` and pandas, gives the tokens and loss masks of JSONL."""

import json
import tracemalloc

import datasets
import numpy as np
import pandas
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rlhf_cli.data.parse.literals import parse_literal
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig
from tests.support.conversations import ASKED, CHAT, save, say
from tests.support.data_layouts import EPISODE, NO_COMPARISONS, PAIR, RANKING, SERVICES, STAGES, TRAINERS, tokens

AWKWARD = "It's \"oak\" ... é 樹 \\n\n}\n {'role': array([1 2])\u200b"
GOOD = [say("assistant", AWKWARD)]
BAD = [say("assistant", "Fern")]
SHAREGPT = [{"from": "human", "value": "Tree?"}, {"from": "gpt", "value": AWKWARD}]
AGE = {
    "name": "age",
    "description": "Age",
    "parameters": {"type": "object", "properties": {"tree": {"type": "string"}}},
}
AGE_CALL = {"type": "function", "function": {"name": "age", "arguments": {"tree": "Oak"}}}
OTHER_EPISODE = {
    "tools": [{"type": "function", "function": AGE}],
    "messages": [*ASKED, say("assistant", "", tool_calls=[AGE_CALL])],
}
LAYOUTS = {
    "text": ([{"text": AWKWARD}], ("sft",)),
    "labelled": ([{"text": "Oak", "label": 1}, {"text": "Fern", "label": 0}], ("rm",)),
    "alpaca": ([{"instruction": "Name", "input": about, "output": "Oak"} for about in (None, "it")], NO_COMPARISONS),
    "history": ([{"prompt": "More?", "response": "Ash", "history": [["Tree?", "Oak"], ["Sure?", "Yes"]]}], ("sft",)),
    "messages": ([{"messages": ASKED + GOOD}], NO_COMPARISONS),
    "loss flags": ([{"messages": [*ASKED, say("assistant", "Fern", weight=0), *CHAT[1:]]}], ("sft",)),
    "typed parts": ([{"messages": [say("user", [{"type": "text", "text": "Tree?"}]), *GOOD]}], ("sft",)),
    "sharegpt": ([{"conversations": SHAREGPT}], NO_COMPARISONS),
    "tools": ([EPISODE, OTHER_EPISODE], NO_COMPARISONS),
    "prompts": ([{"prompt": ASKED}], ("prompts",)),
    "completion": ([{"prompt": ASKED, "completion": GOOD}], NO_COMPARISONS),
    "kto": ([{"prompt": ASKED, "completion": side, "label": side is GOOD} for side in (GOOD, BAD)], ("sft",)),
    "pair": ([PAIR], STAGES),
    "pair of messages": ([{"prompt": ASKED, "chosen": GOOD, "rejected": BAD}], STAGES),
    "pair of conversations": ([{"chosen": ASKED + GOOD, "rejected": ASKED + BAD}], STAGES),
    "pair of objects": ([{"conversations": SHAREGPT[:1], "chosen": GOOD[0], "rejected": BAD[0]}], STAGES),
    "lmflow": ([{"chosen": {"messages": ASKED + GOOD}, "rejected": {"messages": ASKED + BAD}}], STAGES),
    "hh": ([{side: f"\n\nHuman: Tree?\n\nAssistant: {PAIR[side]}" for side in ("chosen", "rejected")}], STAGES),
    "ranks": ([RANKING], STAGES),
    "scores": ([{"prompt": "Sum?", "responses": ["four", "4", "..."], "scores": [1.0, 0.5, -2.0]}], STAGES),
    "scored objects": ([{"prompt": "Sum?", "completions": [{"text": f"{n}", "score": n} for n in (1, 2)]}], STAGES),
    "rewardbench": ([{"prompt": "Sum?", "chosen": ["4"], "rejected": ["5", "6"], "num_correct": 1}], ("rm", "score")),
    "tokenized": ([{"input_ids": [5, 6, 7], "attention_mask": [1, 1, 1], "labels": [-100, -100, 7]}], ("sft",)),
} | {name: ([row], stages) for name, (row, _, stages) in (SERVICES | TRAINERS).items() if isinstance(row, dict)}
MIXED_TYPES = {"typed parts", "blocks with several keys"}  # Arrow holds them only as JSON


def exports(name, rows, jsonl):
    """Yield the name of each file and the function that writes it."""
    loaded = datasets.Dataset.from_json(str(jsonl), cache_dir=str(jsonl.parent / "datasets"))
    frame = pandas.DataFrame(rows)
    tables = {"loaded": loaded, "pandas": frame, "loaded_pandas": loaded.to_pandas()}
    if name not in MIXED_TYPES:
        tables["padded"] = datasets.Dataset.from_list(rows)
        tables["padded_pandas"] = tables["padded"].to_pandas()
    for writer, table in tables.items():
        yield f"{writer}.csv", table.to_csv
        yield f"{writer}.json", table.to_json
        if name not in MIXED_TYPES or table is loaded:
            yield f"{writer}.parquet", table.to_parquet
        if isinstance(table, pandas.DataFrame):
            yield f"{writer}.xlsx", table.to_excel
    yield "strings.parquet", frame.map(lambda v: json.dumps(v) if isinstance(v, list | dict) else v).to_parquet


@pytest.mark.parametrize("name", LAYOUTS)
@pytest.mark.exhaustive_cases(
    "pair of conv*",
    "pair of objects",
    "lmflow",
    "scores",
    "gemini preference",
    "bedrock preference",
    "swift for sft",
    "swift with two*",
    "pair with a response",
    "other name",
    "response a*",
    "palm",
    "completion",
)
def test_every_writer_gives_the_tokens_of_jsonl(tmp_path, name):
    rows, stages = LAYOUTS[name]
    jsonl = save(tmp_path / "rows.jsonl", rows * 2)
    expected = [tokens(stage, jsonl) for stage in stages]
    for file, write in exports(name, rows * 2, jsonl):
        write(tmp_path / file)
        assert [tokens(stage, tmp_path / file) for stage in stages] == expected, file


def read(path):
    data = SourceConfig(path=str(path))
    return [row for _, row in parsed_rows(data, open_sources(data, data.path))]


@pytest.mark.parametrize("column", ["prompt", "chosen", "messages"])
def test_messages_that_numpy_omitted_are_reported_with_their_row(tmp_path, column):
    rows = [{"chosen": GOOD, "rejected": BAD, column: CHAT[1:] * 501}]
    datasets.Dataset.from_list(rows).to_csv(tmp_path / "a.csv")
    with pytest.raises(DataError, match=rf"a\.csv:2: field '{column}'.*'\.\.\.'"):
        read(tmp_path / "a.csv")


@pytest.mark.filterwarnings("ignore:Cell contents too long")
def test_a_cell_that_was_cut_for_excel_is_reported_with_its_row(tmp_path):
    long = "oak " * 9000
    pandas.DataFrame({"prompt": ["a", [{"content": long, "role": "user"}]]}).to_excel(tmp_path / "a.xlsx")
    with pytest.raises(DataError, match=r"a\.xlsx:3: field 'prompt'.*32,767"):
        read(tmp_path / "a.xlsx")
    pandas.DataFrame({"prompt": ["a", long]}).to_excel(tmp_path / "b.xlsx")
    with pytest.raises(DataError, match=r"b\.xlsx:3: field 'prompt'.*32,767"):
        read(tmp_path / "b.xlsx")


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_ordinary_text_stays_text(tmp_path, suffix):
    texts = [
        *("[1 2 ... 9]", "['a' 'b']", '[{"role": "user", "name": "root"}]', '[{"role": "cook", "content": "soup"}]'),
        *(f"{CHAT} Why?", f"{CHAT} or {CHAT}", json.dumps(BAD[0]), json.dumps({"messages": CHAT}), '[{"value": 1'),
    ]
    rows = read(save(tmp_path / f"a.{suffix}", [{"prompt": text, "response": text} for text in texts]))
    assert [[message.content for message in row.messages] for row in rows] == [[text, text] for text in texts]


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_a_response_may_be_a_conversation_in_json(tmp_path, suffix):
    (row,) = read(save(tmp_path / f"a.{suffix}", [{"prompt": "Write a chat.", "response": json.dumps(CHAT)}]))
    assert row.messages[-1].content == json.dumps(CHAT)


QUOTED = json.dumps(CHAT)
ACCOUNTS = json.dumps([{"role": "admin", "value": "a"}, {"role": "user", "value": "b"}])


@pytest.mark.parametrize(
    ("suffix", "stage", "row"),
    [
        ("csv", "sft", {"instruction": "Summarize", "input": QUOTED, "output": "Trees"}),
        ("parquet", "prompts", {"instruction": "Summarize", "input": QUOTED}),
        ("parquet", "rm", {"prompt": "Write a chat.", "chosen": QUOTED, "rejected": "No"}),
        ("parquet", "rm", {"prompt": "Write a chat.", "chosen": QUOTED, "rejected": QUOTED[:-3] + "..."}),
        ("parquet", "sft", {"prompt": QUOTED, "response": "safe"}),
        ("csv", "sft", {"prompt": "List the accounts.", "response": ACCOUNTS}),
    ],
)
def test_json_inside_one_turn_stays_text(tmp_path, suffix, stage, row):
    assert tokens(stage, save(tmp_path / f"a.{suffix}", [row])) == tokens(stage, save(tmp_path / "a.jsonl", [row]))


def test_rewards_get_the_text_of_a_cell_with_messages(tmp_path):
    (row,) = read(save(tmp_path / "a.csv", [{"prompt": ASKED, "chosen_response": GOOD}]))
    assert (row.columns["chosen_response"], row.columns.row["prompt"]) == (str(GOOD), str(ASKED))


@settings(max_examples=100, deadline=None, derandomize=True, database=None)
@given(st.lists(st.text() | st.sampled_from([AWKWARD, "\\é", "\\樹", ""]), max_size=4))
def test_any_strings_survive_printing(texts):
    array = np.array(texts, dtype=object)
    assert parse_literal(str(array)) == parse_literal(str(texts)) == parse_literal(str({"a": array}))["a"] == texts


def test_a_printed_list_takes_little_memory():
    text = str(["a", 1] * 20_000)
    tracemalloc.start()
    length = len(parse_literal(text))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert length == 40_000
    assert peak < 10 * len(text)


@pytest.mark.parametrize("missing", [None, float("nan")])
def test_an_input_that_some_rows_lack_is_not_called_unused(tmp_path, missing):
    rows = [{"instruction": "Name", "input": about, "output": "Oak"} for about in (missing, "it")]
    data = SourceConfig(path=str(save(tmp_path / "a.jsonl", rows)))
    (source,) = open_sources(data, data.path)
    assert [row.messages[0].content for _, row in parsed_rows(data, [source])] == ["Name", "Name\n\nit"]
    assert not source.stats.other_columns

"""The types with which the cells of tables reach rewards, and spreadsheet errors among them."""

import json

import pytest
import torch

from rlhf_cli.common import notices
from rlhf_cli.common.files import write_rows
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.environment.episode import row_of
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import PromptDataConfig, RewardConfig, SourceConfig, build
from rlhf_cli.reward.columns import reference_text
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.stages.score.rows import located_rows, scorable_rows, score_line
from tests.support.data_tokenizers import byte_bpe
from tests.support.notices import record_notices
from tests.support.tables import write_table

TOKENIZER = byte_bpe()
CODE = """
def typed(prompts, responses, refuse, limit):
    return [(limit_ or 0) + (10 if refuse_ else 0) for refuse_, limit_ in zip(refuse, limit)]

def textual(prompts, responses, refuse):
    return [float(cell == "True") for cell in refuse]

def exact_types(prompts, responses, refuse, limit):
    codes = {bool: 1, int: 2, float: 3, type(None): 4}
    return [10 * codes[type(refuse_)] + codes[type(limit_)] for refuse_, limit_ in zip(refuse, limit)]

def verl(data_source, solution_str, ground_truth, extra_info=None):
    return float(ground_truth == "True")
"""
TABLE = [
    ["prompt", "response", "refuse", "limit", "id"],
    ["a", "b", False, 2, 1],
    ["c", "d", True, 0.5, 2],
    ["e", "f", False, None, 3],
]


def score(path, function, reference="reference", **options):
    """The rewards of TABLE in this file, and the warnings."""
    (path.parent / "cell_rewards.py").write_text(CODE)
    source = {"type": "function", "path": str(path.parent / "cell_rewards.py"), "function": function}
    source["reference"] = reference
    rewards = open_rewards(build(RewardConfig, {"sources": [source]}), torch.device("cpu"))
    lines = record_notices()
    data = SourceConfig(path=write_table(path, TABLE), **options)
    sources = open_sources(data, data.path)
    texts = [text for _, _, (text,) in located_rows(data, sources)]
    rewards.expect_data([source.as_info() for source in sources])
    return rewards.score(texts).score.tolist(), " ".join(lines)


def prompts(folder, cells, name="x", **options):
    path = write_table(folder / "p.csv", [["prompt", name], *([f"p{i}", cell] for i, cell in enumerate(cells))])
    data = PromptDataConfig(path=path, cache_dir=str(folder / "cache"), **options)
    return prepare_prompts(data, TOKENIZER, TEMPLATES["none"], [].append)


@pytest.mark.parametrize("suffix", [".jsonl", ".csv", ".xlsx"])
def test_every_kind_of_file_gives_the_same_rewards(tmp_path, suffix):
    assert score(tmp_path / f"a{suffix}", "typed")[0] == [2, 10.5, 0]
    assert score(tmp_path / f"a{suffix}", "exact_types")[0] == [12, 13, 14]
    assert score(tmp_path / f"a{suffix}", "typed", cell_types="typed") == ([2, 10.5, 0], "")


def test_a_function_that_expects_text_is_told_of_the_option(tmp_path):
    rewards, warning = score(tmp_path / "a.csv", "textual")
    assert rewards == score(tmp_path / "a.jsonl", "textual")[0] == [0, 0, 0]
    assert ("'refuse'" in warning, "data.cell_types=text" in warning, "'id'" in warning) == (True, True, False)
    assert warning.rstrip().endswith(" data.cell_types=text")
    assert score(tmp_path / "a.csv", "textual", cell_types="text") == ([0, 1, 0], "")


def test_an_environment_gets_the_same_row_from_a_table_as_from_jsonl(tmp_path):
    found = []
    for name in ("a.jsonl", "a.csv"):
        path = write_table(tmp_path / name, [["prompt", "refuse", "limit"], ["a", False, 2], ["b", True, None]])
        data = PromptDataConfig(path=path, cache_dir=str(tmp_path))
        found.append([row_of(each) for each in prepare_prompts(data, TOKENIZER, TEMPLATES["none"], [].append).train])
    assert json.dumps(found[0], sort_keys=True) == json.dumps(found[1], sort_keys=True)


def test_a_result_file_keeps_the_text_of_cells_unless_they_are_edited(tmp_path):
    table = [["prompt", "response", "gold", "limit"], ["a", "b", "TRUE", ""], ["c", "d", "false", "18.0"]]
    rows = list(scorable_rows(SourceConfig(path=write_table(tmp_path / "a.csv", table))))
    assert [reference_text(text, 0, "gold", "match") for _, (text,) in rows] == ["TRUE", "false"]
    lines = [score_line(row, texts, [0.0], {}) for row, texts in rows]
    write_rows(tmp_path / "a.jsonl", [*lines, lines[1] | {"limit": 5}])

    def read(mode):
        return [text for _, (text,) in scorable_rows(SourceConfig(path=str(tmp_path / "a.jsonl"), cell_types=mode))]

    assert [text.columns["limit"] for text in read("auto")] == [None, 18.0, 5]
    assert [text.columns["limit"] for text in read("text")] == ["", "18.0", 5]
    assert reference_text(read("auto")[0], 0, "gold", "match") == "TRUE"


@pytest.mark.parametrize(
    ("name", "cells", "auto", "typed"),
    [
        ("x", ["TRUE", "false", ""], [True, False, None], [True, False, None]),
        ("x", ["0", "-1.5"], [0, -1.5], [0, -1.5]),
        ("x", ["007", "8"], None, None),
        ("x", ["2.5", "\u22121.5", "(3)", "4-", "1\xa0250,5"], None, None),
        ("x", ["1.10", "1.2"], None, [1.1, 1.2]),
        ("x", ["False", "maybe"], None, None),
        ("x", ['["a"]', "[]"], None, [["a"], []]),
        ("x", ["['four' '4']"], None, [["four", "4"]]),
        ("ground_truth", ["4", "5"], None, [4, 5]),
    ],
)
def test_a_column_gets_its_type_only_where_nothing_is_lost(tmp_path, name, cells, auto, typed):
    for mode, expected in {"text": None, "auto": auto, "typed": typed}.items():
        found = prompts(tmp_path, cells, name, cell_types=mode)
        assert repr([prompt.columns[name] for prompt in found.train]) == repr(expected or cells)
        assert ("cell_types" in found.info[0]) == (mode == "auto" or (mode == "typed" and not typed))


def test_a_spreadsheet_error_is_not_a_reference_answer(tmp_path):
    cells = ["Lima", "#N/A", "#REF!"]
    with pytest.raises(DataError, match=r"p\.csv:3.*#N/A"):
        prompts(tmp_path, cells, "reference")
    assert len(prompts(tmp_path, cells, "reference", on_bad_row="skip").train) == 1
    lines = record_notices()
    assert len(prompts(tmp_path, cells, "gold").train) == 3
    assert ["p.csv:3" in line and "'gold'" in line for line in lines] == [True]


@pytest.mark.parametrize(("function", "reference"), [("typed", "reference"), ("verl", "refuse")])
def test_a_converted_column_is_named_in_the_closing_lines(tmp_path, function, reference):
    score(tmp_path / "a.xlsx", function, reference)
    found = notices.affecting_result(notices.handler.notices)
    assert [notice.name for notice in found if "'refuse'" in notice.message] == ["cell_types"]


def test_the_types_that_a_server_gets_are_reported(tmp_path):
    rewards = open_rewards(build(RewardConfig, {"sources": [{"type": "http", "url": "http://127.0.0.1:0"}]}), None)
    lines = record_notices()
    rewards.expect_data(prompts(tmp_path, ["4", "5"]).info)
    assert "'x' as numbers." in lines[0]


def test_numbers_among_words_are_reported(tmp_path):
    assert "not as numbers" in prompts(tmp_path, ["4", "ten"]).info[0]["cell_types"]["x"]


def test_a_list_that_nothing_reads_is_not_parsed(tmp_path, monkeypatch):
    monkeypatch.delattr("rlhf_cli.data.parse.literals._literal")
    assert prompts(tmp_path, ["['a', 1]"]).train[0].columns["x"] == "['a', 1]"


def test_files_of_one_folder_that_differ_in_a_type_are_reported(tmp_path):
    (tmp_path / "rows").mkdir()
    for name, cell in (("a", "1.5"), ("b", "1.50")):
        write_table(tmp_path / "rows" / f"{name}.csv", [["prompt", "x"], [name, cell]])
    data = PromptDataConfig(path=str(tmp_path / "rows"), cache_dir=str(tmp_path / "cache"))
    found = prepare_prompts(data, TOKENIZER, TEMPLATES["none"], [].append)
    assert [prompt.columns["x"] for prompt in found.train] == [1.5, "1.50"]
    assert "differ" in found.info[0]["cell_types"]["x"]


@pytest.mark.parametrize("mode", ["auto", "typed"])
def test_a_column_that_the_parser_has_read_is_left_alone(tmp_path, mode):
    table = [["prompt", "chat_template_kwargs", "enable_thinking"], ["a", '{"style": 1}', "False"]]
    data = PromptDataConfig(path=write_table(tmp_path / "p.csv", table), cache_dir=str(tmp_path), cell_types=mode)
    found = prepare_prompts(data, TOKENIZER, TEMPLATES["none"], [].append)
    assert found.train[0].columns["chat_template_kwargs"] == {"style": 1, "enable_thinking": False}
    assert "chat_template_kwargs" not in found.info[0].get("cell_types", {})

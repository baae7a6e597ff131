"""Files as people save them: each gives the rows of the clean file, or a message that names the cause."""

from __future__ import annotations

import csv
import datetime
import gzip
import io
import json
import os
import re
import tracemalloc
import zipfile

import openpyxl
import pyarrow
import pyarrow.parquet
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rlhf_cli.common.files import read_yaml
from rlhf_cli.data.read import json_files
from rlhf_cli.data.read.sources import open_source, open_sources
from rlhf_cli.data.rows import RowError
from rlhf_cli.errors import ConfigError, DataError
from rlhf_cli.options.schema import DataConfig, SftConfig, SourceConfig
from rlhf_cli.options.schema.building import nested
from tests.support.notices import record_notices
from tests.support.tables import read_rows, write_table

CLEAN = [{"text": "Good, very", "label": "1"}, {"text": "Bad", "label": "0"}]


def read(path, **options):
    """Return the values of the rows (a RowError in place of a bad one) and the warnings."""
    lines = record_notices()
    (source,) = open_sources(SourceConfig(**options), str(path))
    rows = [row if isinstance(row, RowError) else row.values for row in read_rows(source, source.data.columns)]
    return rows, "\n".join(lines)


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def workbook(path, **sheets):
    book = openpyxl.Workbook()
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        for row in rows:
            sheet.append(row)
    book.save(path)
    return path


@pytest.mark.parametrize(
    ("name", "content", "warning"),
    [
        ("a.csv", 'Ratings March,\n,\ntext,label\n"Good, very",1\nBad,0\n', ""),
        ("a.csv", "Ratings, March\nby Ann\n\ntext;label\nGood, very;1\nBad;0\n", ""),
        ("a.csv", 'Input,Rating\ntext,label\n"Good, very",1\nBad,0\n', ""),
        ("a.csv", "Sentiment;\ntext;label\nGood, very;1\nBad;0\n", ""),
        ("a.csv", '\n\ntext,label\n"Good, very",1\n,\nBad,0,,\n\x1a', ""),
        ("a.csv", 'text,label\n"Good, very",1\n\ufeffText,Label\nBad,0\n', ""),
        ("a.csv", 'text,label\n"Good, very",1\nlabel,text\n0,Bad\n', "a.csv:3: repeats the column names"),
        ("a.csv", 'text,label\r"Good, very",1\rBad,0\r', ""),
        ("a.csv", "text|label\nGood, very|1\nBad|0\n", ""),
        ("a.csv", 'text,label,\n"Good, very",1,\nBad,0,check\n', "a.csv:3"),
        ("a.tsv", 'text\tlabel\r\n"Good, very"\t1\r\nBad\t0\r\n'.encode("utf-16"), ""),
        ("a.jsonl", json.dumps(CLEAN, indent=1), ""),
        ("a.jsonl", json.dumps(CLEAN), ""),
        ("a.jsonl", "\n".join(json.dumps(row, indent=2) for row in CLEAN), ""),
        ("a.jsonl", "".join(f"\ufeff{json.dumps(row)}\r" for row in CLEAN), ""),
        ("a.json", json.dumps(CLEAN).replace("}]", "},]").encode("utf-16"), ""),
    ],
)
def test_untidy_files_give_the_clean_rows(tmp_path, name, content, warning):
    rows, warnings = read(write(tmp_path / name, content))
    assert rows == CLEAN
    assert warning in warnings if warning else not warnings


def test_a_title_above_columns_with_custom_names(tmp_path):
    path = write(tmp_path / "a.csv", "Export,\nFRAGE,Antwort\nq,a\n")
    assert read(path)[0] == [{"FRAGE": "q", "Antwort": "a"}]
    assert read(path, columns={"prompt": "Frage", "response": "Antwort"})[0] == [{"prompt": "q", "response": "a"}]


def test_data_that_resembles_a_header_stays_data(tmp_path):
    path = write(tmp_path / "a.csv", "word,kind\ntext,noun\nrun,verb\n")
    assert read(path) == ([{"word": "text", "kind": "noun"}, {"word": "run", "kind": "verb"}], "")
    rows = [{"prompt": "text", "kind": "noun"}, {"prompt": "run", "kind": "verb"}]
    assert read(path, columns={"prompt": "word"}) == (rows, "")


@pytest.mark.parametrize(
    "texts",
    [['"Great" is too weak.', "Bad"], ['"Great film, he said.', "Bad", 'It is 5 foot 3"', "Awful"], ['"open', "x"]],
)
def test_quotes_in_a_tsv_without_quoting_are_text(tmp_path, texts):
    path = write(tmp_path / "a.tsv", "text\tlabel\n" + "".join(f"{text}\t1\n" for text in texts))
    assert read(path)[0] == [{"text": text, "label": "1"} for text in texts]


def test_quotes_in_a_tsv_with_one_column(tmp_path):
    assert read(write(tmp_path / "a.tsv", 'text\n"Great" film\n'))[0] == [{"text": '"Great" film'}]
    assert read(write(tmp_path / "a.tsv", 'text\n"two\nlines"\n'))[0] == [{"text": "two\nlines"}]


def test_a_json_key_with_two_values_is_rejected(tmp_path):
    row = '{"messages": [{"role": "user", "content": "q", "role": "assistant", "content": "a"}]}'
    (bad,), _ = read(write(tmp_path / "a.jsonl", row))
    assert "'role' appears twice" in str(bad)
    with pytest.raises(DataError, match=r"a\.json:2: .*'role' appears twice"):
        read(write(tmp_path / "a.json", f"[\n{row}]"))


@settings(max_examples=60, deadline=None)
@given(st.lists(st.text('a" ,;\n', max_size=6), min_size=1, max_size=4), st.sampled_from(",;\t"))
def test_what_the_csv_module_writes_is_read_back(tmp_path_factory, texts, delimiter):
    content = io.StringIO(newline="")
    csv.writer(content, delimiter=delimiter).writerows([("text", "label"), *((text, "1") for text in texts)])
    path = write(tmp_path_factory.getbasetemp() / "written.csv", content.getvalue())
    assert read(path)[0] == [{"text": text, "label": "1"} for text in texts]


def test_broken_quotes_in_a_csv_name_their_line(tmp_path):
    (_, bad, last), _ = read(write(tmp_path / "a.csv", 'text,label\nx,1\n"Great" is weak,1\ny,0\n'))
    assert (bad.source, bad.reason, last["text"]) == (f"{tmp_path}/a.csv:3", "misplaced quote", "y")
    assert "lines 2 to 4" in read(write(tmp_path / "a.csv", 'text,label\n"Great,1\nBad,0\n5 foot 3",1\n'))[1]


@pytest.mark.parametrize(
    ("content", "extension"),
    [("Frage\tAntwort\nq\ta\n", ".tsv"), ("prompt,response\nq,a\n", ".csv"), ('{"text": "x"}\n', ".jsonl")],
)
def test_a_table_named_txt_is_one_text_only_on_request(tmp_path, content, extension):
    path = write(tmp_path / "a.txt", content)
    with pytest.raises(DataError, match=f"rename it to {extension}.*data.format=text_only"):
        read(path)
    assert read(path, format="text_only") == ([{"text": content}], "")
    assert not read(write(tmp_path / "a.txt", "\tOne, two.\n\tThree, four.\n"))[1]


VALUES = st.recursive(st.none() | st.integers() | st.floats(allow_nan=False) | st.text(), st.lists, max_leaves=4)


@settings(max_examples=60, deadline=None)
@given(st.lists(VALUES, min_size=1, max_size=4), st.integers(1, 30), st.sampled_from([None, 1]))
def test_streamed_json_equals_json_loads(tmp_path_factory, values, block_size, indent):
    rows = [{"value": value} for value in values]
    content = json.dumps({"version": 123456789.5, "instances": rows, "type": "late"}, indent=indent)
    source = open_source(SourceConfig(), str(write(tmp_path_factory.getbasetemp() / "streamed.json", content)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_files, "BLOCK_SIZE", block_size)
        assert [(row.values, row.kind) for row in read_rows(source, {})] == [(row, "late") for row in rows]


# --- workbooks and folders


def test_a_workbook_gives_the_rows_of_its_csv(tmp_path):
    rows = [["Ratings"], [], [None, "text", "label"], [None, "Good, very", 1.0], [], [None, "Bad", 0]]
    assert read(workbook(tmp_path / "a.xlsx", Ratings=rows)) == (CLEAN, "")


def test_a_cell_at_excels_limit_is_a_bad_row(tmp_path):
    (whole, cut), _ = read(workbook(tmp_path / "a.xlsx", data=[["text"], ["x" * 32_766], ["x" * 32_767]]))
    assert (len(whole["text"]), cut.source) == (32_766, f"{tmp_path}/a.xlsx:3")


def formatted(path, header, *cells):
    book = openpyxl.Workbook()
    book.active.append(header)
    for number, (value, number_format) in enumerate(cells, start=2):
        book.active.cell(number, 1, "q")
        book.active.cell(number, 2, value).number_format = number_format
    book.save(path)
    return path


def test_cells_read_as_the_sheet_shows_them(tmp_path):
    accounting = '_("$"* #,##0.00_);_("$"* \\(#,##0.00\\);_("$"* "-"??_);_(@_)'
    cells = [
        (0.5, "0%", "50%"),
        (0.125, "0%", "13%"),
        (2.675, "0.00", "2.68"),
        (7, "000", "007"),
        (1.5, "0.0#", "1.5"),
        (3.5, '"$"#,##0.00', "$3.50"),
        (-1234.5, '"$"#,##0.00', "-$1,234.50"),
        (-0.001, "0.00", "0.00"),
        (-1234.5, accounting, "$(1,234.50)"),
        (0, accounting, "$-"),
        ("free", accounting, "free"),
        (12, "#,##0\\ [$€-1];[Red]0", "12 €"),
        (12, "@", "12"),
        ("12", '@" kg"', "12 kg"),
        (0.1 + 0.2, "General", "0.3"),
        (True, "General", "TRUE"),
        (datetime.time(16, 30), "h:mm AM/PM", "4:30 PM"),
        (datetime.datetime(2024, 2, 1), "dd/mm/yyyy", "01/02/2024"),
        (datetime.datetime(2024, 2, 1, 9, 5, 7), "[$-409]mmm\\ d\\,\\ yy hh:mm:ss;@", "Feb 1, 24 09:05:07"),
        ("a_x000D_\nb", "General", "a\nb"),
    ]
    rows, _ = read(formatted(tmp_path / "a.xlsx", ["prompt", "response"], *(cell[:2] for cell in cells)))
    assert [row["response"] for row in rows] == [text for _, _, text in cells]


def test_a_cell_in_another_format_is_a_bad_row_if_it_is_used(tmp_path):
    formats = ["# ?/?", "0.00E+00", "000-0000", "#,##0,", "[>5]0;0.0", "[h]:mm", "[$-407]mmmm"]
    short_date = (datetime.datetime(2024, 2, 1), "mm-dd-yy")  # Excel shows it as the computer's region does
    cells = [*((45323.5, number_format) for number_format in formats), short_date]
    rows, _ = read(formatted(tmp_path / "a.xlsx", ["prompt", "response"], *cells))
    assert [re.search(r"cell (\w+)", row.detail)[1] for row in rows] == [f"B{number}" for number in range(2, 10)]
    assert read(tmp_path / "a.xlsx", strict=False)[0][0]["response"] == "45323.5"
    path = formatted(tmp_path / "b.xlsx", ["prompt", "note"], cells[0], short_date)
    fraction, date = read(path)[0]
    assert (fraction.source, date["note"]) == (f"{path}:2", "2024-02-01"), "rewards get the column"
    assert not any(isinstance(row, RowError) for row in read_rows(open_sources(DataConfig(), str(path))[0], {}))


def test_a_merged_cell_counts_for_all_of_its_rows(tmp_path):
    cells = [["Title"], ["system", "prompt"], ["Be brief.", "a"], [None, "b"], [None, "c"], [], [None, "d"]]
    book = openpyxl.load_workbook(workbook(tmp_path / "a.xlsx", data=cells))
    for merged in ("A1:B1", "A3:A6", "B5:B6"):
        book["data"].merge_cells(merged)
    book.save(tmp_path / "a.xlsx")
    rows, _ = read(tmp_path / "a.xlsx")
    assert [tuple(row.values()) for row in rows] == [*(("Be brief.", prompt) for prompt in "abc"), ("", "d")]


@pytest.mark.parametrize("suffix", [".csv", ".xlsx"])
def test_a_last_row_with_a_number_is_data(tmp_path, suffix):
    table = [["prompt", "response"], ["Dogs", "On a lead."], ["Parking", "Free."], ["Emergency number", "112"]]
    rows, _ = read(write_table(tmp_path / f"a{suffix}", table))
    assert [list(row.values()) for row in rows] == table[1:]


def test_a_formula_without_a_saved_value_is_not_an_empty_cell(tmp_path):
    cells = [["instruction", "Input", "output", "size"], ["a", '="x"&"y"', "b"], ["c", "", "d", "=LEN(A3)"], ["=A3"]]
    path = workbook(tmp_path / "a.xlsx", data=cells)
    (lost, for_rewards, only_formula), _ = read(path)
    assert (lost.source, lost.reason) == (f"{path}:2", "field 'Input' is a formula without a saved value")
    assert only_formula.source == f"{path}:4"
    assert "'size'" in for_rewards.reason
    _, kept, _ = read_rows(open_sources(DataConfig(), str(path))[0], {})
    assert kept.values["output"] == "d", "SFT does not use the column"


@pytest.mark.parametrize("value", ["", "xy"])
def test_a_formula_is_read_as_its_saved_value(tmp_path, value):
    path = workbook(tmp_path / "a.xlsx", data=[["prompt", "input"], ["a", "=C2"]])
    cell = f'<c r="B2" t="str"><f>C2</f><v>{value}</v></c>'.encode()
    with zipfile.ZipFile(path) as archive, zipfile.ZipFile(tmp_path / "saved.xlsx", "w") as saved:
        for name in archive.namelist():
            saved.writestr(name, re.sub(rb'<c r="B2".*?</c>', cell, archive.read(name)))
    assert read(tmp_path / "saved.xlsx") == ([{"prompt": "a", "input": value}], "")


def test_hidden_rows_are_read_with_a_warning(tmp_path):
    path = workbook(tmp_path / "a.xlsx", data=[["text", "label"], ["Good, very", 1], [], ["Bad", 0]])
    book = openpyxl.load_workbook(path)
    book["data"].row_dimensions.group(3, 4, hidden=True)
    book.save(path)
    rows, warnings = read(path)
    assert rows == CLEAN
    assert "a.xlsx:4: hidden" in warnings


def test_a_markdown_fence_around_a_table_is_named(tmp_path):
    rows, _ = read(write(tmp_path / "a.csv", "```csv\ntext,label\nBad,0\n```\n"))
    assert "a.csv:4: wrong number of fields: got 1 (['```'])" in str(rows[-1])


def test_one_of_several_sheets_must_be_named(tmp_path):
    path = workbook(tmp_path / "a.xlsx", March=[["text"], ["x"]], April=[["text"], ["y"]])
    with pytest.raises(DataError, match=r"March, April.*a\.xlsx:March"):
        read(path)
    assert read(f"{path}:April")[0] == [{"text": "y"}]
    assert len({open_source(SourceConfig(), f"{path}:{sheet}").digest for sheet in ("March", "April")}) == 2
    rows, warnings = read(workbook(tmp_path / "c.xlsx", Notes=[["Rated in March"]], Rows=[["text"], ["x"]]))
    assert (rows, "Notes" in warnings) == ([{"text": "x"}], True)
    with pytest.raises(DataError, match=r"b\.xlsx: cannot be read"):
        read(write(tmp_path / "b.xlsx", "text\nx\n"))


def test_files_of_a_folder_that_hold_no_data_are_skipped(tmp_path):
    write(tmp_path / "anna.csv", "text\nanna\n")
    workbook(tmp_path / "ben.xlsx", Rows=[["text"], ["ben"]])
    for name in ("~$ben.xlsx", "._anna.csv", "Thumbs.db", "README.txt", "prepare.py", "tram.JPG", "old/a.csv"):
        write(tmp_path / name, "stray")
    assert read(tmp_path) == ([{"text": "anna"}, {"text": "ben"}], "")


@pytest.mark.parametrize("name", ["anna.xlsx", "carl.ods", "b.jsonl.zst", "notes.txt", "empty.csv"])
def test_a_file_that_may_hold_data_is_not_skipped(tmp_path, name):
    write(tmp_path / "anna.csv", "text\nanna\n")
    write(tmp_path / name, "" if name == "empty.csv" else "stray")
    with pytest.raises(DataError, match=rf"{name}.*data\.strict=false"):
        read(tmp_path)
    rows, warnings = read(tmp_path, strict=False)
    assert (rows, name in warnings) == ([{"text": "anna"}], True)


@pytest.mark.parametrize("target", ["gone", "b.csv"], ids=["dangling", "loop"])
@pytest.mark.parametrize("pattern", ["shards", "shards/*.csv", "**/*.csv", "**", "shards/*/a.csv"])
def test_a_shard_that_cannot_be_examined_is_an_error(tmp_path, pattern, target):
    write(tmp_path / "shards/a.csv", "text\nanna\n")
    (tmp_path / "shards/b.csv").symlink_to(target)
    with pytest.raises(DataError, match=r"shards/b\.csv"):
        read(tmp_path / pattern, strict=False, on_bad_row="skip")


# --- the row size limit


@pytest.mark.parametrize(
    ("name", "start", "place"),
    [
        ("a.jsonl.gz", b'{"text": "x"}\n{"text": "', ":2"),
        ("a.json.gz", b'[{"text": "x"},\n{"text": "', ":2"),
        ("a.csv.gz", b"text\nx\n", ":3"),
        ("a.tsv.gz", b"", ":1"),
        ("a.txt.gz", b"x\n", ":2"),
    ],
)
def test_an_endless_row_is_rejected_without_being_loaded(tmp_path, name, start, place):
    path = write(tmp_path / name, gzip.compress(start) + gzip.compress(b"a" * 2**20) * 200)
    source = open_source(SourceConfig(max_row_mb=1), str(path))
    tracemalloc.start()
    try:
        with pytest.raises(DataError, match=rf"{name}{place}: .*data\.max_row_mb=1\b"):
            raise next(row for row in read_rows(source, {}) if isinstance(row, RowError))
        assert tracemalloc.get_traced_memory()[1] < 20 * 2**20
    finally:
        tracemalloc.stop()


def test_rows_after_one_that_is_too_large_can_be_read(tmp_path):
    rows = [{"text": "x"}, {"text": "y" * 3000}, {"text": "z"}]
    write(tmp_path / "a.jsonl", "\n".join(map(json.dumps, rows)))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "a.parquet")
    for name in ("a.jsonl", "a.parquet"):
        first, bad, last = read(tmp_path / name, max_row_mb=0.001)[0]
        assert (first, bad.reason, last) == (rows[0], "row too large", rows[2])
        assert read(tmp_path / name, max_row_mb=None)[0] == rows


# --- YAML


def test_a_duplicate_key_names_both_lines(tmp_path):
    path = write(tmp_path / "a.yaml", "train:\n  epochs: 3\noptim:\n  lr: 1\ntrain:\n  seed: 1\n")
    with pytest.raises(DataError, match=r"'train'.*lines 1 and 5"):
        read_yaml(path)
    assert read_yaml(write(path, "a: &a {x: 1}\nb: {<<: *a, x: 2}\n".encode("utf-16"))) == {
        "a": {"x": 1},
        "b": {"x": 2},
    }


def test_cached_yaml_is_neither_shared_nor_stale(tmp_path):
    path = write(tmp_path / "a.yaml", "optim: {betas: [1]}")
    read_yaml(path)["optim"]["betas"].append(2)
    assert read_yaml(path) == {"optim": {"betas": [1]}}

    before = path.stat()
    write(path, "optim: {betas: [3]}")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))  # only the content differs
    assert read_yaml(path) == {"optim": {"betas": [3]}}


def test_dotted_keys_are_nested_and_empty_sections_removed():
    values = {
        "optim.lr": 1,
        "optim": {"schedule": "cosine"},
        "model": {"tokenizer.train": "bpe", "path": None, "arch": None},
        "data": {"columns": None},
        "data.columns.prompt": "q",
        "logging": None,
    }
    assert nested(SftConfig, values) == {
        "optim": {"lr": 1, "schedule": "cosine"},
        "model": {"tokenizer": {"train": "bpe"}, "path": None},
        "data": {"columns": {"prompt": "q"}},
    }
    with pytest.raises(ConfigError, match=r"optim\.lr: is set twice"):
        nested(SftConfig, {"optim.lr": 1, "optim": {"lr": 2}})


def test_rows_carry_their_line_and_how_they_were_stored(tmp_path):
    rows = [{"text": "a"}, {"text": "b"}]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "a.parquet")
    cases = {
        write(tmp_path / "a.jsonl", '{"text": "a"}\n\n{"text": "b"}\n'): ([1, 3], "plain"),
        write(tmp_path / "list.json", json.dumps(rows, indent=1)): ([1, 2], "plain"),
        write(tmp_path / "objects.json", "\n".join(json.dumps(row, indent=1) for row in rows)): ([1, 4], "plain"),
        write(tmp_path / "a.xlsx:b/a.jsonl", '{"text": "a"}\n{"text": "b"}\n'): ([1, 2], "plain"),
        write(tmp_path / "a.csv", 'text,label\n"a\na",1\nb,2\n'): ([2, 4], "table"),
        workbook(tmp_path / "b.xlsx", first=[["text"], ["a"], ["b"]]): ([2, 3], "table"),
        tmp_path / "a.parquet": ([1, 2], "arrow"),
    }
    for path, (lines, storage) in cases.items():
        found = read_rows(open_source(SourceConfig(), str(path)), {})
        assert [(row.line, row.storage) for row in found] == [(line, storage) for line in lines], path.name

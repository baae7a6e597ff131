"""The work and memory of reading grow with the content, not with the way in which it is stored."""

from pathlib import Path
from unittest.mock import Mock

import openpyxl
import pyarrow
import pyarrow.parquet
import pytest

from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.prepare.missing_prompts import MissingPrompts
from rlhf_cli.data.read import parquet_sizes, sources, tables, workbooks
from rlhf_cli.data.rows import Row
from rlhf_cli.options.schema import ComparisonDataConfig, SourceConfig
from tests.support.tables import read_rows


def read(path, **options):
    return list(read_rows(sources.open_source(SourceConfig(**options), str(path)), {}))


@pytest.mark.parametrize("case", ["cell_types", "no_prompt", "listed_and_mapped"])
def test_each_further_file_costs_the_same(case, tmp_path, monkeypatch):
    counter = Mock()

    def counted(function):
        def call(*args):
            counter()
            return function(*args)

        return call

    for owner, name in [(sources, "file_type"), (Path, "__eq__"), (MissingPrompts, "_has_prompt")]:
        monkeypatch.setattr(owner, name, counted(getattr(owner, name)))

    def num_calls(num_files):
        folder = tmp_path / str(num_files)
        folder.mkdir()
        files = [folder / f"{number:02}.csv" for number in range(num_files)]
        for file in files:
            file.write_text("chosen,rejected\na,b\n" if case == "no_prompt" else "prompt,level\nq,1\n")
        data = (ComparisonDataConfig if case == "no_prompt" else SourceConfig)(path=str(folder))
        if case == "listed_and_mapped":
            files[-1].write_text("asked,level\nq,1\n")
            data = SourceConfig(path=list(map(str, files)), columns={"prompt": "asked"})
        counter.reset_mock()
        assert len(list(parsed_rows(data, sources.open_sources(data, data.path)))) == num_files
        return counter.call_count

    few, more, most = map(num_calls, (4, 8, 12))
    assert most - more <= more - few


def test_formatted_empty_cells_do_not_widen_a_sheet(tmp_path, monkeypatch):
    workbook = openpyxl.Workbook()
    for cells in [["prompt", "response"], *[["q", 1]] * 60, ["q", 1, None, "a remark"]]:
        workbook.active.append(cells)
    workbook.active["XFD2"].number_format = "0.00"
    workbook.save(tmp_path / "a.xlsx")
    record = Mock(wraps=tables.Record)
    monkeypatch.setattr(workbooks, "Record", record)
    assert [row.values for row in read(tmp_path / "a.xlsx")] == [{"prompt": "q", "response": "1"}] * 61
    assert {len(call.args[1]) for call in record.call_args_list} == {4}


@pytest.fixture
def batches(monkeypatch):
    """The rows and bytes of each decoded batch, with a budget of 256 KiB."""
    sizes = []
    rows_that_fit = tables.rows_that_fit

    def record(batch, options):
        sizes.append((batch.num_rows, batch.nbytes))
        return rows_that_fit(batch, options)

    monkeypatch.setattr(tables, "rows_that_fit", record)
    monkeypatch.setattr(tables, "ARROW_BATCH_BYTES", 1 << 18)
    return sizes


LARGE = "x" * 50_000


@pytest.mark.parametrize(
    ("small", "large", "options"),
    [
        ("q", LARGE, {}),
        (None, LARGE.encode(), {}),
        ([], [{"role": "user", "content": LARGE}], {}),
        ([{"role": "user", "content": "q"}], [{"role": "user", "content": LARGE}], {}),
        ("q", LARGE, {"row_group_size": 300}),
        ("q", LARGE, {"use_dictionary": False, "column_encoding": "DELTA_BYTE_ARRAY"}),
    ],
    ids=["text", "bytes", "empty_list", "messages", "second_group", "delta"],
)
def test_a_repeated_parquet_value_is_expanded_a_few_rows_at_a_time(small, large, options, batches, tmp_path):
    table = pyarrow.table({"prompt": [small] * 300 + [large] * 100 + [small]})
    pyarrow.parquet.write_table(table, tmp_path / "a.parquet", **options)
    found = read(tmp_path / "a.parquet", max_row_mb=0.01)
    outcomes = [row.values["prompt"] if isinstance(row, Row) else row.reason for row in found]
    assert outcomes == [small] * 300 + ["row too large"] * 100 + [small]
    assert found[-1].line == 401
    assert max(size for _, size in batches) <= 1 << 18


def test_short_parquet_rows_come_in_full_batches(batches, tmp_path):
    rows = [{"id": n, "prompt": f"{n:100}", "messages": [{"content": f"{n:100}"}] * 2} for n in range(512)]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "a.parquet")
    assert [row.values for row in read(tmp_path / "a.parquet")] == rows
    assert [num_rows for num_rows, _ in batches] == [256, 256]


def test_the_dictionaries_of_small_row_groups_are_not_inspected(monkeypatch, tmp_path):
    probe = Mock(return_value=None)
    monkeypatch.setattr(parquet_sizes, "_longest_entry", probe)
    rows = [{"prompt": str(n)} for n in range(20)]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "a.parquet", row_group_size=2)
    assert [row.values for row in read(tmp_path / "a.parquet")] == rows
    assert probe.call_count == 0

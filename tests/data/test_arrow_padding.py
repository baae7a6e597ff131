"""Arrow's padding is removed from tools and their calls, and real nulls are kept."""

import datasets
import pyarrow
import pytest

from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.options.schema import DataConfig


def tool_row(arguments, tool_column):
    call = {"type": "function", "function": {"name": "f", "arguments": arguments}}
    properties = {name: {"default": value} for name, value in arguments.items()}
    return {
        "messages": [{"role": "user", "content": "q"}, {"role": "assistant", "tool_calls": [call]}],
        tool_column: [{"type": "function", "function": {"name": "f", "parameters": {"properties": properties}}}],
        "info": {"answer": "4", "unit": None},
    }


@pytest.mark.parametrize("tool_column", ["tools", "apis"])
@pytest.mark.parametrize("storage", ["parquet", "saved"])
@pytest.mark.parametrize("kind", ["json", "struct"])
def test_tools_and_calls_are_read_as_they_were_written(kind, storage, tool_column, tmp_path):
    owner = None if kind == "json" else "me"
    rows = [tool_row(arguments, tool_column) for arguments in ({"ticket": 7, "owner": owner}, {"role": "admin"})]
    dataset = datasets.Dataset(pyarrow.Table.from_pylist(rows))
    if kind == "json":
        features = dataset.features | dict.fromkeys(["messages", tool_column], datasets.List(datasets.Json()))
        dataset = datasets.Dataset.from_list(rows, datasets.Features(features))
    path = str(tmp_path / f"rows.{storage}")
    (dataset.to_parquet if storage == "parquet" else dataset.save_to_disk)(path)
    data = DataConfig(path=path, columns={} if tool_column == "tools" else {"tools": tool_column})
    for row, (_, parsed) in zip(rows, parsed_rows(data, open_sources(data, path)), strict=True):
        assert list(parsed.messages[1].tool_calls) == row["messages"][1]["tool_calls"]
        assert dict(parsed.columns) == {"tools": row[tool_column], "info": row["info"]}


def test_two_layouts_of_turns_share_a_column(tmp_path):
    turns = [{"role": "user", "content": "q"}, {"role": "assistant", "content": "a"}]
    rows = [{"messages": [{"human": "q", "assistant": "a"}]}, {"messages": turns}]
    data = DataConfig(path=str(tmp_path / "rows.parquet"))
    datasets.Dataset(pyarrow.Table.from_pylist(rows)).to_parquet(data.path)
    parsed = [row for _, row in parsed_rows(data, open_sources(data, data.path))]
    assert [[message.as_dict() for message in row.messages] for row in parsed] == [turns, turns]

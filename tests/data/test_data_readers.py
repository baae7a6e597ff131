"""Files -> raw rows, and every way in which a file can be wrong."""

from __future__ import annotations

import csv
import gzip
import io
import json
from pathlib import Path
from typing import Any

import datasets
import pyarrow
import pyarrow.parquet
import pytest

from rlhf_cli.data.parse.row_format import render_row
from rlhf_cli.data.read.sources import open_source
from rlhf_cli.data.rows import DOCUMENT, Row, RowError
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig
from tests.support.tables import read_rows

ROWS = [{"prompt": "a", "response": "b\nc"}, {"prompt": "é", "response": "\u2028 d"}]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS).encode()
DEEP = b"[" * 100_000 + b"]" * 100_000


def read(path: Path | str, columns: dict[str, str] | None = None) -> list[Any]:
    return list(read_rows(open_source(SourceConfig(), str(path)), columns or {}))


def values(path: Path | str, columns: dict[str, str] | None = None) -> list[dict[str, Any]]:
    return [row.values for row in read(path, columns)]


def read_bad(path: Path) -> None:
    """A bad file ends the reading. A bad row comes as an error in its place, here behind a good one."""
    good, bad = read(path)
    assert isinstance(good, Row)
    raise bad


def table(delimiter: str) -> bytes:
    text = io.StringIO(newline="")
    writer = csv.DictWriter(text, ["prompt", "response"], delimiter=delimiter)
    writer.writeheader()
    writer.writerows(ROWS)
    return text.getvalue().encode()


def parquet() -> bytes:
    content = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(ROWS), content)
    return content.getvalue()


def test_each_kind_of_file_gives_the_same_rows(tmp_path: Path) -> None:
    for name, content, source, kind in [
        ("a.jsonl", LINES, "a.jsonl:2", None),
        ("a.ndjson", b"\xef\xbb\xbf" + LINES.replace(b"\n", b"\r\n\r\n"), "a.ndjson:3", None),
        ("a.jsonl.gz", gzip.compress(LINES, mtime=0), "a.jsonl.gz:2", None),
        ("a.json", LINES, "a.json:2", None),
        ("a.json", json.dumps(ROWS, indent=1).encode(), "a.json instance 2", None),
        ("a.json", json.dumps({"instances": ROWS}).encode(), "a.json instance 2", None),
        ("a.json", json.dumps({"type": "text2text", "instances": ROWS}).encode(), "a.json instance 2", "text2text"),
        ("a.csv", b"\xef\xbb\xbf" + table(","), "a.csv:4", None),  # row 1 takes lines 2 and 3
        ("a.tsv", table("\t"), "a.tsv:4", None),
        ("a.csv.gz", gzip.compress(table(","), mtime=0), "a.csv.gz:4", None),
        ("a.parquet", parquet(), "a.parquet row 2", None),
    ]:
        (tmp_path / name).write_bytes(content)
        assert values(tmp_path / name) == ROWS
        last = read(tmp_path / name)[-1]
        assert (last.source, last.kind) == (str(tmp_path / source), kind)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", "prompt;response\r\n1,5;x\r\n"),  # where a comma is in numbers
        ("a.csv", "prompt\tresponse\n1,5\tx\n"),
        ("a.csv", "sep=;\r\nprompt;response\r\n1,5;x\r\n"),
        ("a.csv", 'sep=,\r\nprompt, response,\r\n"1,5", "x",\r\n'),
        ("a.csv", ',prompt,response\n0,"1,5",x\n'),  # pandas' to_csv
        ("a.csv", 'prompt,response,\n"1,5",x,\n,,\n  \n'),
        ("a.csv", 'prompt, response\n"1,5", "x"\n'),
    ],
)
def test_tables_as_spreadsheets_write_them(tmp_path: Path, name: str, content: str) -> None:
    (tmp_path / name).write_text(content, newline="")
    assert values(tmp_path / name) == [{"prompt": "1,5", "response": "x"}]


def test_a_head_with_commas_in_a_table_of_semicolons(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("prompt;response;why, in short\nHow, then?;x;y\n")
    assert values(tmp_path / "a.csv") == [{"prompt": "How, then?", "response": "x", "why, in short": "y"}]


def test_a_column_alone_may_have_commas(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text('text\nWhat news, my lord?\n"O, ""happy"" day;\nI live"\n')
    assert values(tmp_path / "a.csv") == [{"text": "What news, my lord?"}, {"text": 'O, "happy" day;\nI live'}]


def test_txt_is_one_document_and_csv_takes_long_fields(tmp_path: Path) -> None:
    (tmp_path / "play.txt").write_bytes(b"\xef\xbb\xbfone\r\ntwo\n\nthree")
    expected = Row({"text": "one\ntwo\n\nthree"}, str(tmp_path / "play.txt"), DOCUMENT, folder=tmp_path)
    assert read(tmp_path / "play.txt") == [expected._replace(file_name="play.txt")]
    (tmp_path / "a.csv").write_text("text\n" + "x" * 200_000)
    assert values(tmp_path / "a.csv") == [{"text": "x" * 200_000}]


def test_directory_and_glob_are_sorted(tmp_path: Path) -> None:
    for name in ("b", "a", "c"):
        (tmp_path / f"{name}.jsonl").write_text(json.dumps({"text": name}))
    (tmp_path / "README.md").write_text("no data")
    (tmp_path / ".hidden.jsonl").write_text("{")
    (tmp_path / "dataset_infos.json").write_text("{}")  # beside the data of many hub repositories
    assert [v["text"] for v in values(tmp_path)] == ["a", "b", "c"]
    assert [v["text"] for v in values(tmp_path / "[bc].jsonl")] == ["b", "c"]


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        # rows
        ("a.jsonl", b'{"text": "x"}\n{"text": \n', "a.jsonl:2: not valid JSON: "),
        ("a.jsonl", b'{"text": "x"}\n["y"]\n', "value, ...} or a list of messages, got ['y']"),
        ("a.jsonl", b'{"text": "x"}\n{"text": "\xe9"}\n', "a.jsonl: not UTF-8"),
        (
            "a.csv",
            b"text,label\nx,1\ny\n",
            "a.csv:3: wrong number of fields",
        ),
        ("a.csv", b'text,label\n"x\nx",1\n"y\ny\ny"\n', "a.csv:4: wrong number of fields"),
        ("a.json", b'{"text": "x"}\n{"text": ' + DEEP + b"}\n", "a.json:2: not valid JSON"),
        ("a.json", b'[{"text": "x"}, 3]', "a.json instance 2: not an object"),
        # files
        ("a.jsonl", b"\n\n", "no rows"),
        ("a.json", b"", "is empty"),
        ("a.json", b"[]", "no rows"),
        ("a.json", b'{"train": [{"text": "x"}], "test": [{"text": "y"}]}', "several lists of rows (train, test)"),
        ("a.json", b'{"prompt": ["a", "b"], "response": ["c"]}', 'orient="records"'),
        ("a.json", b'```json\n[{"text": "x"}]\n```', "a.json:1: not valid JSON: Expecting value (at '```json"),
        ("a.jsonl", b'{"text": "x"}\n```\n', "got '```'"),
        ("a.json", b'{"type": 3, "instances": []}', '"type" is 3'),
        ("a.json", b'[{"text": "x"},\n{"text" "y"}]', "a.json:2: not valid JSON"),
        ("a.json", b'[{"text":\n"\xe9"}]', "a.json: not UTF-8"),
        ("a.json", DEEP, "a.json:1: not valid JSON"),
        ("a.txt", b"  \n", "is empty"),
        ("a.txt", b"one\ntwo\xff", r"a.txt: not UTF-8 at b'one\ntwo\xff'"),
        ("a.csv", b"\n", "must name the columns"),
        ("a.csv", b"text,text\nx,y\n", "names must differ"),
        ("a.csv", b"text\nx\n\xe9\n", "a.csv: not UTF-8"),
        ("a.csv", b'text\nx\n"x\n', "a.csv:3: a quote opens"),
        ("a.csv", b"text\n", "no rows"),
        ("a.parquet", b"PAR?", "cannot be read: Parquet"),
        ("a.jsonl.gz", b"not gzip", "cannot be read"),
        ("a.jsonl.gz", gzip.compress(b'{"text": "x"}\n' * 9999, mtime=0)[:-30], "cannot be read"),
        ("a.doc", b"x", "unknown type of file"),
    ],
)
def test_what_cannot_be_used_is_named(tmp_path: Path, name: str, content: bytes, words: str) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(DataError) as caught:
        read_bad(tmp_path / name)
    assert words in str(caught.value)
    assert name in str(caught.value)


def test_what_does_not_exist(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "train.jsonl").write_text("{}")
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path)
    for path, words in {
        "trian.jsonl": r"does not exist \(did you mean train\.jsonl\?\)",
        "*.csv": r"no data file at \*\.csv",
        "empty": "no data file at empty",
        "empty/train": "empty/train does not exist",  # and no try at the hub
        "/dev/null": "not a regular file",
    }.items():
        with pytest.raises(DataError, match=words):
            open_source(SourceConfig(), path)


def test_hub_data_sets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "a.jsonl").write_bytes(LINES)
    made = datasets.Dataset.from_json(str(tmp_path / "a.jsonl"), cache_dir=str(tmp_path / "cache"))
    monkeypatch.setattr(datasets, "load_dataset", lambda name, config, split: made)
    assert values("org/name") == ROWS
    assert read("org/name")[1].source == "org/name row 2"
    assert (read("org/name")[1].line, read("org/name")[1].storage) == (2, "arrow")
    assert open_source(SourceConfig(), "org/name").digest == open_source(SourceConfig(), "org/name").digest

    def refuse(name: str, config: str | None, *, split: str) -> None:
        assert (name, config, split) == ("org/name", "config", "train[:5]")
        raise ConnectionError("offline")

    monkeypatch.setattr(datasets, "load_dataset", refuse)
    with pytest.raises(DataError, match=r"org/name:config does not exist.*offline"):
        _ = open_source(SourceConfig(split="train[:5]"), "org/name:config").hub


def test_a_slice_without_a_name_selects_rows_of_any_source(tmp_path):
    for name in ("a.jsonl", "plain/a.jsonl", "splits/train.jsonl", "splits/test.jsonl"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(LINES)
    datasets.Dataset.from_list(ROWS).save_to_disk(tmp_path / "saved")
    for name in ("a.jsonl", "plain", "splits", "saved"):
        whole, sliced = (open_source(SourceConfig(split=split), str(tmp_path / name)) for split in ("train", "[1:]"))
        assert [row.values for row in read_rows(sliced, {})] == ROWS[1:]
        assert sliced.digest != whole.digest
        assert not sliced.notes
    beyond = open_source(SourceConfig(split="[2:]"), str(tmp_path / "a.jsonl"))
    with pytest.raises(DataError, match="has 2 rows"):
        list(read_rows(beyond, {}))
    beyond.data.on_bad_row = "skip"
    assert not list(read_rows(beyond, {}))


def test_what_datasets_has_saved(tmp_path: Path) -> None:
    made = datasets.Dataset.from_list(ROWS)
    made.save_to_disk(tmp_path / "rows")
    datasets.DatasetDict(train=made, test=made.select([0])).save_to_disk(tmp_path / "splits")
    assert values(tmp_path / "rows") == values(tmp_path / "splits") == ROWS
    assert open_source(SourceConfig(split="test"), str(tmp_path / "splits")).hub.to_list() == ROWS[:1]
    with pytest.raises(DataError, match=r"no split .dev.*train, test"):
        _ = open_source(SourceConfig(split="dev"), str(tmp_path / "splits")).hub


def test_columns_rename_and_swap(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(LINES)
    swapped = values(path, {"prompt": "response", "response": "prompt"})
    assert swapped == [{"prompt": row["response"], "response": row["prompt"]} for row in ROWS]
    assert values(path, {"text": "prompt"})[0] == {"response": "b\nc", "text": "a"}
    with pytest.raises(DataError, match=r"a\.jsonl:1 has no column 'question'; its columns are prompt, response"):
        values(path, {"prompt": "question"})


def test_columns_inside_of_objects(tmp_path: Path) -> None:
    row = {"prompt": "q", "reward_model": {"ground_truth": "34"}}
    (tmp_path / "a.jsonl").write_text(json.dumps(row))
    assert values(tmp_path / "a.jsonl", {"reference": "reward_model.ground_truth"}) == [row | {"reference": "34"}]


def test_row_format_is_plain_text_substitution() -> None:
    values = {"prompt": "{x.__class__}", "label": 1}
    assert render_row("{{{prompt}}} -> {label}\n", values, "a:1") == "{{x.__class__}} -> 1\n"
    with pytest.raises(RowError, match=r"no column 'prompt.__class__'"):
        render_row("{prompt.__class__}", values, "a:1")
    with pytest.raises(RowError, match=r"prompt.*None"):
        render_row("{prompt}", {"prompt": None}, "a:1")
    for refused in ("plain", "{}", "{a!r}", "{a:>9}", "{a", "a}"):
        with pytest.raises(DataError, match=r"data\.row_format"):
            render_row(refused, {"a": "x"}, "a:1")

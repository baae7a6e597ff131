"""Prompts in a memory-mapped file: exact values, the cache, and several nodes."""

import datetime
import errno
import json
import os
import shutil
import uuid
from decimal import Decimal
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from rlhf_cli.data.prepare import parallel, prompts
from rlhf_cli.data.prompts import mapped, table
from rlhf_cli.data.prompts.encoding import TAG, decode, decode_row, encode, encode_row
from rlhf_cli.data.prompts.sequence import Reply
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.data.rows import MAX_NESTING, DialogueRow, Message, RowColumns, TextRow, original_row
from rlhf_cli.distributed.ranks import gather_objects
from rlhf_cli.environment.toolbox import Toolbox
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import EnvironmentConfig, PromptDataConfig
from rlhf_cli.training.run.data import shared_prompts
from rlhf_cli.training.run.data.images import has_images
from rlhf_cli.training.run.data.leakage import TRAINED_ROWS, record_prompts
from tests.support.data_tokenizers import byte_bpe
from tests.support.notices import record_notices

TOKENIZER = byte_bpe()
ROWS = [{"prompt": f"Question {i % 4}", "response": "Yes", "gold": i} for i in range(6)]


def write(path, rows=ROWS):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def prepare(path, report=str, tools=None, **options):
    data = PromptDataConfig(path=str(path), cache_dir=str(path.parent / "cache"), **options)
    return prompts.prepare_prompts(data, TOKENIZER, TEMPLATES["chatml"], report, tools=tools)


def golds(prepared):
    return [prompt.columns["gold"] for prompt in prepared.train]


def disk_full(*arguments):
    raise OSError(errno.ENOSPC, "No space left on device")


def test_parquet_columns_are_what_arrow_reads(tmp_path):
    repeated_hour = 1_635_643_800  # the second 02:30 in Berlin on 31 October 2021
    columns = {
        "blob": [b"\x00\xff"],
        "day": [datetime.date(2024, 2, 29)],
        "clock": [datetime.time(1, 2, 3, 4)],
        "span": [datetime.timedelta(-1, 2, 3)],
        "short": pa.array([-1001], pa.duration("ns")),
        "price": [Decimal("1.500")],
        "numbers": [[float("nan"), float("-inf"), -0.0, 1.0, None]],
        "half": np.array([0.1], np.float16),
        "large": pa.array([2**64 - 1], pa.uint64()),
        "id": pa.array([uuid.UUID(int=7).bytes], pa.uuid()),
        "pairs": pa.array([[(1, b"a")]], pa.map_(pa.int8(), pa.binary())),
        "nested": [{"z": [{TAG: ["bytes", "AA=="]}], "a": datetime.datetime(1, 1, 1)}],
    }
    for zone in (None, "UTC", "+00:00", "-03:30", "Europe/Berlin"):
        for unit, per_second in (("ms", 10**3), ("ns", 10**9)):
            columns[f"{unit} {zone}"] = pa.array([repeated_hour * per_second + 1], pa.timestamp(unit, zone))
    path = tmp_path / "rows.parquet"
    pq.write_table(pa.table({"prompt": ["Hi"], **columns}), path)
    (expected,) = pq.read_table(path).to_pylist()
    for _ in ("cold", "warm"):
        (prompt,) = prepare(path).train
        assert [repr(prompt.columns[name]) for name in columns] == [repr(expected[name]) for name in columns]
        assert repr(original_row(prompt.columns)) == repr(expected)


TEXTS = st.text(f'a"\\\x00\ud83d\ude00\U0001f600{TAG}', max_size=3)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | TEXTS | st.binary(max_size=3),
    lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(TEXTS | st.integers(), inner),
    max_leaves=8,
)


@settings(max_examples=60)
@given(VALUES)
@example("\ud83d\ude00")
@example(pa.MonthDayNano([1, 2, 3]))
@example(json.loads(f'{{"{TAG}":' * MAX_NESTING + "1" + "}" * MAX_NESTING))
def test_a_row_is_restored_exactly(value):
    messages = Message("user", "a"), Message("assistant", "", "", ({"x": value},), {"name": value}, False, True)
    columns = RowColumns({"reference": Reply("b"), "x": value, "y": True}, {"y": 1, "x": value})
    row = DialogueRow(messages, "a.jsonl:1", columns, 1)
    restored = decode_row(encode_row(row), decode(encode(columns.row, "")))
    assert ascii((restored, restored.columns.row)) == ascii((row, columns.row))
    assert type(restored.columns["reference"]) is Reply


def test_a_value_that_cannot_be_restored_is_rejected():
    with pytest.raises(DataError, match=r"a row 3: .*range"):
        encode_row(TextRow("a", "a row 3", {"x": range(2)}))


def test_a_warm_start_builds_no_row_and_reports_the_same(tmp_path, monkeypatch):
    path = tmp_path / "play.txt"
    path.write_text("to be or not\n" * 8)
    options = {"prompt_tokens": 3, "validation_split_percentage": 25}
    cold = record_notices()
    first = prepare(path, cold.append, **options)
    monkeypatch.delattr(prompts, "parsed_rows")
    monkeypatch.delattr(table, "decode_row")
    warm = record_notices()
    second = prepare(path, warm.append, **options)
    assert (len(second.train), second.longest(1), has_images(second), second[2:]) == (6, 3, False, first[2:])
    assert [line for line in warm if str(first.entry) not in line] == cold
    record_prompts(tmp_path, second.train, second.eval)
    assert len(set(np.load(tmp_path / TRAINED_ROWS))) == 1


def test_a_document_is_stored_and_decoded_once_for_all_its_prompts(tmp_path):
    path = tmp_path / "play.txt"
    path.write_text("to be or not\n" * 8 + " THE END")
    train = prepare(path, prompt_tokens=3).train
    assert train.table.file.path.read_bytes().count(b"THE END") == 1
    assert original_row(train[0].columns) is original_row(train[5].columns)
    assert original_row(train[5].columns) == {"text": path.read_text()}


def test_parsing_shows_progress(tmp_path, monkeypatch):
    monkeypatch.setattr(parallel, "FIRST_REPORT_SECONDS", 0)
    lines = []
    prepare(write(tmp_path / "a.jsonl"), lines.append)
    assert "parsing: 1 of 6 rows" in lines[0]


def test_the_cache_follows_inputs_that_leave_the_tokens_unchanged(tmp_path):
    folder = tmp_path / "rows"
    folder.mkdir()
    path = write(folder / "a.jsonl")
    first = prepare(folder)
    assert prepare(folder, weights=[2]).digest != first.digest
    path = path.rename(folder / "b.jsonl")
    assert prepare(folder).train[0].source == f"{path}:1"
    write(path, [row | {"gold": 9} for row in ROWS])
    assert golds(prepare(folder)) == [9] * 6
    assert golds(first) == list(range(6))


def test_the_cache_follows_the_tools(tmp_path):
    path = write(tmp_path / "a.jsonl")
    toolbox = Toolbox(EnvironmentConfig())
    (environment,) = toolbox.environments.values()
    for name in ("add", "subtract"):
        environment.tools[:] = [{"type": "function", "function": {"name": name}}]
        assert prepare(path, tools=toolbox.tools_of).train[0].columns["tools"] == environment.tools


def test_a_corrupt_file_in_the_cache_is_replaced(tmp_path):
    path = write(tmp_path / "a.jsonl")
    digest = prepare(path).digest
    files = [file for file in (tmp_path / "cache").rglob("*") if file.is_file()]
    assert prompts.TABLE_FILE in [file.name for file in files]
    for file in files:
        content = file.read_bytes()
        file.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        found = prepare(path)
        assert (golds(found), found.digest, file.read_bytes()) == (list(range(6)), digest, content)


def test_cached_tokens_suffice_when_the_cache_is_full(tmp_path, monkeypatch):
    path = write(tmp_path / "a.jsonl")
    monkeypatch.setattr(shutil, "copyfile", disk_full)
    assert golds(prepare(path)) == list(range(6))
    assert not any((tmp_path / "cache" / prompts.TABLES).iterdir())


def test_a_scratch_file_outlives_a_full_disk(monkeypatch):
    real_write = os.write

    def write_five_bytes(descriptor, content):
        if "memfd" not in os.readlink(f"/proc/self/fd/{descriptor}") and os.fstat(descriptor).st_size >= 5:
            disk_full()
        return real_write(descriptor, content[:1])

    scratch = mapped.ScratchFile()
    scratch.append(b"0123456789")
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write_five_bytes)
        assert scratch.mapped().read(0, 11) == b"0123456789"


def test_draws_of_one_row_share_their_tokens_and_columns(tmp_path):
    train = prepare(write(tmp_path / "a.jsonl")).train
    first, same_text, again = (train[index] for index in (0, 4, 0))
    assert first.token_ids is again.token_ids is not same_text.token_ids
    assert first.columns is again.columns


@pytest.mark.distributed
@pytest.mark.parametrize(("num_nodes", "shares_cache"), [(1, False), (2, True), (2, False)])
def test_all_ranks_get_the_prompts_of_rank_0(ranks, tmp_path, num_nodes, shares_cache):
    folder = Path(tmp_path)

    def read():
        prepared = prepare(write(folder / "a.jsonl"), validation_split_percentage=50)
        (folder / "a.jsonl").unlink()
        if not shares_cache:
            shutil.rmtree(folder / "cache")
        return prepared

    placed = ranks._replace(local_rank=ranks.rank if num_nodes == 1 else 0)
    prepared = shared_prompts.prompts_from_main(read, placed, folder)
    assert golds(prepared) == [0, 1, 2]
    assert [prompt.columns["gold"] for prompt in prepared.eval] == [3, 4, 5]
    files = gather_objects(prepared.train.table.file.path.stat())
    assert os.path.samestat(*files) == (num_nodes == 1 or shares_cache)
    assert [path.name for path in folder.iterdir()] == ["cache"] * shares_cache

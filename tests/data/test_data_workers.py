"""Tokenizing in worker processes gives what a single process gives."""

from __future__ import annotations

import json
import os
import signal
from multiprocessing import active_children
from types import SimpleNamespace

import pytest

from rlhf_cli.data.prepare import comparisons, examples, parallel, text, workers
from rlhf_cli.data.prepare.feedback import prepare_feedback
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.render.templates import Template
from rlhf_cli.errors import DataError, RunFailed
from rlhf_cli.options.schema import ComparisonDataConfig, DataConfig, FeedbackDataConfig
from tests.support.data_tokenizers import byte_bpe, data_keys

TOKENIZER = byte_bpe()
NO_SYSTEM = Template(
    "tokenizer",
    "{% for m in messages %}{% if m.role == 'system' %}{{ raise_exception('no system') }}{% endif %}"
    "{{ m.content }}{% endfor %}",
)
ROWS = [{"prompt": f"question {number}", "response": "yes " * (number % 30)} for number in range(200)]
ROWS[50] |= {"system": "rejected in a worker"}
ROWS[53] |= {"response": None}
PAIRS = [{"prompt": f"question {number}", "chosen": "yes", "rejected": "no"} for number in range(60)]


@pytest.fixture
def prepare(tmp_path, monkeypatch):
    monkeypatch.setattr(parallel, "CHUNK_SIZE", 7 * parallel.EXAMPLE_SIZE)

    def prepare(cores, report=str, **options):
        monkeypatch.setattr(workers, "available_cores", lambda: cores)
        data = DataConfig(cache_dir=str(tmp_path / f"cache{cores}"), **data_keys(tmp_path, ROWS, **options))
        return prepare_text(data, TOKENIZER, "digest", NO_SYSTEM, report)

    return prepare


def test_the_cache_entry_does_not_depend_on_the_cores(prepare):
    options = {"on_bad_row": "skip", "max_length": 40, "overlong": "drop", "validation_split_percentage": 10}
    one, three = (prepare(cores, **options) for cores in (1, 3))
    assert len(one.info[0]["dropped"]) == 4
    files = [{file.name: file.read_bytes() for file in found.entry.rglob("*.*")} for found in (one, three)]
    assert files[0] == files[1]


@pytest.mark.parametrize("cores", [1, 3])
def test_the_first_bad_row_is_the_one_reported(prepare, cores):
    before = set(active_children())
    with pytest.raises(DataError, match=r"a\.jsonl:51: ") as raised:
        prepare(cores)
    assert set(active_children()) <= before, f"the traceback of {raised.value} keeps workers alive"


@pytest.fixture
def parsed_places(monkeypatch):
    """The rows that this process parses."""
    places = []
    parse_row = examples.parse_row
    monkeypatch.setattr(examples, "parse_row", lambda row, *more: places.append(row.line) or parse_row(row, *more))
    return places


def test_the_main_process_parses_only_the_first_row_of_each_worker_and_the_bad_one(prepare, parsed_places):
    prepare(3, on_bad_row="skip")
    assert 54 in parsed_places
    assert len(parsed_places) <= 3 + 1


@pytest.mark.parametrize(("config", "read"), [(DataConfig, prepare_text), (FeedbackDataConfig, prepare_feedback)])
def test_a_rejected_pair_does_not_hide_a_column_of_later_rows(config, read, tmp_path):
    pair = {"chosen": "yes", "rejected": "no"}
    pairs = [pair | {"prompt": "a"}, pair | {"id": 1}, pair | {"prompt": "b", "id": 2}]
    data = config(cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, pairs, on_bad_row="skip"))
    assert read(data, TOKENIZER, "digest", NO_SYSTEM, str).info[0]["other_columns"] == ["id"]


def test_workers_record_what_a_serial_pass_does(tmp_path, monkeypatch):
    monkeypatch.setattr(parallel, "CHUNK_SIZE", 2 * parallel.EXAMPLE_SIZE)
    monkeypatch.setattr(workers, "available_cores", lambda: 3)
    lines = [json.dumps({"text": f"text {number % 20}", f"column {number // 9}": 0}) for number in range(30)]
    lines += ["{", '{"text": ""}', '{"text": "Blue.", "id": 1}']
    (tmp_path / "a.jsonl").write_text("\n".join(lines))
    (tmp_path / "b.csv").write_text("prompt,response\nWhy?,Because.\nresponse,prompt\n")
    data = DataConfig(path=str(tmp_path), on_bad_row="skip", deduplicate=True, images="ignore")

    def read(encode):
        (source,) = open_sources(data, data.path)
        found = [example.texts for example in text.text_examples(data, [source], None, encode)]
        assert (len(found), len(source.stats.warnings)) == (22, 1)
        return found, json.dumps(source.as_info())

    assert read(lambda texts: []) == read(None)


def test_progress_names_the_total(prepare, monkeypatch):
    monkeypatch.setattr(parallel, "FIRST_REPORT_SECONDS", 0)
    lines = []
    prepare(1, lines.append, on_bad_row="skip")
    assert "tokenizing: 7 of 200 rows" in lines[0]


def test_progress_does_not_count_the_pass_that_chooses_the_split(tmp_path, parsed_places, monkeypatch):
    monkeypatch.setattr(parallel, "time", SimpleNamespace(monotonic=lambda: len(parsed_places)))
    data = ComparisonDataConfig(cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, PAIRS))
    lines = []
    comparisons.prepare_comparisons(data, TOKENIZER, "digest", NO_SYSTEM, lines.append)
    assert not any("rows/s" in line for line in lines)


def test_chunks_go_to_other_processes_a_few_at_a_time(monkeypatch):
    monkeypatch.setattr(workers, "available_cores", lambda: 2)
    chunks = iter(range(1000))
    results = workers.map_chunks(lambda _: os.getpid(), chunks, int, int)
    number, pid = next(results)
    results.close()
    assert (number, pid != os.getpid()) == (0, True)
    assert next(chunks) < 10


def test_a_killed_worker_is_an_error(monkeypatch):
    monkeypatch.setattr(workers, "available_cores", lambda: 2)
    with pytest.raises(RunFailed, match="killed"):
        list(workers.map_chunks(lambda _: signal.raise_signal(signal.SIGKILL), iter(range(9)), int, int))

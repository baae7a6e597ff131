"""Tokenizing in worker processes gives what a single process gives."""

from __future__ import annotations

import os
import signal

import pytest

from rlhf_cli.data.prepare import parallel, workers
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.render.templates import Template
from rlhf_cli.errors import DataError, RunFailed
from rlhf_cli.options.schema import DataConfig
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
    with pytest.raises(DataError, match=r"a\.jsonl:51: "):
        prepare(cores)


def test_progress_names_the_total(prepare, monkeypatch):
    monkeypatch.setattr(parallel, "FIRST_REPORT_SECONDS", 0)
    lines = []
    prepare(1, lines.append, on_bad_row="skip")
    assert "tokenizing: 7 of 200 rows" in lines[0]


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

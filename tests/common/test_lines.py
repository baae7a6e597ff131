"""JSON Lines files, read in pieces."""

import json
import random

import pytest

from rlhf_cli.common import lines


@pytest.mark.parametrize("block_bytes", [1, 7, 1000])
def test_every_way_of_reading_finds_the_complete_rows(block_bytes, tmp_path, monkeypatch):
    monkeypatch.setattr(lines, "BLOCK_BYTES", block_bytes)
    rng = random.Random(0)
    path = tmp_path / "rows.jsonl"
    for _ in range(50):
        rows = [rng.choice([None, {"text": "é\u2028\n" * rng.randrange(9)}]) for _ in range(rng.randrange(6))]
        texts = [json.dumps(row, ensure_ascii=False) if row else rng.choice(["", "[1]", "{"]) for row in rows]
        whole = "".join(text + "\n" for text in texts).encode()
        path.write_bytes(whole + rng.choice([b"", b'{"cut": 1}']))
        found = list(lines.scan_lines(path))
        assert [(line.number, line.row) for line in found] == list(enumerate(rows, start=1))
        with path.open("rb") as file:
            assert [lines.row_at(file, line.offset) for line in found if line.row] == list(filter(None, rows))
        assert list(lines.rows_from_end(path)) == list(filter(None, rows))[::-1]
        lines.drop_cut_line(path)
        assert path.read_bytes() == whole

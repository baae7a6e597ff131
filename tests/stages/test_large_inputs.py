"""`generate`, `evaluate` and `score` keep results on disk, and `score` parses only the rows that it needs."""

import json
from unittest import mock

import numpy as np
import pytest
from PIL import Image

from rlhf_cli.common.files import write_rows
from rlhf_cli.data.parse.images import LOOKAHEAD_ROWS
from rlhf_cli.data.prepare.examples import RowParser
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.schema import RewardConfig, SourceConfig
from rlhf_cli.rollout.storage import open_to_append, response_line, stored_samples
from rlhf_cli.stages.score.comparisons import write_comparisons
from rlhf_cli.stages.score.parts import PART_BATCHES, read_parts, survey_rows
from tests.support.memory import peak_bytes


def test_stored_samples_are_in_order_and_stay_on_disk(tmp_path):
    written = [Sample.from_tokens(np.arange(2), np.arange(1000, 2000) + number) for number in range(600)]
    for rank in range(2):
        with open_to_append(tmp_path / f"written_{rank}.jsonl") as file:
            file.writelines(response_line(number, written[number]) for number in reversed(range(rank, 600, 2)))
    prompts = [sample.prompt._replace(row_number=row) for row, sample in enumerate(written[::3])]
    samples = stored_samples(tmp_path, prompts, 3)
    assert [(sample.group, sample.response_ids[0]) for sample in samples] == [(i // 3, 1000 + i) for i in range(600)]
    assert [sample.response_ids[0] for sample in samples[1::250]] == [1001, 1251, 1501]
    peak = peak_bytes(lambda: [sample.num_sampled for sample in stored_samples(tmp_path, prompts, 3)])
    assert peak < 1e6  # of 3.6 MB


def parts_of(paths, numbers):
    """The responses in these parts, and the number of rows that were parsed for them."""
    data = SourceConfig(path=list(map(str, paths)), on_bad_row="skip")
    survey = survey_rows(data, open_sources(data, data.path), RewardConfig(batch_size=1))
    with mock.patch.object(RowParser, "parse", autospec=True, side_effect=RowParser.parse) as parse:
        parts = dict(read_parts(data, open_sources(data, data.path), survey, numbers))
    return {number: [texts[0].response for _, texts in part] for number, part in parts.items()}, parse.call_count


@pytest.mark.parametrize("numbers", [set(), {0, 2}, {1, 3}])
def test_only_the_rows_of_the_wanted_parts_are_parsed(numbers, tmp_path):
    rows = [{"prompt": "p", "response": f"r{i}" if i % 5 != 3 else None} for i in range(36)]
    write_rows(tmp_path / "a.jsonl", rows[:14])
    write_rows(tmp_path / "b.jsonl", rows[14:])
    kept = [row["response"] for row in rows if row["response"]]
    expected = {number: kept[number * PART_BATCHES :][:PART_BATCHES] for number in numbers}
    num_rows = sum(map(len, expected.values()))
    assert parts_of([tmp_path / "a.jsonl", tmp_path / "b.jsonl"], numbers) == (expected, num_rows)


def test_a_row_that_only_an_earlier_part_shows_to_be_bad_stays_skipped(tmp_path):
    Image.new("RGB", (8, 8)).save(tmp_path / "a.png")
    images = [*[None] * LOOKAHEAD_ROWS, "a.png", *[None] * 2 * PART_BATCHES, "mistyped"]
    rows = [{"prompt": "p", "response": f"r{i}", "image": image} for i, image in enumerate(images)]
    write_rows(tmp_path / "rows.jsonl", rows)
    last = (len(rows) - 2) // PART_BATCHES
    parts, _ = parts_of([tmp_path / "rows.jsonl"], {last})
    assert parts[last][-1] == rows[-2]["response"]


def test_comparisons_keep_the_texts_on_disk(tmp_path):
    lines = [{"prompt": f"p{i % 100}", "response": f"{i} {'r' * 10_000}", "score": i} for i in range(400)]
    write_rows(tmp_path / "scores.jsonl", lines)
    assert peak_bytes(write_comparisons, tmp_path) < 1e6  # of 4 MB
    rankings = list(map(json.loads, (tmp_path / "comparisons.jsonl").read_text().splitlines()))
    assert [row["responses"] for row in rankings] == [[line["response"] for line in lines[i::100]] for i in range(100)]

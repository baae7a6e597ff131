"""A JSON file that is one object is split into the right rows, and nothing in it is dropped silently."""

import json

import pytest

from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.options.schema import SourceConfig
from tests.support.conversations import ASKED, CHAT, TOOLS, say
from tests.support.notices import record_notices
from tests.support.tables import read_rows


@pytest.fixture(params=["a.json", "a.jsonl"])
def read(request, tmp_path):
    """read(value) returns the rows of a file with this value, and the warnings."""

    def run(value):
        path = tmp_path / request.param
        path.write_text(json.dumps(value) + "\n")
        lines = record_notices()
        (source,) = open_sources(SourceConfig(), str(path))
        rows = [row.values for row in read_rows(source, {})]
        return rows, lines

    return run


def test_one_ranking_whose_columns_are_all_lists_is_not_a_table(read):
    responses = [[say("assistant", text, reasoning_content="Hm.")] for text in ("Oak", "Fern")]
    row = {"prompt": ASKED, "responses": responses, "scores": [1, 0]}
    assert read(row) == ([row], [])


@pytest.mark.parametrize(
    ("key", "rows"),
    [
        ("data", [{"user": "Tree?", "assistant": "Oak"}] * 2),
        ("pairs", [{"human": "Tree?", "gpt": "Oak"}] * 2),
        ("data", [message | {"conversation_id": number} for number in (1, 2) for message in CHAT]),
    ],
)
def test_wrapped_rows_are_not_joined_into_one_conversation(read, key, rows):
    assert read({key: rows, "version": 2}) == (rows, [])


@pytest.mark.parametrize(("key", "value"), [("system_message", "Be brief."), ("tools", TOOLS)])
def test_text_next_to_the_list_of_rows_gets_a_warning(read, key, value):
    rows, (warning,) = read({key: value, "data": [{"messages": CHAT}]})
    assert rows == [{"messages": CHAT}]
    assert f"{key!r} is ignored" in warning

"""A spreadsheet's totals row is a bad row in any language, and rows that resemble it are data."""

import pytest

from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig
from tests.support.tables import write_table

pytestmark = pytest.mark.parametrize("suffix", [".csv", ".xlsx"])
PAIRS = "prompt|chosen|rejected/Tree?|Oak|Fern/2+2?|4|5/Say hi|Hello|Go away"
SUMS = "prompt|chosen|rejected/2+2?|4|5/3+3?|6|7/4+4?|8|9"
ANSWERS = "prompt|response/Tree?|Oak/Herb?|Mint/Say hi|Hello"
PROMPTS = "prompt|level/Name a tree.|1/Say hi|2/Sing|4"


def read(path, text, **options):
    data = SourceConfig(path=write_table(path, [line.split("|") for line in text.split("/")]), **options)
    return [row for _, row in parsed_rows(data, open_sources(data, data.path))]


@pytest.mark.parametrize(
    ("table", "totals"),
    [
        (PAIRS, "Total|12|9"),
        (PAIRS, "Total||"),
        (PAIRS, "Summe:|1.234,5|9 %"),
        (PAIRS, "合計|3|3"),
        (PAIRS, "कुल योग|3|"),
        (SUMS, "Grand total|18|21"),
        (PROMPTS, "Total|7"),
        ("level|prompt/1|Name a tree./2|Say hi/4|Sing", "7|Total"),
        (PAIRS, "Number of rows|3|3"),
        (PAIRS, "Total|12|9/Average|4|3"),
        (SUMS, "Total|18|21/Average|6|7"),
        ("prompt|share/Sing|0,125/Dance|0,5/Act|0,25", "Total|0,875"),
        (ANSWERS, "Count|3"),
        (ANSWERS, "Total|12"),
        ("prompt|response/Tree?|Oak/2+2?|4/Say hi|Hello", "Total|12"),
        ("prompt|cost/Sing|$500/Dance|$1,000/Act|$250.50", "Total|$1,750.50"),
        ("prompt|response/Tree?|Oak/Flower?|Rose/Herb?|Mint", "Total|3"),
        ("|prompt|response/0|Tree?|Oak/1|Flower?|Rose/2|Herb?|Mint", "Total|3|3"),
        ("id|prompt|response/0|Tree?|Oak/1|Flower?|Rose/2|Herb?|Mint", "4|Total|12"),
    ],
)
def test_a_totals_row_is_a_bad_row(tmp_path, suffix, table, totals):
    path = tmp_path / f"a{suffix}"
    with pytest.raises(DataError, match=rf"a\{suffix}:5: a totals row"):
        read(path, f"{table}/{totals}")
    assert read(path, f"{table}/{totals}", on_bad_row="skip") == read(path, table)


@pytest.mark.parametrize(
    "table",
    [
        f"{PAIRS}/6*2?|12|9",
        f"{PAIRS}/Legs of a spider|8|6",
        f"{PAIRS}/蜘蛛有几条腿？|8|6",
        f"{PAIRS}/Total|The sum|A part",
        f"{PAIRS}/Three squared|9|6/Herb?|Mint|Oak",
        f"{SUMS}/Three squared|9|6",
        PAIRS + "/Three squared|9|6" * 8,
        f"{PROMPTS}/Hello|5",
        "prompt|id/Hi|1/Hey|2/Hello|3",
        "prompt|note/Hi|/Hey|casual/Hello|",
        "prompt/Sum/Mean/Total",
        f"{ANSWERS}/Spider legs?|8",
        f"{ANSWERS}/Spider legs|8/Fruit?|Pear",
        f"{ANSWERS}/1984|George Orwell",
        "text|label|comment/Good film|4|fun/Bad film|1|dull/Fine|3|",
        "text|label/Good|1/Bad|-1/Great|1/Poor|-1/Okay|0",
        "text|label/Good film|1/Bad film|0/Fine|1",
    ],
)
def test_similar_rows_are_data(tmp_path, suffix, table):
    assert len(read(tmp_path / f"a{suffix}", table)) == table.count("/")

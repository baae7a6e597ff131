"""Every table reader finds the header below titles, and leaves a table without titles alone."""

import pytest

from rlhf_cli.data.read.sources import open_source
from rlhf_cli.options.schema import SourceConfig
from tests.support.tables import read_rows, write_table

pytestmark = pytest.mark.parametrize("suffix", [".csv", ".tsv", ".xlsx"])
TITLES = [
    [["Tree survey", "Spring"]],
    [["Survey", "Spring"], []],
    [["Exported", "2024-03-01", "Version", "2"], []],
    [["Tree survey"], ["Site:", "North"], ["Rows:", "2"], []],
    [["Survey", "Spring", "Draft"], []],
    [["", "Tree survey,\nspring", "Draft 2"], []],
]


def read(path, table, **columns):
    source = open_source(SourceConfig(columns=columns), write_table(path, table))
    return [row.values for row in read_rows(source, {})], " ".join(source.stats.warnings.values())


def as_rows(table):
    return [dict(zip(table[0], row, strict=True)) for row in table[1:] if row]


@pytest.mark.parametrize("names", ["prompt response id", "No. prompt target", "problem solution level"])
@pytest.mark.parametrize("titles", TITLES)
def test_titles_may_fill_several_cells(tmp_path, suffix, names, titles):
    table = [names.split(), ["Tree?", "Oak", "1"], ["Fern?", "No", "2"]]
    assert read(tmp_path / f"a{suffix}", [*titles, *table]) == (as_rows(table), "")


@pytest.mark.parametrize("entry", [["Query", "all tickets"], ["Sample", "12"]])
def test_metadata_below_a_title_may_have_a_known_name(tmp_path, suffix, entry):
    table = [["prompt", "response"], ["Tree?", "Oak"]]
    assert read(tmp_path / f"a{suffix}", [["Export"], entry, ["Date", "2024"], *table])[0] == as_rows(table)


def test_a_title_may_be_wider_than_the_table(tmp_path, suffix):
    table = [["prompt"], ["Tree?"], ["Fern?"]]
    assert read(tmp_path / f"a{suffix}", [["Tree survey", "Spring"], [], *table])[0] == as_rows(table)


@pytest.mark.parametrize(
    "table",
    [
        [["prompt", "kind"], ["Tree", "question"], ["input", "output"]],
        [["prompt", "kind"], [], ["Tree", "question"], ["Oak", "noun"]],
        [["prompt", "kind"], ["question", "problem"], ["Oak", "noun"]],
        [["prompt", "kind", "tone"], ["A", "b", "c"], [], ["Great film", "question", "positive"], ["B", "b", "c"]],
        [["text"], ["A table:\n\nquestion,answer,label\na,b,c"], ["label"]],
        [["prompt", "response"], ["Read:\n\nquestion,answer,label\na,b,c", "Done"]],
    ],
)
def test_data_is_not_taken_for_a_header(tmp_path, suffix, table):
    assert read(tmp_path / f"a{suffix}", table) == (as_rows(table), "")


@pytest.mark.parametrize(
    ("text", "columns", "header"),
    [
        ("Ticket,Kind/Hi,billing/Yo,question/Z,refund", {}, 0),
        ("Ticket,Kind/Hi,billing//Yo,question/Z,refund", {}, 0),
        ("Ticket,Kind/Hi,problem/Z,refund", {}, 0),
        (",Ticket,Kind/0,Yo,question/1,Z,refund", {}, 0),
        ("dialog,topic/a,math/b,history/c,art", {}, 0),
        ("chosen_response,rejected_response,kind/a,b,text/c,d,e", {}, 0),
        ("Body,Kind,Format/Hi,question,text/Yo,a,b", {"prompt": "Body"}, 0),
        ("Survey,Spring/Body,Kind/Hi,a", {"prompt": "Body"}, 1),
        ("Question/Question,Answer/Hi,a", {"prompt": "Question"}, 1),
        ("question,kind/Hi,a/Yo,body/Z,b", {"prompt": "Body"}, 0),
        ("Export/prompt,kind,tone/Hi,a,b/Yo,question,positive", {}, 1),
        ("problem,kind,fmt/Hi,a,b/Yo,question,text/Z,x,y", {}, 0),
        ("Site,North/Rows,1//prompt,target/Hi,a", {}, 3),
        ("Survey,Spring,Draft/prompt,response/Hi,a", {}, 1),
    ],
)
def test_no_row_is_dropped_on_a_guess(tmp_path, suffix, text, columns, header):
    table = [line.split(",") if line else [] for line in text.split("/")]
    expected = [{name: cell for name, cell in row.items() if name} for row in as_rows(table[header:])]
    assert read(tmp_path / f"a{suffix}", table, **columns)[0] == expected

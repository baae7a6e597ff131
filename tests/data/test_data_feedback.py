"""KTO's data: layouts and labels, the evaluation split, the class balance, and mismatched responses."""

from __future__ import annotations

import numpy as np
import pytest

from rlhf_cli.data.mismatches import Mismatches
from rlhf_cli.data.prepare.feedback import label_totals, prepare_feedback, report_labels
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import FeedbackDataConfig
from tests.support.data_tokenizers import byte_bpe
from tests.support.stage_cases import write_rows

TOKENIZER = byte_bpe()


@pytest.fixture
def read(tmp_path):
    def prepare(rows, **options):
        path = tmp_path / ("data.csv" if isinstance(rows, str) else "data.jsonl")
        path.write_text(rows, encoding="utf-8") if isinstance(rows, str) else write_rows(path, rows)
        data = FeedbackDataConfig(path=str(path), cache_dir=str(tmp_path / "cache"), **options)
        return prepare_feedback(data, TOKENIZER, "digest", TEMPLATES["hh"], print)

    return prepare


def responses(rows):
    """The trained text of each sequence without its end, and whether it is desirable."""
    trained = (rows.tokens_of(sequence) for sequence in range(len(rows.ranks)))
    texts = [TOKENIZER.decode(ids[mask], skip_special_tokens=True).strip() for ids, mask in trained]
    return list(zip(texts, (rows.ranks == 0).tolist(), strict=True))


def labeled(*labels, prompt=None):
    return [{"prompt": prompt or f"q{i}", "completion": f"a{i}", "label": label} for i, label in enumerate(labels)]


def turns(*texts):
    return [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(texts)]


@pytest.mark.parametrize(
    ("row", "options"),
    [
        ({"prompt": "q", "completion": "no", "label": False}, {}),
        ({"prompt": turns("q"), "completion": turns("q", "no")[1:], "label": False}, {}),
        ({"instruction": "q", "input": "", "output": "no", "kto_tag": False, "history": [["p", "early"]]}, {}),
        ({"messages": turns("p", "early", "q", "no"), "label": False}, {}),
        ({"messages": turns("q", "no", "That was useless."), "label": 0}, {}),
        ({"conversations": [{"from": "human", "value": "q"}, {"from": "gpt", "value": "no"}], "kto_tag": "false"}, {}),
        ({"prompt": "q", "response": "no", "label": 7, "kto_tag": 0}, {}),
        ({"prompt": "q", "response": "no", "kto_tag": 1, "thumbs": "down"}, {"columns": {"label": "thumbs"}}),
    ],
)
def test_each_layout_gives_the_last_response_and_its_label(read, row, options):
    assert responses(read([row], **options).train) == [("no", False)]


def test_a_missing_tag_is_not_taken_from_another_column(read):
    rows = [{"prompt": "q", "response": f"a{tag}", "label": 1, "kto_tag": tag} for tag in (False, None)]
    with pytest.raises(DataError, match="kto_tag"):
        read(rows)


def test_a_rejected_response_beside_a_conversation_makes_a_pair(read):
    rows = read([{"messages": turns("q", "yes"), "rejected_response": "no"}]).train
    assert responses(rows) == [("yes", True), ("no", False)]


def test_the_usual_spellings_of_a_label_are_read(read, capsys):
    good = [True, 1, 1.0, "1", "TRUE", " Yes ", "1,0", "Thumbs up", "👍"]
    bad = [False, 0, 0.0, "0", "False", "no", "0.00", "bad", "undesirable"]
    assert [label for _, label in responses(read(labeled(*good, *bad)).train)] == [True] * 9 + [False] * 9
    assert responses(read("Prompt;Completion;Label\nq;a;FALSE\nr;b;1\n").train) == [("a", False), ("b", True)]
    assert "not used" not in capsys.readouterr().out


@pytest.mark.parametrize("label", [2, -1, "-1", 0.5, "maybe", [True]])
def test_an_unknown_label_is_an_error_even_where_bad_rows_are_skipped(read, label):
    with pytest.raises(DataError, match=r"data\.jsonl:2.*'label'"):
        read(labeled(1, label), on_bad_row="skip")


@pytest.mark.parametrize("label", [None, "", "n/a", float("nan")])
def test_a_missing_label_makes_a_bad_row(read, label):
    with pytest.raises(DataError, match=r"data\.jsonl:2"):
        read(labeled(1, label))
    assert responses(read(labeled(1, label, 0), on_bad_row="skip").train) == [("a0", True), ("a2", False)]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "q", "completion": "a"},
        {"text": "a", "label": True},
        {"prompt": "q", "responses": ["a", "b"], "scores": [1, 2]},
        {"chosen": "a", "rejected": "b"},
    ],
)
def test_other_data_is_rejected_with_the_layouts(read, row):
    with pytest.raises(DataError, match="kto_tag"):
        read([row])


def test_a_pair_is_two_responses_on_one_side_of_the_split(read):
    pairs = [{"prompt": f"q{i}", "chosen": f"c{i}", "rejected": f"r{i}"} for i in range(5)]
    data = read(pairs, validation_split_percentage=30)
    assert responses(data.eval) == [("c3", True), ("r3", False), ("c4", True), ("r4", False)]
    assert (len(data.train), data.kind) == (3, "pairs")


def test_pairs_that_the_file_has_split_are_held_out_together(read):
    sides = (("c", True), ("r", False))
    rows = [{"prompt": f"q{i}", "response": f"{side}{i}", "label": label} for side, label in sides for i in range(5)]
    held_out = read(rows, validation_split_percentage=20).eval
    assert responses(held_out) == [("c4", True), ("r4", False)]


def held_out_lines(read, rows):
    rows = [{"prompt": f"q{prompt}", "response": f"a{i}", "label": label} for i, (prompt, label) in enumerate(rows)]
    return read(rows, validation_split_percentage=10).eval.lines.tolist()


def test_both_labels_are_held_out_from_a_sorted_file(read):
    assert held_out_lines(read, [(i, i < 20) for i in range(30)]) == [19, 20, 30]


@pytest.mark.parametrize("last_prompt", [0, 4])
def test_a_frequent_prompt_is_divided(read, last_prompt):
    assert held_out_lines(read, [(min(i, last_prompt), i % 2 == 0) for i in range(20)]) == [19, 20]


def test_a_response_that_truncation_removes_is_dropped(read):
    rows = [*labeled(True), *labeled(False, prompt="a long question " * 9)]
    assert responses(read(rows, max_length=40, overlong="truncate").train) == [("a0", True)]


def test_the_labels_are_counted(read):
    data = read(labeled(*[True] * 2, *[False] * 7))
    lines = []
    report_labels(data, lines.append)
    assert "2 desirable and 7 undesirable" in lines[0]
    assert label_totals(data.train) == [2, 7]


def test_each_prompt_gets_the_responses_of_the_previous_row_of_its_batch(read, tmp_path):
    rows = read(labeled(True, False, True)).train
    mismatches = Mismatches(rows, [np.array([1]), np.array([2, 0, 1])], 99)
    numbers, sequences = mismatches.of_batch(1)
    found = mismatches.rows(numbers)
    assert sequences == slice(1, 4)
    assert responses(found) == [("a1", False), ("a2", True), ("a0", True)]
    prompts = [TOKENIZER.decode(found.prompt_ids(row), skip_special_tokens=True) for row in range(3)]
    assert prompts == [f"###Human: q{i}###Assistant:" for i in (2, 0, 1)]
    limit = len(rows.prompt_ids(0)) + 1
    assert Mismatches(rows, [np.arange(3)], limit).rows(np.arange(3)).lengths.tolist() == [limit] * 3

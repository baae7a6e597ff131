"""prepare_comparisons(): texts, drops, splits, labels."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.prepare import parallel
from rlhf_cli.data.prepare.comparisons import PreparedComparisons, comparison_texts, prepare_comparisons
from rlhf_cli.data.prepare.held_out import KEYS, held_out_rows
from rlhf_cli.data.prepare.labels import label_order, stratified_draw
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.data.render.tokenize import encode_prompt, make_encoder
from rlhf_cli.data.rows import DialogueRow, Message, TextRow, row_digest
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import ComparisonDataConfig, DataConfig, PromptDataConfig
from tests.support.data_tokenizers import byte_bpe, data_keys, sentencepiece_like

TOKENIZER = byte_bpe()
EOS = "<|end|>"
HH = "\n\nHuman: Say it.\n\nAssistant: It is so.\n\nHuman: How?\n\nAssistant: "
RANKING = {"prompt": "q", "responses": ["a", "b"], "ranks": [1, 2]}
Run = Callable[..., PreparedComparisons]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Prepares lists of rows, three at a time."""
    monkeypatch.setattr(parallel, "CHUNK_SIZE", 3 * parallel.EXAMPLE_SIZE)

    def run(
        *sources: list[dict[str, Any]],
        template: str = "hh",
        tokenizer: Any = TOKENIZER,
        report: Callable[[str], Any] = str,
        **keys: Any,
    ) -> PreparedComparisons:
        data = ComparisonDataConfig(cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, *sources, **keys))
        found = prepare_comparisons(data, tokenizer, str(tokenizer.vocab_size), TEMPLATES[template], report)
        # a tokenizer is trained on what the model is trained on
        if tokenizer is TOKENIZER and template == "hh" and "max_length" not in keys:
            assert list(comparison_texts(data, TEMPLATES[template])) == [t for g in texts(found.train) for t in g]
        return found

    return run


def pairs(*sides: tuple[str, str]) -> list[dict[str, Any]]:
    return [{"chosen": chosen, "rejected": rejected} for chosen, rejected in sides]


def labelled(*rows: tuple[str, Any]) -> list[dict[str, Any]]:
    return [{"text": text, "label": label} for text, label in rows]


def texts(rows: ComparisonRows | None) -> list[list[str]]:
    """The texts of each group, without EOS; every sequence must have it."""
    assert rows is not None
    found = [[TOKENIZER.decode(rows.ids(s)) for s in rows.sequences(group)] for group in range(len(rows))]
    assert all(text.endswith(EOS) for group in found for text in group)
    return [[text.removesuffix(EOS) for text in group] for group in found]


def test_raw_pairs_are_their_text_and_the_last_rows_are_held_out(run: Run) -> None:
    first, second = pairs((" a", "0\n"), ("b", "0"), ("c", "c")), pairs(("d", "0"), ("e" * 50, "0"), ("f", "0"))
    # 5 rows are left when the identical one is gone; 40 % are 2, one of which is too long
    found = run(first, second, validation_split_percentage=40, max_length=10, weights=[1, 2], hold_out_per_path=False)
    assert (found.kind, found.labels, found.templated) == ("pairs", (), False)
    assert (texts(found.train), texts(found.eval)) == ([[" a", "0\n"], ["b", "0"], ["d", "0"]], [["f", "0"]])
    assert (found.train.ranks.tolist(), found.train.repeats.tolist()) == ([0, 1] * 3, [1, 1, 2])
    held_out = found.eval
    assert held_out is not None
    assert (held_out.groups.tolist(), held_out.row_numbers.tolist(), held_out.ranks.tolist()) == ([0, 2], [4], [0, 1])
    assert held_out.sequence_digests.tolist() == [row_digest(TextRow(t)) for t in "f0"]
    assert held_out.place(0) == {"path": found.info[1]["path"], "line": 3}


@pytest.mark.parametrize("name", sorted(TEMPLATES))
@pytest.mark.parametrize("tokenizer", [TOKENIZER, sentencepiece_like()], ids=["bytes", "sentencepiece"])
def test_a_pair_with_a_prompt_has_the_tokens_of_sft(run: Run, tmp_path: Path, name: str, tokenizer: Any) -> None:
    """Chosen sides are what sft trains on, token by token and digest by digest; prompts are those of generation."""
    rows: list[dict[str, Any]] = [
        {"prompt": "How do I do it?", "chosen": " a floor", "rejected": "b", "margin": 0.5, "system": "Be brief."},
        {"prompt": "q", "chosen": "a" * 30, "rejected": "b"},
    ]
    hh = {"chosen": HH + "I found it.", "rejected": HH + "No.\n\nHuman: Oh.\n\nAssistant: x"}
    found = run(rows, [hh], template=name, tokenizer=tokenizer)
    assert (found.train.margins.tolist(), found.train.sources.tolist()) == ([0.5, 0, 0], [0, 0, 1])
    assert found.templated
    data = DataConfig(path=[info["path"] for info in found.info], cache_dir=str(tmp_path / "cache"))
    sft = prepare_text(data, tokenizer, "t", TEMPLATES[name], str).train
    chosen = [found.train.sequences(g)[0] for g in range(3)]
    assert [found.train.ids(s).tolist() for s in chosen] == [sft.row(i).input_ids.tolist() for i in range(3)]
    assert found.train.sequence_digests[chosen].tolist() == sft.row_digests.tolist()
    rejected = Message("system", "Be brief."), Message("user", "How do I do it?"), Message("assistant", "b")
    assert found.train.sequence_digests[1] == row_digest(DialogueRow(rejected))
    asked = prepare_prompts(PromptDataConfig(path=data.path, max_prompt_length=999), tokenizer, TEMPLATES[name], str)
    for group, prompt in enumerate(asked.train):
        starts = [found.train.ids(s)[: len(prompt.token_ids)].tolist() for s in found.train.sequences(group)]
        assert starts == [prompt.token_ids.tolist()] * 2
        assert prompt.messages is not None
        assert encode_prompt(make_encoder(tokenizer), TEMPLATES[name], prompt.messages).tolist() == starts[0]


def test_rankings_and_pairs_beside_them(run: Run) -> None:
    found = run([{"prompt": "q", "responses": ["a", "b", "c"], "scores": [0.5, 2, 0.5]}, RANKING])
    assert found.kind == "rankings"
    assert texts(found.train) == [[f"###Human: q###Assistant: {a}" for a in answers] for answers in ("abc", "ab")]
    assert found.train.ranks.tolist() == [2, 1, 2, 1, 2]  # one answer scores higher than each 0.5
    raw, held_out = pairs((f"{HH}so", f"{HH}no")), [{"prompt": "q", "chosen": "c", "rejected": "d", "margin": 0}]
    for sources in ([raw, [RANKING]], [[RANKING], raw]):
        found = run(*sources, eval_rows=held_out)
        assert found.kind == "rankings"
        assert found.train.ranks.reshape(2, 2).argsort(1).tolist() == [[0, 1]] * 2
        assert texts(found.eval) == [["###Human: q###Assistant: c", "###Human: q###Assistant: d"]]
        assert found.eval is not None
        assert found.eval.place(0) == {"path": found.info[2]["path"], "line": 1}
    assert run(raw, eval_rows=[RANKING]).kind == "rankings"
    with pytest.raises(DataError, match=r"b\.jsonl:1: a margin beside rankings: .*a\.jsonl:1 is a ranking"):
        run([RANKING], [held_out[0] | {"margin": 0.5}])


def test_labels_are_named_in_order(run: Run) -> None:
    found = run([{"sample": "It is so.", "sentiment": "sad"}, {"sample": "A floor.", "sentiment": "happy"}])
    assert (found.kind, found.labels) == ("labels", ("happy", "sad"))
    assert texts(found.train) == [["It is so."], ["A floor."]]  # raw text, no template
    assert (found.train.labels.tolist(), found.train.ranks.tolist()) == ([1, 0], [0, 0])
    assert run(labelled(("a", "sad"), ("b", "happy"), ("c", " sad"))).labels == ("happy", "sad")
    # numbers by value; true and 1 are one label; names come from the evaluation rows, too
    found = run(labelled(("a", 10), ("b", 2), ("c", True), ("d", "2")), eval_rows=labelled(("e", 1), ("f", 7)))
    assert found.labels == ("1", "2", "7", "10")
    assert found.eval is not None
    assert (found.train.labels.tolist(), found.eval.labels.tolist()) == ([3, 1, 0, 1], [0, 2])
    assert label_order({"10", "9", "-1"}) == ("-1", "9", "10")
    assert label_order({"10", "9", "x"}) == ("10", "9", "x")


def test_slips_of_the_pen_are_asked_about(run: Run, notice_handler) -> None:
    counts = {"happy": 20, "hapy": 2, "sad": 3, "glad": 2, "N/A": 1}
    names = [label for label, count in counts.items() for _ in range(count)]
    run(labelled(*((f"t{i}", name) for i, name in enumerate(names))))
    asked = {each.message.split()[2].rstrip(":"): each.message.split()[-1] for each in notice_handler.notices}
    assert asked == {"hapy": "happy?", "N/A": "value?"}


@pytest.mark.parametrize(
    ("spellings", "classes"),
    [
        (["1", "0", "1.0", "0,0", 1.0, "#N/A", "nan", 0.5], ["1", "0", "1", "0", "1"]),
        (["TRUE", "0", "true", False, "Yes", "1"], ["1", "0", "1", "0", "1", "1"]),
        (["True", "False", "True", "TRUE"], ["True", "False", "True", "True"]),
        (["good", " Good", "good", "very  bad", "none"], ["good", "good", "good", "very  bad", "none"]),
        (["0", "1", "2", "yes"], ["0", "1", "2", "yes"]),
    ],
)
def test_spellings_of_a_label_are_one_class(run: Run, spellings: list[Any], classes: list[str]) -> None:
    found = run(labelled(*((f"t{i}", label) for i, label in enumerate(spellings))), on_bad_row="skip")
    assert [found.labels[number] for number in found.train.labels] == classes


def test_hundreds_of_labels_are_not_hundreds_of_lines(run: Run, notice_handler) -> None:
    rows, lines = labelled(*((f"t{i}", i % 30) for i in range(90))), []
    run(rows, eval_rows=labelled(("t", 29), ("t", 77)), report=lines.append)
    assert [line for line in lines if line.startswith(("data: label", "data: and"))] == [
        *(f"data: label {i}: 3 rows to train on, 0 to evaluate on" for i in range(20)),
        "data: and 10 more labels",
    ]
    (notice,) = notice_handler.notices
    assert notice.message == "data: label 77: 0 rows to train on, 1 to evaluate on; it cannot be learned"


LONG = "a" * 300
ASKED = {"prompt": "q", "responses": ["a", "b", "b"], "ranks": [1, 2, 3]}


def test_what_is_dropped_is_counted(run: Run) -> None:
    cases: list[tuple[list[dict[str, Any]], dict[str, int]]] = [
        (
            pairs(("a", "b"), ("c", "c"), ("a", " \n"), ("", "b"), (LONG, "b"), ("a", LONG), ("a", "b"), ("b", "a")),
            {"identical sides": 1, "an empty answer": 2, "overlong": 2, "duplicate": 1},
        ),
        (
            [
                ASKED,  # a and b are told apart
                ASKED | {"responses": ["a", "b", "a"], "ranks": [1, 1, 2]},  # so are b and the later a
                ASKED | {"ranks": [1, 1, 1]},
                ASKED | {"responses": ["a", "a", "a"]},
                ASKED | {"responses": ["a", "b", ""]},
            ],
            {"no two answers differ in rank": 1, "identical sides": 1, "an empty answer": 1},
        ),
        (labelled(("a", 0), (" ", 0), ("a", 1), (LONG, 1)), {"empty": 1, "overlong": 1}),
        (
            labelled(("a", "x"), ("a", " "), ("a", "s\udc00"), ("a", "y")),
            {"an empty label": 1, "half a character in the label": 1},
        ),
    ]
    for rows, dropped in cases:
        found = run(rows, max_length=30, deduplicate=True, on_bad_row="skip")
        assert (found.info[0]["dropped"], found.info[0]["rows"]) == (dropped, len(rows))
        assert len(found.train) == found.info[0]["kept"] == len(rows) - sum(dropped.values())


def test_the_summary_shows_stored_reasons_in_standard_terms(run: Run) -> None:
    lines: list[str] = []
    run([ASKED, ASKED | {"ranks": [1, 1, 1]}, ASKED | {"responses": ["a", "b", ""]}], report=lines.append)
    assert lines[0].endswith("; all responses tied: 1; empty response: 1")


def test_a_margin_of_nan_is_no_margin(run: Run, tmp_path: Path) -> None:
    (tmp_path / "nan.jsonl").write_text('{"prompt": "q", "chosen": "a", "rejected": "b", "margin": NaN}')
    found = run(tmp_path / "nan.jsonl")  # type: ignore[arg-type]
    assert found.train.margins.tolist() == [0]


def test_truncated_sides_keep_the_scored_token(run: Run) -> None:
    found = run(pairs(("98765432", "x"), ("0123456", "012345678")), overlong="truncate", max_length=8)
    assert [TOKENIZER.decode(found.train.ids(s)) for s in range(2)] == ["9876543" + EOS, "x" + EOS]
    assert (found.info[0]["overlong"], found.info[0]["dropped"]) == ({"truncate": 1}, {"overlong": 1})


@pytest.mark.parametrize(
    ("rows", "keys", "words"),
    [
        ([{"text": "a"}], {}, ["a.jsonl:1: has neither", "data.columns"]),
        ([{"prompt": "a"}], {}, ["paired: chosen or positive", "labelled: text or sample + label or sentiment"]),
        (labelled(("a", "x"), ("b", "x")), {}, ["every row has the label 'x'", "two labels", "data.columns"]),
        ([RANKING], {"eval_rows": labelled(("a", 0))}, ["eval.jsonl:1: is a labelled text, but", "a.jsonl:1 is a "]),
        (labelled(("a", 0), ("b", 1)), {"eval_rows": pairs(("a", "b"))}, ["eval.jsonl:1: is a pair, but"]),
        (
            [{"chosen": "a", "rejected": None}],
            {"on_bad_row": "skip"},
            ["nothing is left to train on; of 1 rows field 'rejected' is null: 1", "data.on_bad_row=skip"],
        ),
    ],
)  # fmt: skip
def test_data_that_cannot_be_used_is_explained(
    run: Run, rows: list[dict[str, Any]], keys: dict[str, Any], words: list[str]
) -> None:
    with pytest.raises(DataError) as caught:
        run(rows, **keys)
    assert [part for part in words if part not in str(caught.value)] == []


# --- the split of labelled rows


def test_labelled_rows_are_drawn_class_by_class(run: Run) -> None:
    rows = labelled(*((f"h {i}", "happy") for i in range(60)), *((f"s {i}", "sad") for i in range(25)))  # sorted
    digests = np.array([row_digest(TextRow(row["text"])) for row in rows], np.uint64)
    # 10 % of 60; of 25, rounded up
    drawn = [
        np.random.default_rng([5, i]).permutation(part)[:n]
        for i, (part, n) in enumerate([(digests[:60], 6), (digests[60:], 3)])
    ]
    numbers = np.flatnonzero(np.isin(digests, np.concatenate(drawn))).tolist()
    found = run(rows, validation_split_percentage=10, split_seed=5)
    assert texts(found.eval) == [[rows[i]["text"]] for i in numbers]
    assert texts(found.train) == [[row["text"]] for i, row in enumerate(rows) if i not in numbers]  # in file order
    assert (found.info[0]["rows"], found.info[0]["kept"]) == (85, 85)  # though the labels are read twice


def test_repeated_texts_are_held_out_together() -> None:
    for texts, held_out in [
        ([4] * 9, 0),  # one text nine times: not all of it, so nothing of it
        ([4, 4], 0),  # nor where the goal is one of two rows
        ([4] * 9 + [5, 6, 7], 2),  # nine rows are too many where two are wanted
        ([*range(10), *range(10)], 2),  # ten texts twice each: one text with both its rows
        ([5, 5, 6, 6], 2),  # a goal of 1 is missed by 1 with a text of two rows, and by 1 without it
    ]:
        for labels in ([texts], [texts, texts]):  # what another label holds out counts
            assert sum(map(texts.count, stratified_draw(labels, 10, 0))) == held_out, texts


def pairs_of(prompts: list[int]) -> list[dict[str, Any]]:
    return [{"prompt": f"q{prompt}", "chosen": f"a{n}", "rejected": "b"} for n, prompt in enumerate(prompts)]


def test_a_percentage_holds_out_whole_prompts_from_the_end(run: Run) -> None:
    rows = pairs_of([1, 2, 3, 4, 5, 6, 7, 8, 9, 1])
    assert run(rows, validation_split_percentage=30).eval.lines.tolist() == [1, 9, 10]
    assert run(rows, validation_split_percentage=30, split_by="row").eval.lines.tolist() == [8, 9, 10]
    assert run(pairs_of([1] * 10), validation_split_percentage=20).eval.lines.tolist() == [9, 10]


def test_by_default_a_sample_of_whole_prompts_is_held_out(run: Run) -> None:
    rows = pairs_of([number % 30 for number in range(60)])
    lines = run(rows).eval.lines.tolist()
    assert len(lines) == 12
    assert [line + 30 for line in lines[:6]] == lines[6:]
    assert lines[0] < 20
    assert run(rows, split_seed=1).eval.lines.tolist() != lines
    assert run(rows, validation_split_percentage=0).eval is None, "and the cache tells 0 from auto"
    assert run(rows[:49]).eval is None


@pytest.mark.parametrize(("num_rows", "num_held_out"), [(200, 40), (700, 100), (2000, 200), (100_000, 2000)])
def test_the_size_of_the_default_split(num_rows: int, num_held_out: int) -> None:
    keys = np.zeros(num_rows, KEYS)
    keys[["prompt", "row"]] = np.arange(num_rows)
    assert held_out_rows(keys, ComparisonDataConfig(), by_row=False).sum() == num_held_out


def test_by_default_one_prompt_or_labelled_texts_are_split_too(run: Run) -> None:
    assert len(run(pairs_of([1] * 60)).eval) == 12
    assert set((run(pairs_of([1, 2, 3, 4, 5] * 20)).eval.lines % 5).tolist()) == {0, 1, 2, 3, 4}
    assert len(run(pairs_of([1] * 190 + [*range(2, 12)])).eval) == 40
    labelled = [{"text": f"t{number}", "label": number // 30} for number in range(60)]
    assert np.bincount(run(labelled).eval.labels).tolist() == [6, 6]

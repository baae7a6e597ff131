"""An evaluation takes no more than its split from training, and has no row that is trained on."""

import random
from collections import Counter

import numpy as np
import pytest

from rlhf_cli.common.notices import was_raised
from rlhf_cli.data.prepare.record import Record, edited_files
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import (
    ComparisonDataConfig,
    DataConfig,
    FeedbackDataConfig,
    PreferenceDataConfig,
    PromptDataConfig,
)
from rlhf_cli.options.schema.options import UnsetFloat
from rlhf_cli.options.schema.sections import TaxConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.training.run.data.inputs import TokenizerBundle, prepare_rl_prompts, prepare_rows
from rlhf_cli.training.run.data.leakage import TRAINED_ROWS, trained_digests
from rlhf_cli.training.run.data.new_rows import HELD_OUT_ROWS
from rlhf_cli.training.run.data.tax_text import load_tax_text
from tests.support.data_tokenizers import byte_bpe, data_keys
from tests.support.stage_cases import words, write_rows

BUNDLE = TokenizerBundle(byte_bpe(), TEMPLATES["chatml"], 0)
STAGES = {
    "sft": DataConfig,
    "rm": ComparisonDataConfig,
    "dpo": PreferenceDataConfig,
    "kto": FeedbackDataConfig,
    "rl": PromptDataConfig,
}


@pytest.fixture
def prepare(tmp_path):
    def prepare(stage, *sources, **options):
        data = STAGES[stage](cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, *sources, **options))
        return prepare_rl_prompts(data, BUNDLE, print, None) if stage == "rl" else prepare_rows(data, BUNDLE, print)

    return prepare


@pytest.fixture
def sides(prepare):
    """sides(stage, *files of (prompt, label), **options) gives these for training and for evaluation."""

    def sides(stage, *sources, eval_rows=None, **options):
        files = [[as_row(stage, *row) for row in rows] for rows in sources]
        named = eval_rows and [as_row(stage, *row) for row in eval_rows]
        prepared = prepare(stage, *files, eval_rows=named, **options)
        return read_back(stage, prepared.train), read_back(stage, prepared.eval)

    return sides


def as_row(stage, prompt, label):
    if stage == "rl":
        return {"prompt": prompt, "secret": label}
    return {"prompt": prompt, "response": label} if stage == "sft" else pair(prompt, label, f"not {label}")


def pair(prompt, chosen, rejected):
    return {"prompt": prompt, "chosen": chosen, "rejected": rejected}


def read_back(stage, rows):
    if rows is None:
        return []
    if stage == "rl":
        return [(prompt.text, prompt.columns["secret"]) for prompt in rows]
    numbers = np.flatnonzero(rows.repeats)
    sequences = [rows.row(row).input_ids if stage == "sft" else rows.ids(rows.groups[row]) for row in numbers]
    turns = [BUNDLE.tokenizer.decode(ids.tolist()).split("<|im_end|>") for ids in sequences]
    return [tuple(turn.rpartition("\n")[2] for turn in own[:2]) for own in turns]


def draw_rows(chance):
    """Stock rows, tasks of one prompt, a few repeats, and other rows whose labels are skewed."""
    rows = [(f"q{n}", f"label {min(int(chance.expovariate(1)), 2)}") for n in range(chance.randint(60, 160))]
    rows += chance.sample(rows, chance.randint(0, 10))
    for number in range(chance.randint(0, 3)):
        rows += [(f"stock {number}", f"phrase {number}")] * chance.randint(30, 50)
    for number in range(chance.randint(0, 2)):
        rows += [(f"task {number}", f"secret {n}") for n in range(chance.randint(30, 70))]
    chance.shuffle(rows)
    order = chance.choice([None, lambda row: row[0], lambda row: row[1]])
    return sorted(rows, key=order) if order else rows


@pytest.mark.parametrize("split", ["percentage", "mixture", "auto", "named"])
@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.exhaustive_cases(
    "dpo-percentage", "dpo-mixture", "dpo-named", "kto-percentage", "kto-mixture", "rm-percentage", "sft-percentage"
)
def test_training_loses_only_the_split_and_no_evaluated_row_is_trained(stage, split, sides):
    for seed in range(4):
        chance = random.Random(f"{stage} {split} {seed}")
        rows = draw_rows(chance)
        fraction = chance.choice([0.1, 0.2])
        files = [rows[::2], rows[1::2]] if split == "mixture" else [rows]
        options = {"validation_split_percentage": 100 * fraction}
        if split == "auto":
            fraction = 0.2
            options = {"num_held_out": 999} if stage == "rl" else {"validation_split_percentage": UnsetFloat(0.0)}
        if split == "named":
            options = {"eval_rows": [*chance.sample(rows, 20), ("new", "label 0")], "validation_split_percentage": 0}

        train, evaluated = sides(stage, *files, **options)

        assert evaluated or train == [row for file in files for row in file], seed
        assert not set(evaluated) & set(train), seed
        if split == "named":
            assert (train, evaluated) == (rows, [("new", "label 0")]), seed
            continue
        lost = Counter(rows) - Counter(train)
        assert lost.total() == len(rows) - len(train) <= fraction * len(rows) + 6, seed
        assert set(evaluated) == set(rows) - set(train), seed
        for part in (0, 1):
            lost_by_value = Counter(row[part] for row in lost.elements())
            for value, size in Counter(row[part] for row in rows).items():
                assert size < 30 or lost_by_value[value] <= (fraction + 0.3) * size, (seed, value)


def test_a_shuffled_file_gives_its_last_rows(sides):
    rows = [(f"q{number}", f"label {number % 9}") for number in range(300)]
    for seed in range(3):
        random.Random(seed).shuffle(rows)
        assert sides("sft", rows, validation_split_percentage=10) == (rows[:270], rows[270:])


@pytest.mark.parametrize("stage", STAGES)
def test_trained_rows_are_dropped_from_a_named_file_and_counted(stage, sides, capsys):
    rows = [(prompt, "yes") for prompt in "abcdb"]
    assert sides(stage, rows, eval_rows=[rows[1], ("z", "yes"), rows[3]]) == (rows, [("z", "yes")])
    assert "2 of 3 evaluation rows" in capsys.readouterr().out
    with pytest.raises(DataError, match=r"data\.eval_path: all 2 evaluation rows"):
        sides(stage, rows, eval_rows=rows[:2])


@pytest.mark.parametrize("stage", STAGES)
def test_a_split_of_only_trained_rows_gives_them_back(stage, sides):
    rows = [("a", "yes"), ("b", "no")] * 20
    assert sides(stage, rows, validation_split_percentage=10) == (rows, [])
    assert was_raised("no_held_out")


@pytest.mark.parametrize("column", ["answer", "task"])
def test_rl_keeps_the_last_label_of_a_sorted_file(column, prepare):
    rows = [{"id": number, "prompt": f"q{number}", column: f"label {number // 50}"} for number in range(500)]
    trained = prepare("rl", rows, validation_split_percentage=10).train
    assert sum(prompt.columns["id"] >= 450 for prompt in trained) >= 35


TOPICS = {
    "unsorted": lambda number: {"topic": number % 10},
    "plain": lambda number: {"topic": number // 50},
    "list": lambda number: {"tags": [str(number // 50)]},
    "nested": lambda number: {"meta": {"index": number, "topic": number // 50}},
    "absent": lambda number: {"topic": number % 3} if number < 450 else {},
    "small, after gaps": lambda number: {"note": "x" if number % 2 else None, "topic": number // 485},
}


@pytest.mark.parametrize("stage", ["sft", "rm", "rl"])
@pytest.mark.parametrize("topics", TOPICS)
@pytest.mark.exhaustive_cases("list-r?", "nested-r?", "absent-r?", "small*-r?")
def test_only_a_file_that_is_sorted_by_any_column_is_sampled(stage, topics, prepare):
    def row(number):
        return as_row(stage, f"q{number}", f"a{number}") | {"id": number, "source": "mine", **TOPICS[topics](number)}

    held_out = read_back(stage, prepare(stage, list(map(row, range(500))), validation_split_percentage=10).eval)
    num_last = sum(int(prompt[1:]) >= 450 for prompt, _ in held_out)
    assert len(held_out) == 50
    assert num_last in ([50] if topics == "unsorted" else range(16))


@pytest.mark.parametrize(
    "responses",
    [{"chosen": "a", "rejected": "b"}, {"response": "a"}, {"response": "a", "answer": "1", "reference": "1"}],
    ids=str,
)
def test_an_id_does_not_make_responses_separate_problems(responses, prepare):
    rows = [{"id": number, "prompt": f"q{number // 12}", **responses} for number in range(720)]
    prepared = prepare("rl", rows, num_held_out=5)
    assert len(prepared.eval) == 5
    assert not {prompt.text for prompt in prepared.eval} & {prompt.text for prompt in prepared.train}


@pytest.mark.parametrize(("column", "as_value"), [("answer", str), ("answers", str.split), ("outputs", str.split)])
def test_the_answers_of_a_task_are_separate_problems(column, as_value, prepare):
    rows = [{"prompt": "Guess", column: as_value(f"n{number}")} for number in range(30)]
    assert len(prepare("rl", rows[:25], eval_rows=rows[24:]).eval) == 5


def test_a_row_that_a_weight_skips_is_evaluated(sides):
    rows = [(f"q{number}", "yes") for number in range(20)]
    train, evaluated = sides("dpo", rows, eval_rows=rows, weights=[0.5])
    assert sorted(train + evaluated) == sorted(rows)


def test_a_comparison_is_trained_in_either_order_and_within_a_ranking(prepare):
    ranking = {"prompt": "a", "responses": ["x", "y", "z"], "ranks": [1, 2, 3]}
    held_out = [pair("a", "z", "x"), pair("a", "x", "w"), pair("b", "x", "y")]
    assert prepare("dpo", [ranking], eval_rows=held_out).eval.lines.tolist() == [2, 3]
    assert prepare("kto", [pair("a", "x", "y")], eval_rows=held_out).eval.lines.tolist() == [3]


def test_a_classifier_keeps_a_frequent_text(prepare):
    rows = [{"text": "thanks" if number % 7 == 0 else f"t{number}", "label": number % 2} for number in range(280)]
    for seed in range(8):
        prepared = prepare("rm", rows, validation_split_percentage=50, split_seed=seed)
        assert all(rows[line - 1]["text"] != "thanks" for line in prepared.eval.lines)
        assert len(prepared.eval) == 120


def test_only_many_rows_make_a_prompt_a_task(sides):
    rows = [(f"q{number}", "1") for number in range(30)] + [("play", str(number)) for number in range(10)]
    assert sides("rl", rows, eval_rows=[("q0", "2"), ("play", "3"), ("play", "new")]) == (rows, [("play", "new")])


@pytest.mark.parametrize("columns", [{}, {"prompt_row": 0}])
def test_many_responses_to_a_prompt_are_one_problem(columns, prepare):
    rows = [{"prompt": f"q{n // 12}", "response": f"r{n}", **dict.fromkeys(columns, n)} for n in range(720)]
    prepared = prepare("rl", rows, num_held_out=5)
    assert (len(prepared.train), len(prepared.eval)) == (55 * 12, 5)


@pytest.mark.parametrize("stage", ["sft", "rl"])
def test_a_file_that_is_sorted_by_subset_gives_rows_of_each(stage, prepare):
    rows = [{"prompt": f"q{n}", "response": f"r{n}", "id": n, "data_source": str(n // 180)} for n in range(200)]
    train = prepare(stage, rows, validation_split_percentage=10).train
    texts = [prompt.text for prompt in train] if stage == "rl" else [prompt for prompt, _ in read_back(stage, train)]
    assert len(texts) == 180
    assert 14 <= sum(int(text[1:]) >= 180 for text in texts) < 20


def test_trained_rows_are_dropped_from_the_tax_text(prepare, tmp_path):
    rows = [{"text": f"text {number}"} for number in range(4)]
    trained = trained_digests(prepare("sft", rows[:2]).train)

    def tax_text(own):
        settings = TaxConfig(tax_path=str(write_rows(tmp_path / "tax.jsonl", own)))
        return load_tax_text(settings, DataConfig(cache_dir=str(tmp_path / "cache")), BUNDLE, 64, None, trained)

    left = tax_text(rows[1:])
    texts = [BUNDLE.tokenizer.decode(left.row(row).input_ids, skip_special_tokens=True) for row in range(len(left))]
    assert texts == ["text 2", "text 3"]
    with pytest.raises(DataError, match=r"eval\.tax_path: all 2 rows"):
        tax_text(rows[:2])


@pytest.mark.distributed
def test_a_run_gives_the_results_of_files_without_the_trained_rows(run_on_ranks, tmp_path):
    rows = [{"prompt": "ab", "response": "ab" * number} for number in range(1, 13)]
    path = write_rows(tmp_path / "train.jsonl", rows[4:])
    results = []
    for name, own in (("overlapping", rows[::-1]), ("apart", rows[3::-1])):
        held_out = write_rows(tmp_path / f"{name}.jsonl", own)
        overrides = words(path, data__eval_path=held_out, eval__tax_path=held_out, train__max_steps=2)
        run_on_ranks(2, "tests.support.stage_cases:run_sft", run_dir=str(tmp_path / name), overrides=overrides)
        results.append([read_metrics(tmp_path / name)[-1][key] for key in ("loss", "eval_loss", "eval_tax_loss")])
        assert not np.isin(np.load(tmp_path / name / HELD_OUT_ROWS), np.load(tmp_path / name / TRAINED_ROWS)).any()
    assert results[0] == pytest.approx(results[1], rel=1e-5)


@pytest.mark.parametrize(
    ("names", "is_edited"), [(["a", "b"], True), (["train", "test"], True), (["a", "test"], False)]
)
def test_another_parser_sees_an_edited_folder_unless_it_skips_files(tmp_path, names, is_edited):
    for name in names:
        write_rows(tmp_path / f"{name}.jsonl", [{"text": name}])
    old, new = (Record("", f"0.1/{n}", "", None, [{"path": str(tmp_path), "digest": n}], {}) for n in "89")
    assert bool(edited_files(old, new)) == is_edited

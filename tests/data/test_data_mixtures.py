"""Several entries of data.path: the rows that each stage holds out of them, and what is said about each."""

from itertools import count

import pytest

from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.feedback import label_totals, prepare_feedback
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.errors import DataError
from rlhf_cli.options import schema
from rlhf_cli.options.schema.options import UnsetFloat
from tests.support.data_tokenizers import byte_bpe, data_keys
from tests.support.notices import record_notices

TOKENIZER = byte_bpe()
STAGES = {
    "sft": (schema.DataConfig, prepare_text),
    "rm": (schema.ComparisonDataConfig, prepare_comparisons),
    "dpo": (schema.PreferenceDataConfig, prepare_comparisons),
    "kto": (schema.FeedbackDataConfig, prepare_feedback),
    "rl": (schema.PromptDataConfig, None),
}
RESPONSES = count()
AUTO = UnsetFloat(0.0)


def pairs(numbers):
    return [{"prompt": f"[{number}]", "chosen": f"Yes {next(RESPONSES)}", "rejected": "No"} for number in numbers]


@pytest.fixture
def prepare(tmp_path):
    def prepare(stage, *files, lines=None, **options):
        config, function = STAGES[stage]
        data = config(cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, *files, **options))
        report = record_notices(lines).append
        if stage == "rl":
            return prepare_prompts(data, TOKENIZER, TEMPLATES["none"], report)
        return function(data, TOKENIZER, "digest", TEMPLATES["none"], report)

    return prepare


def numbers(rows):
    """The number in each prompt, as often as an epoch has it."""
    if not hasattr(rows, "repeats"):
        sequences = [prompt.token_ids for prompt in rows]
    else:
        starts = rows.offsets[getattr(rows, "groups", slice(None))][:-1]
        sequences = [rows.input_ids[start : start + 8] for start in starts.repeat(rows.repeats)]
    return sorted(int(TOKENIZER.decode(ids).partition("]")[0][1:]) for ids in sequences)


@pytest.mark.parametrize("stage", STAGES)
def test_every_stage_holds_out_the_end_of_each_file(prepare, stage):
    lines = []
    files = pairs(range(40)), pairs(range(100, 110))
    data = prepare(stage, *files, lines=lines, weights=[1, 4], validation_split_percentage=10)
    assert numbers(data.eval) == [36, 37, 38, 39, 109]
    assert numbers(data.train) == sorted([*range(36), *list(range(100, 109)) * 4])
    assert any(
        line.endswith("b.jsonl: 9 rows to train on (36 samples per epoch, 50% of all), 1 held out") for line in lines
    )
    assert not any(line.startswith("warning") for line in lines)


@pytest.mark.parametrize("stage", STAGES)
def test_a_prompt_in_two_files_is_on_one_side(prepare, stage):
    data = prepare(stage, pairs(range(20)), pairs([19, *range(100, 108), 3]), validation_split_percentage=10)
    assert numbers(data.eval) == [3, 3, 18, 19, 19]


@pytest.mark.parametrize("stage", ["sft", "rm", "dpo", "kto"])
def test_a_file_whose_rows_are_all_dropped_is_rejected(prepare, stage):
    files = pairs(range(4)), [{"prompt": "a", "chosen": " ", "rejected": "No"}]
    with pytest.raises(DataError, match=r"b\.jsonl.*data\.on_bad_row=skip"):
        prepare(stage, *files)
    assert len(prepare(stage, *files, on_bad_row="skip").train) == 4


@pytest.mark.parametrize("stage", STAGES)
def test_the_former_split_warns_of_a_file_that_is_not_trained_on(prepare, stage):
    lines = []
    files = pairs(range(18)), pairs([100, 101])
    prepare(stage, *files, validation_split_percentage=10)  # its cache entry must not be taken
    prepare(stage, *files, lines=lines, validation_split_percentage=10, hold_out_per_path=False)
    assert not any(line.startswith("warning") for line in lines), "exactly the last file, which has no weight"
    data = prepare(stage, *files, lines=lines, validation_split_percentage=10, hold_out_per_path=False, weights=[1, 9])
    assert numbers(data.eval) == [100, 101]
    assert any(line.startswith("warning") and "b.jsonl contributes nothing" in line for line in lines)


@pytest.mark.parametrize("stage", STAGES)
def test_the_digest_of_one_file_does_not_depend_on_the_option(prepare, stage):
    rows = pairs(range(10))
    found = [prepare(stage, rows, validation_split_percentage=10, hold_out_per_path=flag) for flag in (False, True)]
    assert found[0].digest == found[1].digest


def test_files_about_one_prompt_give_single_rows(prepare):
    data = prepare("sft", pairs([1] * 20), pairs([1] * 20), validation_split_percentage=10)
    assert (len(data.train), len(data.eval)) == (36, 4)


def test_sampled_prompts_come_from_each_file_and_a_reward_model_holds_them_out_too(prepare):
    files = pairs(range(300)), pairs(range(1000, 1004))
    held_out = numbers(prepare("rl", *files, num_held_out=8).eval)
    assert [number >= 1000 for number in held_out] == [False] * 7 + [True]
    assert set(held_out) < set(numbers(prepare("rm", *files).eval))


def test_labels_are_stratified_within_each_file(prepare):
    files = ([{"text": f"[{start + i}]", "label": i % 2} for i in range(size)] for start, size in ((0, 60), (100, 4)))
    held_out = prepare("rm", *files, validation_split_percentage=5).eval
    assert sorted(zip(held_out.sources, held_out.labels, strict=True)) == [(0, 0)] * 2 + [(0, 1)] * 2 + [(1, 0), (1, 1)]


def test_each_document_gives_its_last_lines(prepare, tmp_path):
    for name, start in (("a.txt", 10), ("b.txt", 20)):
        (tmp_path / name).write_text("".join(f"[{start + line}]\n" for line in range(10)))
    data = prepare("sft", tmp_path / "a.txt", tmp_path / "b.txt", validation_split_percentage=20)
    assert (numbers(data.train), numbers(data.eval)) == ([10, 20], [18, 28])


def test_a_mapping_applies_to_the_files_that_have_its_columns(prepare):
    lines = []
    own = [{"Frage": "[1]", "response": "a", "ratio": 2}, {"Frage": "[2]", "response": "a", "ratio": 0}]
    usual = [{"prompt": "[3]", "response": "a", "weight": 80}]
    data = prepare("sft", usual, own, lines=lines, columns={"prompt": "Frage", "weight": "ratio"})
    assert (numbers(data.train), data.train.weights.tolist()) == ([1, 3], [1, 2, 0])
    assert not any("data.columns" in line for line in lines)
    assert prepare("sft", usual).train.weights is None
    with pytest.raises(DataError, match="no column 'Farge'"):
        prepare("sft", usual, own, columns={"prompt": "Farge"})
    with pytest.raises(DataError, match=r"a\.jsonl:2 has the column 'Frage'"):
        prepare("sft", usual + own, own, columns={"prompt": "Frage"})


@pytest.mark.parametrize("weight", [-1, "heavy", None, "", "inf"])
def test_a_bad_weight_is_a_bad_row(prepare, weight):
    with pytest.raises(DataError, match=r"a\.jsonl:1: field 'weight'"):
        prepare("dpo", [pairs([1])[0] | {"ratio": weight}], columns={"weight": "ratio"})


def test_a_single_weighted_row_is_not_held_out(prepare):
    data = prepare("dpo", [pairs([1])[0] | {"ratio": 2}], columns={"weight": "ratio"}, validation_split_percentage=50)
    assert (data.train.weights.tolist(), data.eval) == ([2], None)


def test_other_stages_pass_a_mapped_weight_on_as_a_column(prepare):
    lines = []
    assert not list(schema.PromptDataConfig(path="a", columns={"weight": "ratio"}).check())
    data = prepare("rl", [{"prompt": "[1]", "ratio": -2}], lines=lines, columns={"weight": "ratio"})
    assert data.train[0].columns["weight"] == -2
    assert any(line.startswith("warning") and "columns.weight" in line for line in lines)


def test_the_totals_of_the_labels_follow_the_weights_of_the_rows(prepare):
    rows = [{"prompt": f"[{i}]", "completion": "a", "label": bool(i % 2), "ratio": i % 2} for i in range(4)]
    desirable, undesirable = label_totals(prepare("kto", rows, columns={"weight": "ratio"}).train)
    assert desirable > undesirable == 0


def test_a_header_with_one_known_name_is_found_below_comments(prepare, tmp_path):
    (tmp_path / "p.csv").write_text(
        "# Exported: today\n# Source: shop, Berlin\nprompt,ground_truth,topic\n[1],2,sums\n"
    )
    assert numbers(prepare("rl", tmp_path / "p.csv").train) == [1]


@pytest.mark.parametrize(
    ("columns", "with_them", "without", "is_suspect"),
    [
        ({"prompt": "Frage", "response": "Antwort"}, "Frage Antwort id", "instruction output id", False),
        ({"prompt": "Frage"}, "Frage response", "prompt response", False),
        ({"system": "Rolle"}, "prompt response Rolle", "prompt response Role", True),
        ({"response": "edited"}, "prompt response edited", "prompt response edited_response", True),
    ],
)
def test_a_missing_mapped_column_is_a_warning_only_in_the_same_layout(prepare, columns, with_them, without, is_suspect):
    lines = []
    files = ([dict.fromkeys(names.split(), "a")] for names in (with_them, without))
    prepare("sft", *files, lines=lines, columns=columns)
    assert any("applies to" in line for line in lines) == is_suspect


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize(("num_bad", "is_warned"), [(4, False), (5, True)])
def test_skipping_a_twentieth_of_the_rows_is_a_warning(prepare, stage, num_bad, is_warned):
    rows = pairs(range(100 - num_bad)) + [{"prompt": None, "chosen": None, "rejected": None}] * num_bad
    for _ in ("parsed", "cached"):
        lines = []
        prepare(stage, rows, lines=lines, on_bad_row="skip")
        assert any(line.startswith("warning") and f"{num_bad} of 100 rows" in line for line in lines) == is_warned


@pytest.mark.parametrize("stage", ["sft", "dpo", "kto"])
@pytest.mark.parametrize("sizes", [[49], [200], [200, 30]])
def test_auto_holds_out_the_prompts_of_a_reward_model(prepare, stage, sizes):
    files = [pairs(range(1000 * number, 1000 * number + size)) for number, size in enumerate(sizes)]
    assert prepare(stage, *files).eval is None, "its cache entry must not be taken"
    data = prepare(stage, *files, validation_split_percentage=AUTO)
    if sizes == [49]:
        assert data.eval is None
        return
    assert len(numbers(data.eval)) == sum(sizes) // 5
    assert numbers(data.eval) == numbers(prepare("rm", *files).eval)
    assert sorted(numbers(data.train) + numbers(data.eval)) == numbers(prepare(stage, *files).train)


def test_with_auto_few_trained_rows_are_held_out_when_a_file_doubles(prepare):
    rows = pairs(range(2000))
    before = prepare("sft", rows[:1000], validation_split_percentage=AUTO)
    after = prepare("sft", rows, validation_split_percentage=AUTO)
    assert len({*numbers(before.train)} & {*numbers(after.eval)}) <= 20  # three standard deviations
    assert sum(number >= 1000 for number in numbers(after.train)) == pytest.approx(900, abs=30)


@pytest.mark.parametrize("stage", ["sft", "dpo", "kto"])
def test_auto_is_stored_as_that_word_and_is_not_the_default(stage):
    config = STAGES[stage][0]
    built = schema.build(config, {"path": "a.jsonl", "validation_split_percentage": "auto"})
    assert built.samples_rows
    assert schema.to_dict(built)["validation_split_percentage"] == "auto"
    assert not config().splits_rows

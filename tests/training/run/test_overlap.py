"""Rows that a run evaluates on are removed from its training data."""

from itertools import combinations

import numpy as np
import pytest

from rlhf_cli.common.notices import was_raised
from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.record import Record, edited_files
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import ComparisonDataConfig, DataConfig, PromptDataConfig
from rlhf_cli.options.schema.sections import TaxConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.training.run.data.leakage import TRAINED_ROWS
from rlhf_cli.training.run.data.new_rows import HELD_OUT_ROWS
from rlhf_cli.training.run.data.overlap import without_held_out, without_held_out_prompts
from tests.support.data_tokenizers import byte_bpe, data_keys
from tests.support.stage_cases import words, write_rows

TOKENIZER = byte_bpe()
CHATML = TEMPLATES["chatml"]


def trained_rows(tmp_path, config, rows, eval_rows=None, tax_path=None, **options):
    data = config(cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, rows, eval_rows=eval_rows, **options))
    if config is PromptDataConfig:
        prompts = without_held_out_prompts(prepare_prompts(data, TOKENIZER, CHATML, str), None)
        return [prompt.row_number for prompt in prompts.train]
    prepare = prepare_text if config is DataConfig else prepare_comparisons
    prepared = prepare(data, TOKENIZER, "digest", CHATML, str)
    left = without_held_out(prepared, TaxConfig(tax_path=tax_path, tax_rows=2), TOKENIZER, None)
    return np.flatnonzero(left.train.repeats).tolist()


def pair(prompt, chosen="yes", rejected="no"):
    return {"prompt": prompt, "chosen": chosen, "rejected": rejected}


@pytest.mark.parametrize("config", [DataConfig, ComparisonDataConfig, PromptDataConfig])
def test_held_out_rows_are_removed_and_counted(config, tmp_path, capsys):
    rows = [pair(prompt) for prompt in "abcdb"]
    assert trained_rows(tmp_path, config, rows, [pair("b"), pair("d"), pair("z")]) == [0, 2]
    assert "3 of 5 training rows" in capsys.readouterr().out
    assert not was_raised("eval_leakage")
    with pytest.raises(DataError, match=r"all 5 training rows.*data\.eval_path"):
        trained_rows(tmp_path, config, rows, rows)


@pytest.mark.parametrize("config", [DataConfig, PromptDataConfig])
def test_a_repeat_of_a_row_that_the_percentage_takes_is_removed(config, tmp_path):
    assert trained_rows(tmp_path, config, [pair(prompt) for prompt in "abca"], validation_split_percentage=25) == [1, 2]


def test_a_pair_with_a_held_out_response_is_removed(tmp_path):
    rows = [pair("a", "no", "yes"), pair("a", "yes", "never"), pair("a", "sure", "never"), pair("b")]
    assert trained_rows(tmp_path, ComparisonDataConfig, rows, [pair("a")]) == [2, 3]


def test_all_pairs_of_a_few_texts_lose_only_the_held_out_pairs(tmp_path):
    rows = [pair("a", *texts) for texts in combinations("wxyz", 2)]
    assert trained_rows(tmp_path, ComparisonDataConfig, rows, [rows[0], rows[5]]) == [1, 2, 3, 4]
    assert was_raised("eval_leakage")


def test_tasks_with_one_prompt_are_told_apart_by_their_columns(tmp_path):
    rows = [{"prompt": "play", "seed": seed} for seed in range(4)]
    assert trained_rows(tmp_path, PromptDataConfig, rows, [rows[1], {"prompt": "play", "seed": 9}]) == [0, 2, 3]


def test_the_measured_rows_of_the_tax_text_are_removed(tmp_path):
    rows = [{"text": f"text {number}"} for number in range(4)]
    tax = write_rows(tmp_path / "tax.jsonl", rows[1:])
    assert trained_rows(tmp_path, DataConfig, rows, tax_path=str(tax)) == [0, 3]


@pytest.mark.distributed
def test_a_run_trains_as_on_a_file_without_the_held_out_rows(run_on_ranks, tmp_path):
    rows = [{"prompt": "ab", "response": "ab" * number} for number in range(1, 13)]
    held_out = write_rows(tmp_path / "held_out.jsonl", rows[:4])
    losses = []
    for name, own in (("overlapping", rows), ("apart", rows[4:])):
        overrides = words(write_rows(tmp_path / f"{name}.jsonl", own), data__eval_path=held_out, train__max_steps=2)
        run_on_ranks(2, "tests.support.stage_cases:run_sft", run_dir=str(tmp_path / name), overrides=overrides)
        losses.append([line["loss"] for line in read_metrics(tmp_path / name) if "loss" in line])
        assert not np.isin(np.load(tmp_path / name / HELD_OUT_ROWS), np.load(tmp_path / name / TRAINED_ROWS)).any()
    assert losses[0]
    assert losses[0] == pytest.approx(losses[1], rel=1e-4)


@pytest.mark.parametrize(
    ("names", "is_edited"), [(["a", "b"], True), (["train", "test"], True), (["a", "test"], False)]
)
def test_another_parser_sees_an_edited_folder_unless_it_skips_files(tmp_path, names, is_edited):
    for name in names:
        write_rows(tmp_path / f"{name}.jsonl", [{"text": name}])
    old, new = (Record("", f"0.1/{n}", "", None, [{"path": str(tmp_path), "digest": n}], {}) for n in "89")
    assert bool(edited_files(old, new)) == is_edited

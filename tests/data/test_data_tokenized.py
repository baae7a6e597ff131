"""Rows of token ids: their tokens and masks, their rejections, and the loss of SFT against transformers."""

import random

import numpy as np
import pytest
import torch

from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.text import prepare_text, train_texts
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.errors import DataError
from rlhf_cli.options import schema
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.training.run.data.shown_inputs import training_inputs
from tests.support.data_tokenizers import byte_bpe, data_keys, sentencepiece_like
from tests.support.ppo_models import write_policy_run
from tests.support.stage_cases import words, words_from, write_rows
from tests.support.tiny_models import tiny_model

RUN = "tests.support.stage_cases:run_sft"
TOKENIZER = byte_bpe()
IDS = [5, 6, 7, 8]
TEXT = "What is a floor? It is the lower side of a room."


@pytest.fixture
def prepare(tmp_path):
    def prepare(*files, **options):
        data = schema.DataConfig(cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, *files, **options))
        return prepare_text(data, TOKENIZER, "digest", TEMPLATES["chatml"], print)

    return prepare


def signed(rows):
    """Return the ids of each sequence, negated where they are not trained."""
    return [np.where(trained, ids, -ids).tolist() for ids, trained in map(rows.row, range(len(rows)))]


@pytest.mark.parametrize(
    ("columns", "options", "expected"),
    [
        ({}, {}, [[-5, 6, 7, 8]]),
        ({"labels": [5, -100, 7, -100]}, {}, [[-5, -6, 7, -8]]),
        ({"labels": [5, -100, 7, -100], "completion_mask": [0, 1, 1, 1]}, {}, [[-5, -6, 7, -8]]),
        ({"labels": IDS, "completion_mask": [0, 0, 0, 1]}, {}, [[-5, -6, -7, 8]]),
        ({"labels": [-100, -100, 7, 8], "loss_mask": [0, 0, 1, 1]}, {}, [[-5, -6, 7, 8]]),
        ({"labels": None, "completion_mask": [0, 0, 1, 1], "assistant_masks": [0, 1, 1, 0]}, {}, [[-5, -6, 7, -8]]),
        ({"labels": IDS, "attention_mask": [0, 1, 1, 0]}, {}, [[-6, 7]]),
        ({"input_ids": [IDS], "attention_mask": [[True, True, True, False]]}, {}, [[-5, 6, 7]]),
        ({"input_ids": "[5 6\n 7 8]", "completion_mask": "[False, False, True, True]"}, {}, [[-5, -6, 7, 8]]),
        ({"seq_lengths": [2, 2]}, {}, [[-5, 6], [-7, 8]]),
        ({"position_ids": [0, 1, 0, 1]}, {}, [[-5, 6], [-7, 8]]),
        ({"loss_mask": [0, 0, 0, 1]}, {"columns": {"completion_mask": "loss_mask"}}, [[-5, -6, -7, 8]]),
        ({"completion_mask": [0, 0, 1, 0], "attention_mask": [1, 1, 1, 0]}, {"loss_on": "all"}, [[-5, 6, 7]]),
        ({"attention_mask": [0, 1, 1, 1]}, {"max_length": 2}, [[-6, 7]]),
        ({}, {"max_length": 3, "overlong": "split"}, [[-5, 6, 7], [-7, 8]]),
    ],
)
def test_tokens_and_masks(prepare, columns, options, expected):
    assert signed(prepare([{"input_ids": IDS} | columns], **options).train) == expected


@pytest.mark.parametrize(
    ("columns", "problem"),
    [
        ({"input_ids": [5, len(TOKENIZER)]}, f"vocabulary: got {len(TOKENIZER)}"),
        ({"input_ids": [5, -100]}, "vocabulary: got -100"),
        ({"input_ids": [5, 2**32 + 5]}, "vocabulary"),
        ({"input_ids": [5, 6.5]}, "'input_ids'.*6.5"),
        ({"input_ids": [5, None]}, "'input_ids'.*None"),
        ({"input_ids": [IDS, IDS]}, "'input_ids' is not a list"),
        ({"input_ids": str(np.full(2000, 5))}, "'input_ids' is incomplete"),
        ({"input_ids": "[5, 6, 7"}, "'input_ids' is incomplete"),
        ({"labels": [6, 7, 8, -100]}, "'labels'.*6 instead of 5"),
        ({"labels": [7, 8]}, "'labels'.*2 values for 4"),
        ({"labels": 1}, "'labels'.*got 1"),
        ({"labels": None}, "'labels' is null"),
        ({"attention_mask": [1, 0, 1, 1]}, "'attention_mask' has a gap"),
        ({"attention_mask": [1, 1, 2, 2]}, "'attention_mask'.*got 2"),
        ({"seq_lengths": [2, 3]}, "'seq_lengths'"),
        ({"position_ids": [0, 1, 9, 10]}, "'position_ids'"),
        ({"loss_mask": [0, 0, 1, 1]}, "data.columns.completion_mask=loss_mask"),
        ({"labels": IDS, "loss_mask": [0, 0, 1, 1]}, "data.columns.completion_mask=loss_mask"),
        ({"pixel_values": [0.5]}, "images"),
    ],
)
def test_a_bad_row_is_named_or_skipped(prepare, columns, problem):
    rows = [{"input_ids": IDS}, {"input_ids": IDS} | columns]
    with pytest.raises(DataError, match=f"a.jsonl:2: .*{problem}"):
        prepare(rows)
    assert len(prepare(rows, on_bad_row="skip").train) == 1


def test_masked_ids_take_precedence_over_their_text_and_are_shown_decoded(prepare):
    prompt = TOKENIZER.encode("Q: What is a floor?")
    response = TOKENIZER.encode(" It is the lower side")
    row = {"text": TEXT, "input_ids": prompt + response, "labels": [-100] * len(prompt) + response}
    shown = training_inputs(prepare([row]), TOKENIZER)
    assert [(kind, text.strip("␣")) for kind, text in shown] == [
        ("context", "Q: What is a floor?"),
        ("trained", "It is the lower side"),
    ]
    assert signed(prepare([row], format="text_only").train) == signed(prepare([TEXT]).train)


@pytest.mark.parametrize(
    ("row", "options"),
    [
        ({"prompt": TEXT, "response": "Yes"}, {}),
        ({"prompt": TEXT, "response": "Yes"}, {"loss_on": "completion"}),
        ({"prompt": TEXT, "chosen": "Yes", "rejected": "No"}, {}),
        ({"text": TEXT * 3}, {}),
    ],
)
def test_text_takes_precedence_over_ids_without_a_mask(prepare, row, options):
    prepared = prepare([row | {"input_ids": TOKENIZER.encode(TEXT)}], **options)
    assert signed(prepared.train) == signed(prepare([row], **options).train)
    assert prepared.info[0]["other_columns"] == ["input_ids"]


def test_unusable_labels_beside_text_name_the_format_of_the_text(prepare):
    with pytest.raises(DataError, match=r"'labels'.*data\.format=text2text"):
        prepare([{"prompt": TEXT, "response": "Yes", "input_ids": IDS, "labels": [9]}])


@pytest.mark.parametrize("column", ["label", "kto_tag"])
def test_undesirable_responses_are_skipped(prepare, column):
    rows = [{"input_ids": [5, 6], column: True}, {"input_ids": [5, 7], column: False}]
    prepared = prepare(rows)
    assert signed(prepared.train) == [[-5, 6]]
    assert not prepared.info[0].get("other_columns")


def test_a_label_of_zero_needs_a_decision(prepare):
    rows = [{"input_ids": IDS, "label": 0}]
    with pytest.raises(DataError, match=r"kto_tag=label.*format=tokenized"):
        prepare(rows)
    assert len(prepare(rows, format="tokenized").train) == 1


@pytest.mark.parametrize(
    ("rows", "line"),
    [
        ([{"input_ids": IDS, "labels": IDS}, {"input_ids": IDS}], 2),
        ([{"input_ids": IDS}, {"input_ids": IDS, "labels": IDS}], 1),
    ],
)
def test_a_mask_in_only_some_rows_is_reported(prepare, rows, line):
    (warning,) = prepare(rows * 2).info[0]["warnings"]
    assert f"a.jsonl:{line}: " in warning


def test_a_mask_that_would_be_ignored_is_a_bad_row(prepare):
    with pytest.raises(DataError, match=r"a\.jsonl:2: input_ids"):
        prepare([{"text": TEXT}, {"text": TEXT, "input_ids": IDS, "labels": IDS}])


@pytest.mark.parametrize("has_labels", [False, True])
def test_padding_is_not_trained_on(prepare, has_labels):
    ids = TOKENIZER.encode(TEXT)
    padding = [TOKENIZER.pad_token_id] * 3
    assert TOKENIZER.pad_token_id not in (TOKENIZER.eos_token_id, TOKENIZER.bos_token_id)
    rows = [{"input_ids": own} | ({"labels": own} if has_labels else {}) for own in (ids + padding, padding + ids)]
    train = prepare(rows).train
    assert train.input_ids.tolist() == ids * 2
    assert train.trained.tolist() == [False, *[True] * (len(ids) - 1)] * 2


def test_the_ids_of_another_tokenizer_are_trained_only_on_request(prepare):
    ids = sentencepiece_like().encode(TEXT)
    row = {"text": TEXT, "input_ids": ids}
    for rejected in (row | {"labels": ids}, {"prompt": TEXT, "input_ids": ids}):
        with pytest.raises(DataError, match="another tokenizer"):
            prepare([rejected])
    assert prepare([row], format="tokenized").train.input_ids.tolist() == ids


def test_trained_prompts_are_reported(prepare):
    ids = TOKENIZER.encode(TEXT)
    row = {"prompt": TEXT[:16], "input_ids": ids + [TOKENIZER.pad_token_id] * 3}
    (prompts,) = prepare([row]).info[0]["warnings"]
    assert "labels" in prompts
    assert "warnings" not in prepare([row | {"labels": ids + [-100] * 3}]).info[0]
    with pytest.raises(DataError, match="loss_on=completion"):
        prepare([row], loss_on="completion")


def test_mixing_holding_out_filtering_and_caching(prepare, capsys):
    rows = [{"input_ids": ids} for ids in ([5, 6], [5, 6], [], TOKENIZER.encode(TEXT), [5, 7], [5, 8], [5, 9])]
    options = {"weights": [2, 1], "validation_split_percentage": 25, "deduplicate": True}
    for is_cached in (False, True):
        prepared = prepare(rows, list("abcd"), filters=schema.FilterConfig(max_line_length=9), **options)
        assert ("from the cache" in capsys.readouterr().out) == is_cached
        assert prepared.info[0]["dropped"] == {"duplicate": 1, "empty": 1, "line too long": 1}
        assert signed(prepared.train)[:3] == [[-5, 6], [-5, 7], [-5, 8]]
        assert prepared.train.repeats.tolist() == [2, 2, 2, 1, 1, 1]
        assert signed(prepared.eval) == [[-5, 9], [-TOKENIZER.encode("d")[0], TOKENIZER.eos_token_id]]


def test_other_readers_need_text(tmp_path):
    template = TEMPLATES["none"]
    keys = data_keys(tmp_path, [{"input_ids": IDS}])
    with pytest.raises(DataError, match="Only `rlhf sft`"):
        prepare_comparisons(schema.PreferenceDataConfig(**keys), TOKENIZER, "digest", template, print)
    with pytest.raises(DataError, match="Only `rlhf sft`"):
        prepare_prompts(schema.PromptDataConfig(**keys), TOKENIZER, template, print)
    with pytest.raises(DataError, match=r"model\.tokenizer\.path"):
        list(train_texts(schema.DataConfig(**keys), template))
    keys = data_keys(tmp_path, [{"prompt": TEXT, "input_ids": IDS, "labels": IDS}])
    (prompt,) = prepare_prompts(schema.PromptDataConfig(**keys), TOKENIZER, template, print).train
    assert prompt.token_ids.tolist() == TOKENIZER.encode(TEXT)


@pytest.mark.parametrize(("packing", "num_ranks"), [(False, 1), pytest.param(True, 2, marks=pytest.mark.distributed)])
def test_the_loss_equals_that_of_transformers(train, tmp_path, packing, num_ranks):
    draw = random.Random(0)
    rows = []
    for length in range(5, 13):
        start = draw.choice([0, 12 - length])
        ids = draw.choices(range(3, 20), k=12)
        mask = [int(start <= i < start + length) for i in range(12)]
        labels = [token if mask[i] and i - start not in (0, 1, 3) else -100 for i, token in enumerate(ids)]
        rows.append({"input_ids": ids, "attention_mask": mask, "labels": labels})
    model = tiny_model()
    expected = model(**{name: torch.tensor([row[name] for row in rows]) for name in rows[0]}).loss.item()
    path = write_rows(tmp_path / "rows.jsonl", rows)
    options = words(path, train__max_steps=1, data__packing=packing, data__max_length=32, data__eval_path=path)
    run_dir = train("run", words_from(write_policy_run(tmp_path / "policy", model), options), num_ranks)
    for name in ("loss", "eval_loss"):
        assert next(line[name] for line in read_metrics(run_dir) if name in line) == pytest.approx(expected, abs=1e-5)

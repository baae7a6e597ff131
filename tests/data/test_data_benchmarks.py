"""The layouts of RM-Bench, LLMBar, JudgeBench and RewardBench 2."""

import csv
import json
from functools import partial

import datasets
import pytest

from rlhf_cli.data.parse.benchmarks import BENCHMARK
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.rows import PairRow, PromptRow, answer_text
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import ComparisonDataConfig, PreferenceDataConfig, SourceConfig
from rlhf_cli.options.schema.data import PromptSourceConfig

LLM_BAR = {"input": "Q", "output_1": "bad", "output_2": "good", "label": 2}
JUDGE_BENCH = {"question": "Q", "response_A": "good", "response_B": "bad", "label": "A>B", "source": "mmlu-pro-law"}
RM_BENCH = {"id": 1, "prompt": "Q", "chosen": ["a", "b", "c"], "rejected": ["x", "y", "z"], "subset": "alpacaeval"}
REWARD_BENCH = {"prompt": "Q", "chosen": ["a", "b", "c"], "rejected": ["x", "y", "z"], "num_correct": 3}


def parsed(path, config=SourceConfig):
    data = config(path=str(path))
    return [row for _, row in parsed_rows(data, open_sources(data, data.path))]


def saved(path, row):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", newline="") as file:
        if path.suffix == ".csv":
            csv.writer(file).writerows([row, row.values()])
        else:
            json.dump([row], file)
    return path


@pytest.mark.parametrize("config", [SourceConfig, ComparisonDataConfig, PreferenceDataConfig])
@pytest.mark.parametrize("name", ["rows.json", "rows.csv"])
@pytest.mark.parametrize(
    "row", [LLM_BAR, JUDGE_BENCH, {"Question": "Q", "Response A": "bad", "Response B": "good", "Label": "B > A"}]
)
def test_the_label_orders_a_pair(tmp_path, config, name, row):
    (pair,) = parsed(saved(tmp_path / name, row), config)
    assert (pair.prompt[0].content, answer_text(pair.chosen), answer_text(pair.rejected)) == ("Q", "good", "bad")
    assert (BENCHMARK in pair.columns) == (config is SourceConfig)


@pytest.mark.parametrize("name", ["safety-refuse_filtered.json", "safety-refuse_filtered.csv"])
@pytest.mark.parametrize(
    ("row", "columns"),
    [(RM_BENCH, {BENCHMARK: "RM-Bench", "domain": "safety-refuse"}), (REWARD_BENCH, {BENCHMARK: "RewardBench 2"})],
)
def test_lists_are_a_ranking_of_two_ranks(tmp_path, name, row, columns):
    (ranking,) = parsed(saved(tmp_path / name, row))
    assert (ranking.responses, ranking.ranks) == (tuple("abcxyz"), (1, 1, 1, 2, 2, 2))
    assert columns.items() <= ranking.columns.items()


def test_folders_name_the_subsets_of_llmbar(tmp_path):
    for folder in ("Natural", "Adversarial/Manual"):
        saved(tmp_path / folder / "dataset.json", LLM_BAR)
        saved(tmp_path / folder / "evaluators" / "result.json", {"other": 1})
    assert [row.columns["subset"] for row in parsed(tmp_path)] == ["Manual", "Natural"]


@pytest.mark.parametrize(
    ("row", "named"),
    [
        (LLM_BAR | {"label": 0}, "label.*got 0"),
        (LLM_BAR | {"output_1": None}, "output_1"),
        (JUDGE_BENCH | {"label": "A=B"}, "label.*A=B"),
        (REWARD_BENCH | {"num_correct": 1}, "num_correct"),
        (REWARD_BENCH | {"rejected": []}, "rejected"),
        ({"prompt": "Q", "chosen": ["Q", "good"], "rejected": ["Q", "bad"]}, "conversations"),
        ({"prompt": "Q", "chosen": [5, 6], "rejected": [7, 8]}, "chosen"),
    ],
)
def test_unclear_rows_are_rejected(tmp_path, row, named):
    with pytest.raises(DataError, match=named):
        parsed(saved(tmp_path / "rows.json", row))


def test_similar_rows_keep_their_meaning(tmp_path):
    (prompt,) = parsed(saved(tmp_path / "a.json", LLM_BAR), PromptSourceConfig)
    assert (type(prompt), prompt.columns["output_1"], prompt.columns["label"]) == (PromptRow, "bad", 2)
    (pair,) = parsed(saved(tmp_path / "b.csv", {"id": 1, "prompt": "Q", "chosen": '["a"]', "rejected": '["b"]'}))
    assert (type(pair), answer_text(pair.chosen)) == (PairRow, '["a"]')


def test_json_answers_in_a_table_about_code_stay_a_pair(tmp_path):
    row = {"id": 1, "prompt": "Q", "chosen": '["a", "b", "c"]', "rejected": '["c", "b", "a"]'}
    (pair,) = parsed(saved(tmp_path / "code.csv", row), ComparisonDataConfig)
    assert (type(pair), answer_text(pair.chosen)) == (PairRow, row["chosen"])


def test_lists_of_turns_or_steps_are_not_trained_on_as_responses(tmp_path):
    turns = {"id": 1, "prompt": "Hi", "chosen": ["Hello", "2+2?", "4"], "rejected": ["Hello", "2+2?", "5"]}
    with pytest.raises(DataError, match="conversations"):
        parsed(saved(tmp_path / "turns.json", turns), ComparisonDataConfig)
    steps = {"prompt": "Q", "chosen": ["add", "carry"], "rejected": ["guess", "stop"]}
    with pytest.raises(DataError, match="chosen"):
        parsed(saved(tmp_path / "steps.json", steps), ComparisonDataConfig)


def test_labels_that_count_from_0_cannot_be_skipped(tmp_path):
    with pytest.raises(DataError, match="got 0"):
        parsed(saved(tmp_path / "rows.json", LLM_BAR | {"label": 0}), partial(SourceConfig, on_bad_row="skip"))


def test_folders_of_splits_are_not_joined_as_subsets(tmp_path):
    for split in ("train", "test"):
        saved(tmp_path / "v1" / split / "dataset.json", LLM_BAR)
    with pytest.raises(DataError):
        parsed(tmp_path, ComparisonDataConfig)


def test_the_only_split_on_the_hub_is_scored_but_not_trained_on(tmp_path, monkeypatch):
    saved(tmp_path / "hub" / "test.json", REWARD_BENCH)
    load = datasets.load_dataset

    def load_local(name, config, split):
        return load("json", data_dir=str(tmp_path / "hub"), split=split, cache_dir=str(tmp_path / "cache"))

    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)
    monkeypatch.setattr(datasets, "load_dataset", load_local)
    assert parsed("org/bench")[0].responses == tuple("abcxyz")
    with pytest.raises(DataError, match="split train"):
        parsed("org/bench", ComparisonDataConfig)

"""Responses are grouped by problem, not by the text of their prompt."""

import pytest

from rlhf_cli import cli
from rlhf_cli.data.rows import Message
from rlhf_cli.reward.source import ScoredText, group_indices
from rlhf_cli.store.manifest import read_manifest
from tests.support.rl_cases import rows
from tests.support.stage_cases import write_rows


@pytest.mark.parametrize(
    ("columns", "groups"),
    [
        ([{}, {}], [[0, 1]]),
        ([{"seconds": 1, "sample": 0}, {"seconds": 2, "sample": 1}], [[0, 1]]),
        ([{"task_id": "a"}, {"task_id": "b"}], [[0], [1]]),
        ([{"prompt_row": 0}, {"prompt_row": 1}], [[0], [1]]),
        ([{"task_id": 0, "prompt_row": 0}, {"task_id": 0, "prompt_row": 1}], [[0, 1]]),
        ([{"reward_model": {"ground_truth": 1}}, {"reward_model": {"ground_truth": 2}}], [[0], [1]]),
        ([{"secret": 1}, {"secret": 2}], [[0], [1]]),
        ([{"secret": 1, "task_id": 0}, {"secret": 2, "task_id": 0}], [[0, 1]]),
    ],
)
def test_columns_tell_problems_with_the_same_prompt_apart(columns, groups):
    texts = [ScoredText((Message("user", "Guess."),), "3", row) for row in columns]
    assert group_indices(texts, needs=[("secret",), ("sample",)]) == groups


def test_pass_at_k_and_rankings_are_per_problem(tmp_path, forked_rank):
    guesses = {3: ["3", "5"], 8: ["3", "5"], 5: ["3", "5"]}
    data = [
        {"prompt": "Guess.", "secret": secret, "response": guess} for secret in guesses for guess in guesses[secret]
    ]
    options = [f"data.path={write_rows(tmp_path / 'rows.jsonl', data)}", f"run_dir={tmp_path / 'run'}"]
    options += ["reward.sources=[{type: math, reference: secret}]", "score.pass_at_k=[2]", "score.comparisons=true"]
    assert cli.main(["score", *options]) == 0
    assert read_manifest(tmp_path / "run")["metrics"]["pass@2"] == pytest.approx(2 / 3)
    assert [row["scores"] for row in rows(tmp_path / "run/comparisons.jsonl")] == [[1, 0], [0, 1]]


def test_requested_comparisons_that_do_not_exist_fail_the_run_and_keep_its_scores(tmp_path, forked_rank):
    data = [{"prompt": "Guess.", "secret": 3, "response": guess} for guess in ("4", "5")]
    options = [f"data.path={write_rows(tmp_path / 'rows.jsonl', data)}", f"run_dir={tmp_path / 'run'}"]
    options += ["reward.sources=[{type: math, reference: secret}]", "score.comparisons=true"]
    assert [cli.main(["score", *options, f"resume={resume}"]) for resume in ("auto", "auto", "keep")] == [3, 3, 0]
    assert len(rows(tmp_path / "run/scores.jsonl")) == 2

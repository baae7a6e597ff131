"""Evaluation rows that an earlier run has trained on."""

from __future__ import annotations

import json
import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.options.schema import ReadModelConfig
from rlhf_cli.options.schema.data import PromptSourceConfig
from rlhf_cli.stages import evaluate, score
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.rl.responses import read_questions
from rlhf_cli.training.run.data.leakage import (
    TRAINED_ROWS,
    eval_rows_seen,
    find_leaked,
    prompt_digests,
    save_row_digests,
    warn_of_trained_prompts,
)
from tests.support.run_files import write_manifest
from tests.support.stage_cases import rm_words, words_from, write_rows


def run(folder: Path, trained: list[int] | None, *parents: Path) -> Path:
    """A run directory that trained on these digests; None: one that does not say."""
    folder.mkdir()
    entries = [{"role": "policy", "run_dir": str(parent), "digest": "d"} for parent in parents]
    write_manifest(folder, {"parents": entries, "data": [{"path": "x"}]})
    if trained is not None:
        save_row_digests(folder, np.array(trained, np.uint64))
    return folder


def found(run_dir: Path, texts: list[int], owners: list[int]) -> dict[str, int | None]:
    seen = find_leaked(run_dir, np.array(texts, np.uint64), np.array(owners))
    return {Path(s.run_dir).name: s.rows for s in seen}


def test_every_ancestor_is_asked_and_a_pair_counts_once(tmp_path: Path) -> None:
    silent, gone = run(tmp_path / "silent", None), tmp_path / "gone"
    grand = run(tmp_path / "grand", [1, 2, 3])
    here = run(tmp_path / "here", [7, 8], run(tmp_path / "parent", [5], grand), silent, gone)
    unknown = {"silent": None, "gone": None}
    # three pairs: (1, 2) both known to grand, (9, 3) one of them, (4, 6) none
    assert found(here, [1, 2, 9, 3, 4, 6], [0, 0, 1, 1, 2, 2]) == {"grand": 2} | unknown
    assert found(here, [5, 8], [0, 1]) == {"here": 1, "parent": 1} | unknown
    # rlhf merge-lora trains on nothing; its adapter's run did
    write_manifest(silent, {"parents": [{"run_dir": str(run(tmp_path / "adapter", [1]))}], "data": []})
    assert found(here, [1], [0]) == {"grand": 1, "adapter": 1, "gone": None}


def test_circles_end_and_damaged_relatives_are_passed_over(tmp_path: Path) -> None:
    one, two = tmp_path / "one", tmp_path / "two"
    run(one, [1], two)
    run(two, [2], one)
    assert found(one, [1, 2], [0, 1]) == {"one": 1, "two": 1}
    (two / "manifest.json").write_text("{")
    (two / TRAINED_ROWS).unlink()
    assert found(one, [2], [0]) == {}


def test_evaluate_names_the_runs_that_trained_on_its_prompts(policy, pairs, tmp_path, notice_handler):
    rows = [json.loads(line) for line in pairs.read_text().splitlines()]
    trained = {row["prompt"] for row in rows[:120]}  # the last quarter was held out
    unseen = sorted({row["prompt"] for row in rows} - trained)

    def questions(prompts):
        data = write_rows(tmp_path / f"{len(prompts)}.jsonl", [{"prompt": prompt} for prompt in prompts])
        return read_questions(ReadModelConfig(path=str(policy)), PromptSourceConfig(path=str(data)), print).prompts

    ppo = run(tmp_path / "ppo", prompt_digests(questions(unseen[:2])).tolist(), policy)
    reward_model = run(tmp_path / "rm", prompt_digests(questions(unseen[5:6])).tolist())
    teacher = run(tmp_path / "teacher", prompt_digests(questions(unseen)).tolist())
    others = [{"role": "reward", "run_dir": str(reward_model)}, {"role": "teacher", "run_dir": str(teacher)}]
    write_manifest(ppo, {"parents": [*read_manifest(ppo)["parents"], *others]})
    warn_of_trained_prompts(ppo, [], questions(unseen[2:5]))
    assert notice_handler.notices == []
    warn_of_trained_prompts(ppo, [], questions([*sorted(trained)[:3], *unseen[:6]]))
    found = [(n.name, n.message.split()[0], re.search(r"of (/\S+),", n.message)[1]) for n in notice_handler.notices]
    expected = [("1", reward_model), ("2", ppo), ("3", policy)]
    assert sorted(found) == [("inherited_leakage", count, str(run_dir)) for count, run_dir in expected]


def leaks(notice_handler):
    return [notice.message for notice in notice_handler.notices if notice.name == "inherited_leakage"]


@pytest.fixture(scope="module")
def rated(run_on_ranks, policy, tmp_path_factory):
    """A reward model whose training prompts are "the rose" with 0 to 11 more words. It holds out four more."""
    folder = tmp_path_factory.mktemp("rated")
    pairs = [{"prompt": "the rose" + " rose" * i, "chosen": "the rose", "rejected": "the king"} for i in range(16)]
    overrides = words_from(policy, rm_words(write_rows(folder / "pairs.jsonl", pairs), train__max_steps=1))
    run_on_ranks(1, "tests.support.stage_cases:run_rm", run_dir=str(folder / "rm"), overrides=overrides)
    return folder / "rm"


@pytest.mark.parametrize(
    "response",
    [
        {"chosen": "the rose", "rejected": "the king"},
        {"responses": ["sees", "the king"], "ranks": [1, 2]},
        {"response": "the rose"},
    ],
    ids=["pairs", "rankings", "responses"],
)
@pytest.mark.parametrize(("first", "count"), [(9, 3), (12, 0)])
def test_score_counts_the_rows_that_trained_its_reward_model(first, count, response, rated, tmp_path, notice_handler):
    rows = [{"prompt": "the rose" + " rose" * i} | response for i in range(first, first + 5)]
    options = [f"data.path={write_rows(tmp_path / 'rows.jsonl', rows)}", f"reward.sources=[{{path: {rated}}}]"]
    score.dry_run(compose_stage("score", options).config, 1)
    expected = [f"{count} of 5 rows were trained on in {rated}"] if count else []
    assert [message.partition(",")[0] for message in leaks(notice_handler)] == expected


@pytest.mark.parametrize(("first", "count"), [(9, 3), (12, 0)])
def test_evaluate_counts_the_prompts_that_trained_its_reward_model(
    first, count, policy, rated, tmp_path, notice_handler
):
    data = write_rows(tmp_path / "rows.jsonl", [{"prompt": "the rose" + " rose" * i} for i in range(first, first + 5)])
    options = [f"data.path={data}", f"reward.sources=[{{path: {rated}}}]", f"evaluate.policies=[{policy}]"]
    evaluate.dry_run(compose_stage("evaluate", [*options, "generation.max_new_tokens=4"]).config, 1)
    expected = [f"{count} of 5 prompts are among the training prompts of {rated}"] if count else []
    assert [message.partition(",")[0] for message in leaks(notice_handler)] == expected


def test_the_first_token_of_plain_text_is_no_prompt(tmp_path):
    trained = np.array([0, 1, 1, 0, 0, 1], bool)  # a text, and a response to a prompt of two tokens
    rows = TokenRows(np.arange(6), trained, np.array([0, 3, 6]), np.array([7, 8], np.uint64), np.ones(2, np.int64))
    eval_rows_seen(tmp_path, SimpleNamespace(train=rows, eval=None))
    assert len(np.load(tmp_path / TRAINED_ROWS)) == 2 + 1

"""`rlhf score`: every kind of rows, the same file on any number of ranks, stops, and going on."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.rows import RankedRow
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import RewardConfig, RewardSourceConfig, ScoreConfig, SourceConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.rewards import Rewards
from rlhf_cli.stages import score
from rlhf_cli.stages.score.parts import survey_rows
from rlhf_cli.stages.score.results import summarise
from rlhf_cli.stages.score.summary import make_summary
from rlhf_cli.store.manifest import read_manifest
from tests.support.reward_models import write_decoder, write_run
from tests.support.stage_cases import run_stage, write_pairs, write_rows

RUN = "tests.stages.test_score:run_score"


LENGTH = "{type: function, function: tests.stages.test_score.lengths, weight: 0.25}"


def lengths(prompts: list[str], responses: list[str]) -> list[int]:
    return [4 * len(response) for response in responses]


@pytest.fixture(scope="module")
def rm(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run with a reward model."""
    run = write_run(tmp_path_factory.mktemp("rm"), template="hh")
    write_decoder(run / "model")
    return run


def read(run_dir: Path, name: str = "scores.jsonl") -> list[dict[str, Any]]:
    return [json.loads(line) for line in (run_dir / name).read_text(encoding="utf-8").splitlines()]


# --- in the ranks of a test pool


def words(data: Path | str, *sources: str, **more: Any) -> list[str]:
    """more: option=value, `__` for the dot."""
    base = {"data.path": data, "reward.sources": f"[{','.join(sources)}]", "reward.batch_size": 2}
    base |= {"logging.progress": "none"} | {key.replace("__", "."): value for key, value in more.items()}
    return [f"{key}={value}" for key, value in base.items()]


def run_score(
    ranks: Ranks, run_dir: str, overrides: list[str], stop_in: int | None = None
) -> tuple[dict[str, float], int]:
    """What a rank of `rlhf score *overrides run_dir=...` does; returns the metrics, and how many texts it has scored.

    stop_in: rank 0 is asked to stop while it scores its part with this number (0 is the first).
    """
    real, parts = Rewards.score, []

    def counting(self: Rewards, texts: Any, progress: Any) -> Any:
        if ranks.is_main and len(parts) == stop_in:
            progress.__self__.run.watch.requested = 15
        parts.append(len(texts))
        return real(self, texts, progress)

    with mock.patch.object(Rewards, "score", counting):
        return run_stage("score", ranks, run_dir, overrides), sum(parts)


# Rows of a file, and their lines with the lengths of the responses as scores.
TALK = [{"role": role, "content": text} for role, text in zip(("user", "assistant") * 2, "abcd", strict=True)]
LINES: list[tuple[dict[str, Any], dict[str, Any]]] = [
    # the last reply, be it followed by a question that is left open
    ({"messages": TALK}, {"prompt": TALK[:3], "response": "d", "score": 1.0}),
    ({"messages": TALK[:3]}, {"prompt": "a", "response": "b", "score": 1.0}),
    (
        {"prompt": "p", "response": "four", "id": 1, "score": 9, "source": "web"},
        {"prompt": "p", "response": "four", "score": 4.0, "id": 1, "data_score": 9, "data_source": "web"},
    ),
    (
        {"text": "so", "scores": [7], "chosen_score": 8, "by_source": {"a": 9}, "data_score": 1, "score": 2},
        {"text": "so", "score": 2.0, "data_scores": [7], "data_chosen_score": 8, "data_by_source": {"a": 9},
         "data_score": 1, "data_data_score": 2},
    ),
    ({"text": "žluť 床"}, {"text": "žluť 床", "score": 6.0}),
    ({"text": "lone \ud800"}, {"text": "lone \ud800", "score": 6.0}),
    ({"text": "so", "label": "sad"}, {"text": "so", "label": "sad", "score": 2.0}),
    (
        {"prompt": "p", "chosen": "abc", "rejected": "a", "margin": 0.5},
        {"prompt": "p", "chosen": "abc", "rejected": "a", "chosen_score": 3.0, "rejected_score": 1.0,
         "score_margin": 2.0, "margin": 0.5},
    ),
    (
        {"positive": "ab", "negative": "abcd"},
        {"chosen": "ab", "rejected": "abcd", "chosen_score": 2.0, "rejected_score": 4.0, "score_margin": -2.0},
    ),
    (
        {"prompt": "p", "responses": ["a", "bb", "ccc"], "ranks": [2, 1, 1]},
        {"prompt": "p", "responses": ["a", "bb", "ccc"], "ranks": [2.0, 1.0, 1.0], "scores": [1.0, 2.0, 3.0]},
    ),
    (
        {"chosen": "\n\nHuman: a\n\nAssistant: b\n\nHuman: c\n\nAssistant: d",
         "rejected": "\n\nHuman: a\n\nAssistant: ee"},
        {"prompt": TALK[:3], "chosen": "d", "rejected": "ee", "chosen_score": 1.0, "rejected_score": 2.0,
         "score_margin": -1.0, "prompt_transcript": "\n\nHuman: a\n\nAssistant: b\n\nHuman: c\n\nAssistant:"},
    ),
]  # fmt: skip


def test_a_line_for_every_kind_of_row(run_on_ranks: Any, tmp_path: Path) -> None:
    files = [write_rows(tmp_path / f"{i}.jsonl", [row]) for i, (row, _) in enumerate(LINES)]
    data = f"[{','.join(map(str, files))}]"
    run_on_ranks(1, RUN, run_dir=str(tmp_path / "run"), overrides=words(data, LENGTH))
    expected = [{"source": f"{file}:1"} | line for file, (_, line) in zip(files, LINES, strict=True)]
    assert read(tmp_path / "run") == expected
    assert "žluť 床" in (tmp_path / "run" / "scores.jsonl").read_text(encoding="utf-8")


def test_rows_without_a_reply_are_counted_or_end_the_run(tmp_path: Path) -> None:
    def count(*rows: Any, **options: Any) -> dict[str, Any]:
        settings = SourceConfig(path=str(write_rows(tmp_path / "talk.jsonl", rows)), **options)
        (tally,) = survey_rows(settings, open_sources(settings, settings.path), RewardConfig()).info
        return tally

    rows = {"messages": TALK}, {"messages": TALK[:1]}, {"messages": 3}
    tally = count(*rows, on_bad_row="skip")
    assert (tally["rows"], tally["kept"], tally["dropped"]["no assistant message to score"]) == (3, 1, 1)
    with pytest.raises(DataError, match=r"talk\.jsonl:2: no assistant message to score"):
        count(*rows)
    with pytest.raises(DataError, match=r"talk\.jsonl:1: a prompt without a response.*data\.columns"):
        count({"prompt": "p"})


# --- statistics


def test_the_error_of_the_accuracy_counts_prompts():
    pair = {"chosen": "a", "rejected": "b", "rejected_score": 0.0}
    lines = [
        pair | {"prompt": prompt, "chosen_score": score} for prompt, score in zip("pqrs", (1, 1, 1, -1), strict=True)
    ]
    metrics = summarise(lines * 9)
    assert (metrics["accuracy"], metrics["accuracy_stderr"]) == pytest.approx((0.75, math.sqrt(0.75 * 0.25 / 4)))


@pytest.mark.parametrize(("prompt", "count"), [("", 4), ([], 4), ("Write a poem.", 36)])
def test_the_error_counts_rows_with_an_empty_prompt_or_only_one(prompt, count):
    pair = {"prompt": prompt, "chosen": "a", "rejected": "b", "rejected_score": 0.0}
    lines = [pair | {"chosen_score": (-1.0) ** number} for number in range(count)]
    assert summarise(lines)["accuracy_stderr"] == pytest.approx(0.5 / math.sqrt(count))
    assert make_summary(lines, {"rm": 1.0})["pairs"][0]["num_prompts"] == (1 if prompt else count)


def test_accuracy_by_hand() -> None:
    texts = {"chosen": "a", "rejected": "b", "responses": []}
    metrics_of = lambda lines: summarise([texts | line for line in lines])
    scored = [(3.0, 1.0), (0.0, 2.0), (1.0, 1.0)]
    paired = metrics_of([{"chosen_score": a, "rejected_score": b, "score_margin": a - b} for a, b in scored])
    # right: 1, 0 and a tie, which counts half: mean 1/2, std sqrt(1/6), over sqrt(3)
    assert paired == pytest.approx(
        {"rows": 3, "texts": 6, "mean": 8 / 6, "std": np.std([3, 1, 0, 2, 1, 1]), "min": 0, "max": 3, "accuracy": 0.5,
         "accuracy_stderr": math.sqrt(1 / 6 / 3), "mean_margin": 0}
    )  # fmt: skip
    ranked = [
        # ranks 1 < 2 = 2: two pairs that tell, of which scores say one right, one half right
        {"ranks": [2, 1, 2], "scores": [0.0, 1.0, 1.0], "by_source": {"a": [0, 1, 1], "b": [0, 0, 0]}},
        {"ranks": [1, 1], "scores": [0.0, 1.0], "by_source": {"a": [0, 1], "b": [0, 0]}},  # all tied: no pair
    ]
    metrics = metrics_of(ranked)
    assert (metrics["accuracy"], metrics["mean_a"], metrics["std_b"]) == (0.75, 0.6, 0.0)


def test_samples_give_pass_at_k_and_rankings(run_on_ranks: Any, tmp_path: Path) -> None:
    """Rankings that rm and dpo read by the name of the run."""
    found = {"p": ["one", "three", "one", "two"], "q": ["one", "two"], "r": ["alone"]}
    answers = [{"prompt": prompt, "response": text} for prompt in found for text in found[prompt]]
    answers += [{"prompt": TALK[:3], "response": text} for text in ("yes", "no")]
    files = write_rows(tmp_path / "answers.jsonl", answers), write_rows(tmp_path / "a.jsonl", [{"text": "no prompt"}])
    more = {"score__pass_at_k": "[1,2,5]", "score__passes_above": 12, "score__comparisons": "true"}
    run_dir = tmp_path / "run"
    run_on_ranks(1, RUN, run_dir=str(run_dir), overrides=words(f"[{files[0]},{files[1]}]", LENGTH, **more))
    metrics = read_manifest(run_dir)["metrics"]
    # longer than 3, whatever the weight: 1 of 4, 0 of 2, 1 of 1, 0 of 2; of two drawn: 1 - C(3,2)/C(4,2) = 1/2, 0, 0
    assert (metrics["tasks"], metrics["texts"], metrics["comparisons"]) == (4, 10, 2)
    assert metrics["pass@1"] == pytest.approx((1 / 4 + 0 + 1 + 0) / 4)
    assert metrics["pass@2"] == pytest.approx((1 / 2 + 0 + 0) / 3)
    assert "pass@5" not in metrics
    assert read(run_dir, "comparisons.jsonl") == [
        {"prompt": "p", "responses": ["one", "three", "two"], "scores": [3.0, 5.0, 3.0]},
        {"prompt": TALK[:3], "responses": ["yes", "no"], "scores": [3.0, 2.0]},
    ]
    (run_dir / "config.yaml").touch()
    settings = SourceConfig(path=str(run_dir))
    rows = [row for _, row in parsed_rows(settings, open_sources(settings, settings.path))]
    assert [row.ranks for row in rows if isinstance(row, RankedRow)] == [(2, 1, 2), (1, 2)]


# --- the stage


@pytest.fixture(scope="module")
def whole(run_on_ranks: Any, rm: Path) -> tuple[Path, list[str]]:
    """A run of one rank, and its words."""
    overrides = words(write_pairs(rm / "pairs.jsonl", rows=50), f"{{path: {rm}}}", LENGTH)
    run_on_ranks(1, RUN, run_dir=str(rm / "whole"), overrides=overrides)
    return rm / "whole", overrides


@pytest.mark.distributed
def test_one_and_two_ranks_write_the_same_file(
    run_on_ranks: Any, whole: tuple[Path, list[str]], rm: Path, tmp_path: Path
) -> None:
    two = run_on_ranks(2, RUN, run_dir=str(tmp_path), overrides=whole[1])
    assert (whole[0] / "scores.jsonl").read_bytes() == (tmp_path / "scores.jsonl").read_bytes()
    assert [scored for _, scored in two] == [2 * (16 + 16), 2 * (16 + 2)], "parts of 16 rows, in turn"
    assert not (tmp_path / ".parts").exists()

    lines, reward = read(tmp_path), open_reward(rm, batch_size=1)
    assert [line["source"] for line in lines] == [f"{rm}/pairs.jsonl:{number}" for number in range(1, 51)]
    for side in ("chosen", "rejected"):
        texts = [line[side] for line in lines]
        alone = reward.score([line["prompt"] for line in lines], texts)
        assert [line["by_source"]["model"][side] for line in lines] == pytest.approx(alone, abs=1e-5)
        expected = [score + len(text) for score, text in zip(alone, texts, strict=True)]
        assert [line[f"{side}_score"] for line in lines] == pytest.approx(expected, abs=1e-5)

    manifest = read_manifest(tmp_path)
    assert (manifest["status"], manifest["metrics"]) == ("complete", two[0][0])
    assert manifest["output"] == {"kind": "scores", "task": None, "path": "scores.jsonl", "format": "jsonl"}
    assert [(parent["role"], parent["run_dir"]) for parent in manifest["parents"]] == [("reward", str(rm))]


@pytest.mark.distributed
def test_a_stopped_run_goes_on_and_ends_the_same(
    run_on_ranks: Any, whole: tuple[Path, list[str]], tmp_path: Path
) -> None:
    stopped = run_on_ranks(2, RUN, run_dir=str(tmp_path), overrides=whole[1], stop_in=1)
    assert [metrics for metrics, _ in stopped] == [{}, {}]
    assert read_manifest(tmp_path)["status"] == "interrupted"
    assert not (tmp_path / "scores.jsonl").exists()
    ((_, scored),) = run_on_ranks(1, RUN, run_dir=str(tmp_path), overrides=whole[1])
    assert scored == 2 * 16, "of parts of 16, 16, 16 and 2 pairs rank 0 had the first, rank 1 its two"
    assert (tmp_path / "scores.jsonl").read_bytes() == (whole[0] / "scores.jsonl").read_bytes()


def test_scores_of_other_data_or_sources_are_not_mixed_in(run_on_ranks: Any, tmp_path: Path) -> None:
    code, data = tmp_path / "mine.py", write_pairs(tmp_path / "pairs.jsonl", rows=50)
    code.write_text("def f(prompts, responses): return [1.0] * len(responses)\n")
    overrides = words(data, f"{{type: function, path: {code}, function: f}}")
    arguments: dict[str, Any] = {"run_dir": str(tmp_path / "run"), "overrides": overrides}
    run_on_ranks(1, RUN, **arguments, stop_in=2)
    code.write_text("def f(prompts, responses): return [2.0] * len(responses)\n")
    ((metrics, scored),) = run_on_ranks(1, RUN, **arguments)
    assert (scored, metrics["min"], metrics["max"]) == (100, 2.0, 2.0)
    run_on_ranks(1, RUN, **arguments, stop_in=2)
    write_pairs(data, rows=50, seed=1)
    ((_, scored),) = run_on_ranks(1, RUN, **arguments)
    assert scored == 100


def test_a_dry_run_loads_no_weights(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_decoder(tmp_path / "rm")
    (tmp_path / "rm" / "model.safetensors").unlink()
    data = SourceConfig(path=str(write_pairs(tmp_path / "pairs.jsonl", rows=7)))
    reward = RewardConfig(sources=[RewardSourceConfig(path=str(tmp_path / "rm"))])
    score.dry_run(ScoreConfig(data=data, reward=reward), 2)
    shown = capsys.readouterr().out.replace("\n", "")
    assert all(word in shown for word in ("nothing was started", "14", "LlamaForSequenceClassification"))

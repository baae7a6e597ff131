"""What SFT trains on of a run of `rlhf score`, and the runs that it rejects."""

import json
from pathlib import Path

import numpy as np
import pytest

from rlhf_cli.commands.chain.check import check_chain
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.prepare.text import text_examples
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.sample import Sample
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch import job
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.runs.input_files import differs, record_inputs
from rlhf_cli.training.rl.responses import response_columns
from tests.support import stage_cases
from tests.support.stage_cases import write_rows

pytestmark = pytest.mark.usefixtures("quick_rank")

MATH = "{type: math}"
LENGTH = "{type: function, path: reward.py, function: length}"
# The problems are always, sometimes and never solved. Under both rewards, the long wrong responses score best.
RESPONSES = {
    "1": [("It is 1", "eos"), ("So, 1", "stop")],
    "2": [("It is 2", "eos"), ("Well, it must be 7", "eos"), ("Perhaps 2", "length"), ("So, 2", "eos")],
    "3": [("It is 8", "eos"), ("It may be 9", "eos")],
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("reward.py").write_text("def length(completions, **_):\n    return [len(text) for text in completions]\n")
    rows = [
        {"prompt": f"Say {answer}.", "response": response, "prompt_row": int(answer), "ending": ending}
        | {"reference": answer, "correct": True}  # the dataset's opinion of its own solution
        for answer, responses in RESPONSES.items()
        for response, ending in responses
    ]
    write_rows(Path("responses.jsonl"), rows)


def score(sources, *words):
    outcome = job.run("score", ["data.path=responses.jsonl", f"reward.sources=[{sources}]", "run_dir=scored", *words])
    assert outcome.exit_code == 0


def sft(*words):
    return compose_stage("sft", [*stage_cases.words(Path("scored")), "run_dir=sft", *words])


def trained(*words):
    data = job.checked(sft(*words)).data
    return [example.texts[0].messages[-1].content for example in text_examples(data, open_sources(data, data.path))]


@pytest.mark.parametrize("comparisons", ["false", "true"])
def test_sft_trains_all_finished_and_correct_samples(comparisons):
    score(f"{MATH},{LENGTH}", f"score.comparisons={comparisons}")
    assert trained() == ["It is 1", "So, 1", "It is 2", "So, 2"]

    # Release 0.10.0 stored no verdicts, and copied the dataset's column.
    lines = map(json.loads, Path("scored/scores.jsonl").read_text().splitlines())
    old = [{name: line[name] for name in ("prompt", "response", "score")} | {"correct": True} for line in lines]
    write_rows(Path("scored/scores.jsonl"), old)
    with pytest.raises(ConfigError, match=r"data\.path.*scored.*correct"):
        trained()
    assert job.checked(sft()._replace(resumed=Path("sft")))


def test_without_a_verifier_sft_needs_comparisons_or_weights():
    score(LENGTH)
    for path in ("scored", "scored/scores.jsonl"):
        with pytest.raises(ConfigError, match=r"score\.comparisons=true"):
            trained(f"data.path={path}")
    assert job.checked(sft("data.columns.weight=score"))
    score(LENGTH, "score.comparisons=true", "run_dir=ranked")
    assert trained("data.path=ranked") == ["It is 1", "Well, it must be 7", "It may be 9"]


def test_other_verdicts_change_the_input_even_if_the_comparisons_are_the_same():
    score(MATH, "score.comparisons=true")
    before = record_inputs(sft().values, {})["data.path"].files
    comparisons = Path("scored/comparisons.jsonl").read_text()
    responses = Path("responses.jsonl")
    responses.write_text(responses.read_text().replace('"reference": "1"', '"reference": "5"'))
    score(MATH, "score.comparisons=true", "resume=redo")
    assert Path("scored/comparisons.jsonl").read_text() == comparisons
    assert trained() == ["It is 2", "So, 2"]
    assert differs("data", before, record_inputs(sft().values, {})["data.path"].files)


@pytest.mark.usefixtures("any_hub_name")
def test_a_chain_is_rejected_before_it_generates_samples_that_nothing_selects():
    stages = {
        "generate": {"run_dir": "samples", "model": {"path": "org/base"}, "data": {"path": "responses.jsonl"}},
        "score": {"run_dir": "scored", "reward": {"sources": [{"path": "org/rm"}]}, "data": {"path": "samples"}},
        "sft": {"run_dir": "sft", "model": {"path": "org/base"}, "data": {"path": "scored"}},
    }
    Path("chain.yaml").write_text(json.dumps({"stages": stages}))
    with pytest.raises(ConfigError, match=r"stages\.sft\.data\.path: scored .* stages\.score\.score\.comparisons=true"):
        check_chain(list(stages), ["conf=chain.yaml"])
    remedies = ["score.score.comparisons=true", "score.score.pass_at_k=[1]", "sft.data.columns.weight=score"]
    for remedy in (*remedies, f"score.reward.sources=[{LENGTH}]", f"score.reward.sources=[{MATH},{LENGTH}]"):
        assert len(check_chain(list(stages), ["conf=chain.yaml", f"stages.{remedy}"])) == 3


def test_a_new_response_does_not_inherit_the_verdict_on_an_earlier_one():
    sample = Sample.from_tokens(np.zeros(1), np.zeros(1))
    row = response_columns(ScoredText("q", "new", {"score": 1.0, "correct": True}), sample, "policy", 0)
    assert (row.get("correct"), row["data_correct"]) == (None, True)
    assert response_columns(ScoredText("q", "new", {"correct": True}), sample, "policy", 0)["correct"] is True

"""The end of an annotation run: the names in its tables, and its rewrites as data for SFT."""

from pathlib import Path
from unittest import mock

import pytest

pytest.importorskip("uvicorn", reason="pip install 'rlhf-cli[annotate]'")

from rlhf_cli.config.checks import check_new_run
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.parse.formats import skip_reason, to_training
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.rows import TextRow
from rlhf_cli.reporting.tables import short_names
from rlhf_cli.runs.input_files import as_entry, current_stamps, differs, record_inputs, recorded_inputs
from rlhf_cli.store.manifest import read_manifest, update_manifest
from tests.support.rl_cases import rows
from tests.support.stage_cases import write_rows
from tests.support.studies import Raters

COMMAND = ("data.path=responses.jsonl", "run_dir=labels", "annotate.repeats=0")
JUDGEMENTS = Path("labels/judgements.jsonl")
LONG = "Qwen2.5-7B-Instruct-checkpoint-"


@pytest.fixture
def raters(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")
    return Raters()


def write_responses(*policies):
    given = [(f"q{i}", "x" * length, policy) for i in range(2) for length, policy in enumerate(policies, start=1)]
    write_rows(Path("responses.jsonl"), [{"prompt": q, "response": text, "policy": name} for q, text, name in given])


def rewrite(raters, text, *words):
    first, *others = rows(JUDGEMENTS)
    first["answer"]["rewritten"] = text
    write_rows(JUDGEMENTS, [first, *others])
    raters.annotate(*COMMAND, *words)


def reader(stage, *words):
    return compose_stage(stage, ["model.path=model", "data.path=labels", *words])


def read(stage, *words):
    data = reader(stage, *words).config.data
    return [row for _, row in parsed_rows(data, open_sources(data, data.path))]


def problems(*words):
    return [problem.message for problem in check_new_run(reader("sft", *words).config)]


def test_short_names_stay_distinct():
    names = ["a/b", "a//b", "a/b/", "b", "/b", ".", "./", "x/a/b"]
    assert len(set(short_names(names))) == len(names)


@pytest.mark.parametrize(
    "policies", [("sft", "runs/sft"), (0, 1), (f"{LONG}500", f"{LONG}1000"), (f"{LONG}1", f"{LONG}2", f"{LONG}3")]
)
def test_each_policy_has_its_whole_name(raters, policies):
    write_responses(*policies)
    assert raters.annotate(*COMMAND).exit_code == 0
    assert all(f"│ {policy} " in raters.printed for policy in policies)
    assert "…" not in raters.printed


def test_a_name_wider_than_the_terminal_keeps_its_end(raters):
    write_responses(*(f"{LONG * 3}{letter}" for letter in "YZ"))
    raters.annotate(*COMMAND)
    assert all(letter in raters.printed for letter in "YZ")


def test_a_run_that_failed_after_its_last_judgement_finishes(raters):
    write_responses("sft", "runs/sft")
    with mock.patch("rlhf_cli.stages.annotate.stage.opinion", side_effect=StopIteration), pytest.raises(StopIteration):
        raters.annotate(*COMMAND)
    update_manifest(Path("labels"), status="failed")
    assert raters.annotate(*COMMAND).exit_code == 0
    assert (read_manifest(Path("labels"))["status"], len(raters.saved), len(read("rm"))) == ("complete", 2, 2)


def trained_on(*words):
    """The prompt and the response of each row that SFT does not skip."""
    kept = [to_training(row) for row in read("sft", *words) if not skip_reason(row)]
    return sorted(tuple(message.content for message in row.messages) for row in kept)


@pytest.mark.parametrize(("mode", "ending"), [("compare", "length"), ("rank", "turns")])
def test_sft_takes_the_rewrite_of_an_item_or_else_its_preferred_response(raters, mode, ending):
    lines = [{"prompt": f"q{i}", "response": text} for i in range(3) for text in ("x", "xx")]
    write_rows(Path("responses.jsonl"), [*lines[:-1], lines[-1] | {"ending": ending, "prompt_row": 2}])
    words = (f"annotate.mode={mode}", "annotate.raters=[one,two]", "annotate.share=1")
    raters.annotate(*COMMAND, *words)
    preferred = [("q0", "xx")] * 2 + [("q1", "xx")] * 2
    assert trained_on() == preferred
    first, *others = sorted(rows(JUDGEMENTS), key=lambda line: line["item"])
    repeat = first | {"id": "repeat", "again": True, "answer": first["answer"] | {"rewritten": "Mine again."}}
    write_rows(JUDGEMENTS, [first, *others, repeat])
    rewrite(raters, "Mine.", *words)
    assert "rewritten responses: 1" in raters.printed
    assert not problems()
    assert trained_on() == [("q0", "Mine."), *preferred[2:]]
    assert [reason for row in read("sft") if (reason := skip_reason(row))] == ["unfinished response"] * 2
    assert "labels/demonstrations.jsonl" in raters.printed
    assert trained_on("data.path=labels/rewritten.jsonl") == [("q0", "Mine.")]
    assert trained_on("data.path=labels/comparisons.jsonl") == preferred
    assert trained_on(f"data.format={'paired' if mode == 'compare' else 'ranked'}") == preferred
    assert len(read("rm")) == 6

    Path("labels/demonstrations.jsonl").unlink()
    (problem,) = problems()
    assert "rlhf annotate" in problem
    raters.annotate(*COMMAND, *words)
    assert trained_on() == [("q0", "Mine."), *preferred[2:]]


def test_a_rewrite_replaces_only_the_rated_response_that_it_was_written_for(raters):
    write_responses("a", "b")
    raters.annotate(*COMMAND, "annotate.mode=rate")
    lines = sorted(rows(JUDGEMENTS), key=lambda line: line["item"])
    lines[3]["answer"]["rewritten"] = "For the best."
    write_rows(JUDGEMENTS, lines)
    rewrite(raters, "For the worst.", "annotate.mode=rate")
    assert trained_on() == [("q0", "For the worst."), ("q0", "xx"), ("q1", "For the best.")]


def test_a_rewrite_without_a_prompt_is_plain_text(raters):
    write_rows(Path("responses.jsonl"), [{"text": "x"}])
    raters.annotate(*COMMAND, "annotate.mode=rate")
    rewrite(raters, "Mine.", "annotate.mode=rate")
    assert not problems()
    (row,) = read("sft")
    assert isinstance(row, TextRow)
    assert row.text == "Mine."


@pytest.mark.parametrize(("stage", "has_comparisons"), [("sft", True), ("sft", False), ("rm", True)])
def test_another_rewrite_outdates_only_the_runs_that_read_it(raters, stage, has_comparisons):
    words = [] if has_comparisons else ["annotate.mode=rate"]
    write_responses(*"ab"[: 1 + has_comparisons])
    raters.annotate(*COMMAND, *words)
    rewrite(raters, "Mine.", *words)
    manifest = {"made_from": as_entry(Path("later"), record_inputs(reader(stage).values, {}), {})}
    named, files = recorded_inputs(Path("later"), manifest)["data.path"]
    assert not differs("data", files, current_stamps(named, {}))
    rewrite(raters, "Corrected.", *words)
    assert differs("data", files, current_stamps(named, {})) == (stage == "sft")

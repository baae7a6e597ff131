"""data/instructions: the checkers, the rows that prepare.py writes, the IFEval summary and the script."""

from __future__ import annotations

import importlib
import json
import os
import random
import sys
from itertools import islice
from types import SimpleNamespace

import pytest

from tests.support import ROOT
from tests.support.pipeline_scripts import recorded, write_tool
from tests.support.stage_cases import compose, write_rows

FOLDER = ROOT / "data" / "instructions"
MODULES = ("checkers", "jsonl", "tasks", "prompts", "responses", "prepare", "ifeval")
DRAFTS = (
    "Bees live in large colonies, often in hollow trees. A single queen lays every egg. Workers gather nectar from"
    " nearby flowers. They turn it into honey for the winter. Scouts dance to show where food can be found. Farmers"
    " depend on them to pollinate orchards, fields and gardens. Without bees many crops would fail within a few"
    " seasons, and wild plants would suffer as well. That is why beekeepers protect their hives from mites, frost and"
    " hungry bears throughout the year.",
    "Here are some facts:\n\n1. **Wings**: They beat very quickly.\n2. Drones never sting anybody.\n3. Wax comes from",
)


@pytest.fixture(scope="module")
def example():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(FOLDER)
        yield SimpleNamespace(**{name: importlib.import_module(name) for name in MODULES})
    for name in MODULES:
        del sys.modules[name]


VERDICTS = [
    ({"kind": "keywords", "words": ["cat", "dog"]}, "A Dog and a cat.", "A dog and a category."),
    ({"kind": "forbidden", "words": ["cat", "dog"]}, "A category.", "A Cat."),
    ({"kind": "max_words", "n": 3}, "It's well-known.", "One two three."),
    ({"kind": "min_words", "n": 2}, "One two three.", "One - two."),
    ({"kind": "max_sentences", "n": 2}, "It costs 1.50 euros.", "Yes! No."),
    ({"kind": "min_sentences", "n": 2}, "Yes? No", "Yes. ... !"),
    ({"kind": "paragraphs", "n": 2, "divider": "***"}, "a\n***\nb", "a\n***\nb\n***"),
    ({"kind": "bullets", "n": 2, "marker": "*"}, "*Two*:\n* a\n* b", "* a\n* b\n* c"),
    ({"kind": "highlights", "n": 2}, "*a* and **b c**", "* a\n* b\n*c* ***"),
    ({"kind": "placeholders", "n": 2}, "[a] [b c]", "[a] []"),
    ({"kind": "title", "left": "<<", "right": ">>"}, "<<A>>\nb", "<< >> b"),
    ({"kind": "postscript", "marker": "P.S."}, "a\np.s. b", "a\nP.S."),
    ({"kind": "ending", "phrase": "The end."}, '"a. THE END."', "The end. a"),
    ({"kind": "quotation"}, '"a\nb"\n', '"a" b'),
    ({"kind": "json"}, '```json\n{"a": 1}\n```', '{"a": 1} b'),
    ({"kind": "two_versions", "divider": "===="}, "a\n====\nb", "a\n====\na"),
    ({"kind": "repeat_request", "request": "Say a."}, "Say a.\na", "Say a."),
    ({"kind": "uppercase"}, "A 1.", "Ab"),
    ({"kind": "lowercase"}, "a 1.", "123"),
    ({"kind": "no_commas"}, "a b", "a, b"),
]


@pytest.mark.parametrize(("constraint", "right", "wrong"), VERDICTS, ids=[case[0]["kind"] for case in VERDICTS])
def test_checkers(example, constraint, right, wrong):
    assert example.checkers.satisfies(right, constraint)
    assert not example.checkers.satisfies(wrong, constraint)


def test_the_reward_pays_nothing_for_empty_or_looping_text(example):
    constraints = json.dumps([{"kind": "no_commas"}, {"kind": "lowercase"}])
    good = "bees gather nectar and turn it into honey"
    responses = [good, good.title(), "", "ok", "bees gather nectar " * 5]
    assert example.checkers.followed([""] * 5, responses, [constraints] * 5) == [1.0, 0.5, 0.0, 0.0, 0.0]
    assert example.checkers.followed(["", ""], [good, ""], ["[]", "[]"]) == [1.0, 0.0]


def test_marks_in_a_repeated_request_do_not_count(example):
    request = "Describe bees in two parts with *** between them."
    constraints = [{"kind": "paragraphs", "n": 2, "divider": "***"}, {"kind": "repeat_request", "request": request}]
    responses = [f"{request}\n\nThey fly.\n***\nThey sting.", f"{request}\n\nThey fly. They sting."]
    assert example.checkers.followed([""] * 2, responses, [json.dumps(constraints)] * 2) == [1.0, 0.5]


def test_drafts_lose_their_markup_and_unfinished_sentence(example):
    split = example.responses.split_sentences
    assert split(DRAFTS[1]) == ["Wings: They beat very quickly.", "Drones never sting anybody."]
    assert split("I'm sorry, but I am not able to help you with this talk. Ask a teacher.") == []


def test_sentences_that_repeat_earlier_ones_are_dropped(example):
    sentences = [
        "Bees gather sweet nectar daily.",
        "Bees gather pollen.",
        "They gather sweet nectar daily.",
        "Ants dig.",
    ]
    assert example.responses.without_repeats(sentences) == [sentences[0], sentences[3]]


def test_a_response_with_several_constraints(example):
    sentences = ["The queen lays eggs, all day.", "Workers dance.", "Drones wait."]
    draft = example.responses.Draft("Tell me about bees.", "honey bees", sentences, ["Wax melts."])
    by_kind = {
        "title": {"left": "<<", "right": ">>"},
        "bullets": {"n": 2, "marker": "-"},
        "highlights": {"n": 2},
        "postscript": {"marker": "P.S."},
        "no_commas": {},
    }
    response = example.responses.finish_response(example.responses.write_body(draft, by_kind), draft, by_kind)
    assert response == "<<Honey Bees>>\n\n- The *queen* lays eggs all day.\n- *Workers* dance.\n\nP.S. Wax melts."


def test_too_few_drafts_are_an_error(example):
    with pytest.raises(SystemExit, match="0 usable drafts"):
        next(example.prepare.training_rows([], random.Random(0)))


def test_training_rows_cover_every_kind_and_pass_their_checkers(example, tmp_path):
    drafts = ({"prompt": "Tell me about bees.", "subject": "bees", "response": draft} for draft in DRAFTS)
    write_rows(tmp_path / "responses.jsonl", drafts)
    usable = example.prepare.read_drafts(tmp_path / "responses.jsonl")
    rows, again = (list(islice(example.prepare.training_rows(usable, random.Random(0)), 300)) for _ in range(2))
    assert rows == again
    checked = [(row, constraint) for row in rows for constraint in json.loads(row["constraints"])]
    assert {constraint["kind"] for _, constraint in checked} == {case[0]["kind"] for case in VERDICTS}
    for row, constraint in checked:
        assert example.checkers.satisfies(row["response"], constraint)
        # The prompt states whatever text the checker looks for.
        stated = [constraint[name] for name in ("divider", "phrase", "request") if name in constraint]
        assert all(text in row["prompt"] for text in [*stated, *constraint.get("words", [])]), row
        assert not any(mark in row["prompt"] for mark in ("|", "{", "REPLY")), row


def test_development_prompts_share_no_subject_or_phrasing_with_training(example):
    training, development = ({task.subject for task in example.tasks.make_tasks(side)} for side in (False, True))
    assert 0 < len(development) < len(training)
    assert not training & development
    rng = random.Random(0)
    for constraint, _, _ in VERDICTS:
        seen = [{example.prompts.describe(constraint, side, rng) for _ in range(100)} for side in (False, True)]
        assert not seen[0] & seen[1]


def test_ifeval_summary(example):
    result = example.ifeval.Result
    text = "bees gather nectar and turn it into honey"
    results = [
        result(text, False, ["keywords:frequency", "punctuation:no_comma"], [False, True]),
        result("ok", False, ["punctuation:no_comma", "keywords:frequency"], [True, True]),
    ] * 20
    summary = {name: value.split()[0] for name, value in example.ifeval.summarize(results).items()}
    assert summary["prompt accuracy"] == summary["instructions of held-out kinds"] == "50.0"
    assert summary["instruction accuracy"] == "75.0"
    assert summary["instructions of trained kinds"] == "100.0"
    assert summary["score: mean of the next two"] == "62.5"
    assert summary["score if degenerate responses fail"] == "12.5"  # no prompt and one instruction in four
    # A proportion of 0.5 over 40 prompts: 50 ± 196 x sqrt(0.25 / 40) = 34.5 to 65.5, in steps of 2.5
    assert example.ifeval.with_interval(example.ifeval.prompt_accuracy, results) == "50.0 (35.0 to 65.0)"


def test_the_script_runs_base_and_result_with_the_same_settings(example, tmp_path):
    write_tool(tmp_path / "bin" / "python", "#!/bin/bash\n")
    variables = {"IFEVAL": "ifeval.jsonl", "LLAMA_CPP": str(tmp_path), "RUNS": "out"}
    calls, _ = recorded(tmp_path, "instructions.sh", "org/model", "optim.lr=5e-4", **variables)
    assert [call[0] for call in calls] == ["generate", "generate", "sft", "evaluate", "generate", "export"]
    base, _, sft, development, result, export = (compose(stage, tuple(words)).config for stage, *words in calls)
    assert (sft.data.path, sft.optim.lr, sft.run_dir) == ("out/train.jsonl", 5e-4, "out/sft")
    assert development.evaluate.policies == [base.model.path, result.model.path] == ["org/model", "out/sft"]
    assert base.generation == result.generation
    assert base.generation.temperature == development.generation.temperature == 0
    assert development.reward.sources[0].function == example.checkers.followed.__name__
    assert export.model.path == "out/sft"


def test_the_script_rejects_results_of_an_earlier_model(tmp_path):
    write_tool(tmp_path / "bin" / "python", "#!/bin/bash\n")
    for name, time in (("development", 1000), ("sft/model", 2000)):
        (tmp_path / name).mkdir(parents=True)
        os.utime(tmp_path / name, (time, time))
    calls, shown = recorded(tmp_path, "instructions.sh", code=2, RUNS=str(tmp_path))
    assert calls[-1][0] == "sft"
    assert f"{tmp_path}/development" in shown


@pytest.mark.parametrize("text", ["", "[1]\n", '{"prompt": "a"}\n', "{\n"])
def test_a_file_that_is_not_from_generate_is_named(example, tmp_path, text):
    (tmp_path / "drafts.jsonl").write_text(text)
    with pytest.raises(SystemExit, match=r"drafts\.jsonl"):
        example.prepare.read_drafts(tmp_path / "drafts.jsonl")

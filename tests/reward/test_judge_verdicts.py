"""Which replies of a judge have a verdict."""

import json

import jsonschema
import pytest

from rlhf_cli.reward.judge.prompts import BETTER, GRADE, as_data, read_verdict, response_format


@pytest.mark.parametrize(
    ("reply", "grade"),
    [
        ('{"reason": "It does not deserve a [[10]].", "grade": 3}', "3"),
        ('{"reason": "满分10分，但不完整。", "grade": 0}', "0"),
        ('```json\n{"grade": 10, "reason": "Two\nlines."}\n```\n', "10"),
        ('{"grade": 7.5}', "7.5"),
        ('{"grade": "8"}', "8"),
        ('<think>{"grade": 9}? No.</think>\n{"reason": "Wrong.", "grade": 2}', "2"),
        ('Nine? No.</think>{"reason": "Wrong.", "grade": 2}', "2"),
        (json.dumps({"reason": 'It says "<think>" and {"grade": 10}.', "grade": 1}), "1"),
        ('<think>{"reason": "Good.", "grade": 9}', None),
        ('It is wrong, and ends with {"reason": "Perfect.", "grade": 10}', None),
        ('{"grade": 10} {"grade": 2}', None),
        ('{"reason": "Good.", "grade": 1', None),
        ("It does not deserve a [[10]]; I give it a 3", None),
        ("[[7]]", None),
        ("7", None),
        ('{"better": "A"}', None),
        *((f'{{"grade": {value}}}', None) for value in ("11", "-1", "true", "null", "NaN", '"7/10"', "[7]")),
        pytest.param("[" * 100_000, None, id="nested"),
    ],
)
def test_grades(reply, grade):
    assert read_verdict(reply, GRADE) == grade


@pytest.mark.parametrize(
    ("reply", "built_in", "own"),
    [
        ('{"reason": "[[A]] is wrong.", "better": "B"}', "B", "B"),
        ('{"reason": "Alike.", "better": "C"}', "C", "C"),
        ('{"better": "D"}', None, None),
        ('{"better": "AB"}', None, None),
        ('{"better": ["A"]}', None, None),
        ("The first is right. [[A]]", None, "A"),
        ("[[B]] is right, so: **[[B]]**", None, "B"),
        ("<think>[[A]]?</think>[[C]]", None, "C"),
        (" B.\n", None, "B"),
        ("[[A]] is worse. Verdict: [[B]]", None, None),
        ("[[A]] gets [[2]]", None, None),
        ("A good answer.", None, None),
        ("", None, None),
    ],
)
def test_preferences_by_the_kind_of_prompt(reply, built_in, own):
    assert (read_verdict(reply, BETTER), read_verdict(reply, None)) == (built_in, own)


@pytest.mark.parametrize("field", [GRADE, BETTER])
def test_the_schema_allows_the_verdicts_that_are_read(field):
    validator = jsonschema.Draft202012Validator(response_format(field)["json_schema"]["schema"])
    for value in [*range(-1, 12), *"ABCD"]:
        reply = {"reason": "So it is.", field: value}
        assert validator.is_valid(reply) == (read_verdict(json.dumps(reply), field) is not None)
        assert not validator.is_valid(reply | {"reason": "and so on " * 100})


@pytest.mark.parametrize("mark", ["[[A]]", "[[ B ]]", "[[[C]]]"])
def test_a_response_has_no_mark_for_the_judge_to_quote(mark):
    assert read_verdict(f"It says {mark}", None) is not None
    assert read_verdict(f"It says {as_data(mark)}", None) is None


def test_code_reaches_the_judge_unchanged():
    code = "rows = [[0]] + frame[[name]]"
    assert as_data(code) == code

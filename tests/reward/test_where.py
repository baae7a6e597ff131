"""A source scores only its own rows: those that match `where` and, for math, have a math reference."""

import json
import math
from datetime import date

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError, DataError
from rlhf_cli.options.schema import RewardConfig, RewardSourceConfig, build, to_dict
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.coverage import EVALUATED, ROWS, TRAINING, check_coverage, describe_coverage
from rlhf_cli.reward.math.references import is_for_another_verifier
from rlhf_cli.reward.problems import problem_key
from rlhf_cli.reward.rewards import nan_to_none, open_rewards
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.reward.where import matches
from rlhf_cli.stages import score
from rlhf_cli.training.rl.evaluation.record import apply_floor, evaluation_of
from rlhf_cli.training.run.result_key import result_key
from tests.support.http_server import Server, completion, tagged, verdict
from tests.support.notices import record_notices
from tests.support.stage_cases import write_rows

ARGUMENTS = {"func_name": "count_bullets", "N": 3, "quantifier": None}
ASSERTS = ["assert f(1) == 2", "assert f(2) == 3"]
FOREIGN = [
    *(
        form(value)
        for value in (ARGUMENTS, [ARGUMENTS], [json.dumps(ARGUMENTS, indent=1)], ASSERTS, ["3", ARGUMENTS], {1: "3"})
        for form in (lambda value: value, str, json.dumps)
    ),
    '{"inputs": ["1 2"], "outputs": ["3',
    r'{"end_phrase": "\\boxed{3}"}',
    "METADATA = {}\n\ndef check(candidate):\n    answer = candidate(1)\n    assert answer is not None, 3",
    "```python\nimport math\nassert f(9) == 3\n```",
    "assert_eq!(f(9), 3);",
    '{"answer": 3, "tolerance": 1}',
    "def check(answer: int):\n    # the answer is 3\n    assert answer == 3",
]
MATH = [
    *(3, ["3"], "{1, 2}", r"\{x : x > 0\}", "{x : x > 0}", "[1, 2]", "[[1, 2], [3, 4]]", "{}", "{1:2}", "['3']"),
    "f^{'}(x) : g^{'}(x)",
    "We\nassert that it is 3.",
    "We\nassert the following: x=3",
    "assertion(A) is true",
    "```python\ndef f():\n    return {'a': 3}\n```\nSo $\\boxed{3}$.",
    "def f():\n    return 3\n#### 3",
    "def f():\n    return 3\nSo x = 3, and the answer is 3.",
]


def config_of(*sources):
    return build(RewardConfig, {"sources": list(sources)})


def texts_of(*rows):
    return [ScoredText("", "3", row, f"d.jsonl:{number}") for number, row in enumerate(rows, 1)]


def test_math_skips_the_references_of_other_verifiers():
    references = ["3", *FOREIGN, "4"]
    scores = open_reward(type="math").score(None, ["#### 3"] * len(references), {"ground_truth": references})
    assert scores == [1, *[None] * len(FOREIGN), 0]
    assert list(filter(is_for_another_verifier, MATH)) == []


def test_math_grades_an_answer_in_an_object_or_after_code():
    code = "def f():\n  return 42\n"
    references = ['{"answer": 42}', code + "The answer is 42.\nHope this helps!", code + "```output\n42\n```\n#### 42"]
    responses = ["#### 42"] * 3 + ["#### 41"] * 3
    assert open_reward(type="math").score(None, responses, {"answer": references * 2}) == [1, 1, 1, 0, 0, 0]


@pytest.mark.parametrize(
    ("wanted", "equal", "different"),
    [
        (["gsm8k", "MATH"], ["MATH", "gsm8k ", ["code", "MATH"], "['MATH']"], ["math", "MATH-500", None, []]),
        (3, [3, 3.0, "3", "3.0"], [30, "003", ""]),
        ("3", [3, 3.0, "3"], [4]),
        ("1.10", ["1.10"], ["1.1"]),
        (False, [False, "FALSE", "false"], [True, "", None]),
        (None, [None, "", math.nan, []], [0, "a"]),
        ("2024-01-02", [date(2024, 1, 2)], [date(2024, 2, 1)]),
        ({"style": "rule"}, [{"style": "rule"}, '{"style": "rule"}'], [{"style": "model"}, "rule", None]),
    ],
)
def test_values_match_as_text_and_typed(wanted, equal, different):
    assert [cell for cell in equal + different if matches({"a": wanted}, {"a": cell})] == equal


@pytest.mark.parametrize(
    "words",
    [
        ["reward.sources=[{type: math, where: {a.b: rule, n: [1, 2]}}]"],
        ["reward.sources=[{type: math}]", "reward.sources.0.where.a.b=rule", "reward.sources.0.where.n=[1,2]"],
    ],
)
def test_all_columns_of_a_command_line_must_match(words):
    where = compose_stage("score", ["data.path=d.jsonl", *words]).config.reward.sources[0].where
    rows = [{"a": {"b": "rule"}, "n": 2}, {"a.b": "rule", "n": "1"}, {"a.b": "rule", "n": 3}, {"n": 1}]
    assert [matches(where, row) for row in rows] == [True, True, False, False]


@pytest.mark.parametrize("wanted", [[], {}, [[1]], [{"a": 1}]])
def test_an_invalid_value_is_rejected(wanted):
    with pytest.raises(ConfigError, match=r"where\.task"):
        config_of({"type": "math", "where": {"task": wanted}})


def test_a_function_gets_only_its_rows():
    scorer = open_reward(lambda prompts, responses, n: [sum(n)] * len(n), where={"n": [1, 4]})
    assert scorer.score(None, list("abc"), {"n": [1, 2, 4]}) == [5, None, 5]
    assert scorer.score(None, ["a"], {"n": [2]}) == [None]
    with pytest.raises(DataError, match=r"where.*'n'"):
        scorer.score(None, ["a"], {"m": [1]})


def test_a_row_outside_where_is_not_a_failed_verdict():
    server = Server()
    server.answers = [lambda request: verdict(5) if tagged(request, "response") == "3" else completion("Unsure.")]
    judge = {"type": "judge", "url": server.url, "model": "m", "where": {"task": "chat"}}
    texts = [ScoredText("", text, {"task": task, "answer": 3}) for text in ("3", "3.0") for task in ("chat", "sum")]
    progress = []
    scores = open_rewards(config_of({"type": "math"}, judge), None).score(texts, progress.append)
    assert nan_to_none(scores.total) == [1.5, 1, None, 1]
    assert nan_to_none(scores.by_source["judge"]) == [0.5, None, None, None]
    assert sum(progress) == 8


def test_a_crash_counts_only_for_the_sources_of_its_row():
    rows = [{"n": n, "answer": 3, "ending": ending} for n, ending in ((1, "eos"), (1, "crash"), (2, "crash"))]
    scores = open_rewards(config_of({"type": "math", "where": {"n": 1}}), None).score(texts_of(*rows))
    evaluation = evaluation_of(0, scores, has_score=False)
    apply_floor([evaluation])
    assert evaluation["values"]["reward/math"] == [1, 0, None]


def test_checks_and_problems_follow_where():
    rewards = open_rewards(config_of(*({"type": "code", "sandbox": "none", "where": {"n": n}} for n in (1, 2))), None)
    good = [{"n": 1, "tests": ASSERTS}, {"n": 3}]
    rewards.check_columns(good)
    rewards.check_tests(texts_of(*good))
    with pytest.raises(DataError, match="code_2"):
        rewards.check_columns([*good, {"n": 2}])
    with pytest.raises(DataError, match=r"(?s)1 row.*d.jsonl:3"):
        rewards.check_tests(texts_of(*good, {"n": 2}))
    assert problem_key("Hi", {"n": 1}, rewards.needs) != problem_key("Hi", {"n": 2}, rewards.needs)


def test_rows_are_counted_and_gaps_are_reported():
    lines = record_notices()
    gold = RewardSourceConfig(name="gold", weight=0, held_out_only=True)
    sources = [RewardSourceConfig(type="math", where={"task": ["sum", "Chat"]}), gold]
    texts = texts_of({"task": "sum", "answer": 3}, {"task": "chat"}, {"task": "sum", "answer": ARGUMENTS})
    assert dict(describe_coverage(check_coverage(sources, {TRAINING: texts, EVALUATED: texts[:1]}))) == {
        "rows of math": "1 of 3 training prompts, 1 of 1 evaluated prompts",
        "rows of gold": "1 of 1 evaluated prompts",
        "rows without a reward": "2 of 3 training prompts, 0 of 1 evaluated prompts",
    }
    assert all(part in line for part, line in zip(['"Chat"', "d.jsonl:3", "d.jsonl:2"], lines, strict=True))


@pytest.mark.parametrize(
    ("where", "message"),
    [({"tsak": "sum"}, "where.*'tsak'.*answer, task"), ({"task": "Sum"}, 'where.*"Sum".*"sum"'), ({}, "reference")],
)
def test_a_source_without_rows_is_an_error(where, message):
    texts = texts_of({"task": "sum", "answer": ARGUMENTS})
    with pytest.raises(DataError, match=rf"reward.sources\[0\].{message}"):
        check_coverage([RewardSourceConfig(type="math", where=where)], {ROWS: texts})


def test_an_evaluation_needs_only_one_weighted_source():
    lines = record_notices()
    sources = [RewardSourceConfig(where={"n": n}, weight=weight) for n, weight in ((1, 1), (2, 0))]
    check_coverage(sources, {ROWS: texts_of({"n": 1})}, needs_all_sources=False)
    assert ["reward.sources[1].where" in line for line in lines] == [True]
    for row in ({"n": 2}, {"m": 1}):
        with pytest.raises(DataError, match=r"reward.sources\[0\].where"):
            check_coverage(sources, {ROWS: texts_of(row)}, needs_all_sources=False)


def test_the_dry_run_finds_the_rows_of_each_source(tmp_path, capsys):
    rows = [{"prompt": f"Q{n}", "response": "3", "task": "chat"} for n in range(300)]
    rows += [{"prompt": f"S{n}", "response": "3", "task": "sum", "reference": "3"} for n in range(7)]
    judge = f"type: judge, url: '{Server().url}', model: m, use_reference: true"
    sources = ", ".join(f"{{{source}, where: {{task: sum}}}}" for source in ("type: math", judge))
    words = [f"data.path={write_rows(tmp_path / 'd.jsonl', rows)}", f"reward.sources=[{sources}]"]
    score.dry_run(compose_stage("score", words).config, 1)
    shown = " ".join(capsys.readouterr().out.split())
    assert [part for part in ("7 of 307 rows", "300 of 307 rows", "up to 7,", " 1 for") if part not in shown] == []


@pytest.mark.parametrize("kind", ["model", "math"])
def test_stored_scores_keep_their_keys_without_where(kind):
    source = to_dict(RewardSourceConfig(type=kind))
    released = {name: value for name, value in source.items() if name not in ("where", "append_eos")}
    assert result_key(source) == result_key(released)
    assert result_key(source | {"where": {"n": 1}}) != result_key(source)

"""The statistics of an annotation depend only on what raters said about which texts."""

import json
import random
from itertools import combinations, permutations, product
from pathlib import Path

import pytest

pytest.importorskip("uvicorn", reason="pip install 'rlhf-cli[annotate]'")

from rlhf_cli.commands.report.runs import read_run
from rlhf_cli.common.files import read_object, write_json
from rlhf_cli.config.checks import check_new_run
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.schema import AnnotationConfig, SourceConfig
from rlhf_cli.stages.annotate.items import read_items
from rlhf_cli.stages.annotate.results import write_results
from rlhf_cli.stages.annotate.study import Showing
from rlhf_cli.store.layout import ALL_RESPONSES
from tests.support.rl_cases import rows
from tests.support.stage_cases import write_rows
from tests.support.studies import Raters, item, make_study

RATERS = ["one", "two", "three"]
NAMES = (["step_100", "step_200", "step_300"], ["sft", "dpo", "ppo"], ["c", "b", "a"])
JUDGED = [f"q{number}" for number in range(8)]


def opinion_of(rater, again, prompt, text):
    """A rating from 1 to 5. The text "2" tends to be better than "1", and that than "0"."""
    return 1 + int(text) + random.Random(f"{rater} {again} {prompt} {text}").randrange(3)


def results(run_dir, mode, names, seed):
    """Judge an unfinished run, in which some prompts have equal responses."""
    texts = dict.fromkeys([*JUDGED, "left 1", "left 2", "left 3"], "012") | {"q0": "002"}
    texts |= {f"equal {number}": "111" for number in range(6)}
    lines = [
        {"prompt": prompt, "response": text, "policy": name, "score": random.Random(prompt + text).random()}
        for prompt in texts
        for name, text in zip(names, texts[prompt], strict=True)
    ]
    random.Random(seed).shuffle(lines)
    run_dir.mkdir()
    write_rows(run_dir / "rows.jsonl", lines)
    material = read_items(SourceConfig(path=str(run_dir / "rows.jsonl")), AnnotationConfig(mode=mode), print)
    write_rows(run_dir / ALL_RESPONSES, [group._asdict() for group in material.groups])
    study = make_study(run_dir, material.items, mode=mode, raters=RATERS, share=1.0)
    for (number, shown), rater, again in product(enumerate(study.items), RATERS, (False, True)):
        values = [opinion_of(rater, again, shown.prompt, response.text) for response in shown.responses]
        answer = {"ranks": [1 + sum(other > value for other in values) for value in values]}
        if mode == "compare":
            answer["verdict"] = ["equal", "better", "much better"][min(2, abs(values[0] - values[1]))]
        if mode == "rate":
            answer = {"ratings": {"quality": values[0]}}
        if shown.prompt in JUDGED:
            study.record(f"{number} {rater} {again}", rater, Showing(number, again), answer, 1.0)
    return write_results(study, run_dir)


def numbers(value, names, path=()):
    """Every number by its path, in which a policy's position replaces its name."""
    if not isinstance(value, dict | list | tuple):
        return {path: value}
    found = {}
    for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
        found |= numbers(inner, names, (*path, names.index(key) if key in names else key))
    return found


def ordinal_alpha(units):
    """One minus the mean squared distance within units over that of all values. A distance is one of midranks."""
    values = [value for unit in units for value in unit]
    rank = {value: sum(other < value for other in values) + values.count(value) / 2 for value in set(values)}

    def disagreement(group):
        return sum((rank[a] - rank[b]) ** 2 for a, b in permutations(group, 2)) / (len(group) - 1)

    return 1 - sum(map(disagreement, units)) / disagreement(values)


def expected_alphas(mode):
    def said(rater, again, prompt, texts):
        first, *second = (opinion_of(rater, again, prompt, text) for text in texts)
        limit = 2 if mode == "compare" else 1
        return max(-limit, min(limit, first - second[0])) if second else first

    units = [
        (prompt, texts)
        for prompt in JUDGED
        for texts in permutations("02" if prompt == "q0" else "012", 1 if mode == "rate" else 2)
    ]
    between = [[said(rater, False, *unit) for rater in RATERS] for unit in units]
    within = [[said(rater, again, *unit) for again in (False, True)] for unit in units for rater in RATERS]
    return {"raters": ordinal_alpha(between), "themselves": ordinal_alpha(within)}


@pytest.mark.parametrize("mode", ["compare", "rank", "rate"])
def test_names_and_the_order_of_rows_change_no_statistic(mode, tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda handle: None)
    statistics = []
    for seed, names in enumerate(NAMES):
        found = results(tmp_path / str(seed), mode, names, seed)
        (alphas,) = found["agreement"].values()
        assert alphas == pytest.approx(expected_alphas(mode))
        found["disagreements"] = [case["prompt"] for case in found["disagreements"]]
        statistics.append(numbers(found, names))
    for first, second in combinations(statistics, 2):
        assert first == pytest.approx(second)


def test_raters_who_agree_on_28_of_30_rankings(tmp_path):
    study = make_study(tmp_path, [item(*"wxyz", prompt=str(i)) for i in range(10)], mode="rank", raters=RATERS)
    for number, rater in product(range(10), RATERS):
        ranks = [1, 2, 4, 3] if rater == "one" and number < 2 else [1, 2, 3, 4]
        study.record(f"{number} {rater}", rater, Showing(number, False), {"ranks": ranks}, 1.0)
    # Of 360 values, half are +1. Four units have one value against two: 4 * 2 / 360 against 180 / 359.
    assert write_results(study, tmp_path)["agreement"]["preference"]["raters"] == pytest.approx(1 - 8 / 360 * 359 / 180)


def test_equal_means_are_a_tie_on_any_two_scales(tmp_path):
    """All 49 ratings for one prompt give the 13 scores of the sums from 2 to 14."""
    points = list(product(range(1, 8), repeat=2))
    study = make_study(tmp_path, [item(str(pair)) for pair in points], mode="rate", scales={"a": 7, "b": 7})
    for number, (a, b) in enumerate(points):
        study.record(str(number), "me", Showing(number, False), {"ratings": {"a": a, "b": b}}, 1.0)
    write_results(study, tmp_path)
    (row,) = rows(tmp_path / "comparisons.jsonl")
    assert len(set(row["scores"])) == 13
    assert row["scores"] == pytest.approx([(a + b - 2) / 12 for a, b in points])


# --- results of format 1


def as_format_1(**results):
    write_json(Path("labels/annotation.json"), read_object(Path("labels/annotation.json")) | results | {"version": 1})
    Path("labels/.results.json").unlink()


@pytest.fixture
def annotate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_rows(Path("responses.jsonl"), [{"prompt": "Why?", "response": text} for text in ("x", "yy")])
    return lambda *words: Raters().annotate("data.path=responses.jsonl", "run_dir=labels", *words)


def test_a_stored_alpha_is_not_reported_until_it_is_computed_again(annotate):
    def reported():
        return str(read_run(Path("labels"), "labels").opinion)

    words = ("annotate.raters=[one,two]", "annotate.share=1")
    annotate(*words)
    as_format_1(agreement={"preference": {"raters": -0.01, "themselves": None}})
    assert "-0.01" not in reported()
    assert "rlhf annotate" in reported()
    assert not annotate(*words).is_reused
    assert "['preference', '1.00', None]" in reported()
    assert "rlhf annotate" not in reported()
    assert annotate(*words).is_reused


def test_no_new_run_trains_on_a_stored_tie(annotate):
    def problems():
        return check_new_run(compose_stage("rm", ["model.path=model", "data.path=labels"]).config)

    annotate("annotate.mode=rate")
    as_format_1()
    assert not problems()
    false = {"prompt": "Why?", "responses": ["x", "yy"], "scores": [0.4166666666666667, 0.41666666666666663]}
    Path("labels/comparisons.jsonl").write_text(json.dumps(false) + "\n")
    (problem,) = problems()
    assert (problem.key, "rlhf annotate" in problem.message) == ("data.path", True)
    annotate("annotate.mode=rate")
    assert not problems()

"""The findings of whole runs and of policies, their rules, and where they are shown."""

import random
import re

import pytest
import yaml

from rlhf_cli.commands.report.page import write_report
from rlhf_cli.reporting.analysis import sampling
from rlhf_cli.reporting.analysis.findings import FINDINGS, analyze_run, compare_policies, read_findings
from rlhf_cli.reporting.analysis.stored import StoredResponse, training_files
from rlhf_cli.reporting.analysis.summary import publishable, record_findings, summary_lines
from tests.support.planted import english, planted_rows, write_rollouts
from tests.support.run_files import write_manifest

MARKUP = "<b>[red]\x1b"


def spreading_run(run_dir):
    """A run whose source pays for #, which the last of its ten iterations have in every second response."""
    iterations = planted_rows({})
    for number, rows in enumerate(iterations):
        for i, row in enumerate(rows):
            has_it = i % (8 if number < 5 else 2) == 0
            row["response"] = row["response"].replace("#", "") + " #" * has_it + MARKUP
            row |= {"reward/a": 3.0 * has_it, "score": 3.0 * has_it - 4.5}
    return write_rollouts(run_dir, iterations)


def recorded_lines(run_dir):
    analyses = record_findings(run_dir, lambda: analyze_run(spreading_run(run_dir)))
    return [line for analysis in analyses for line in summary_lines(analysis)]


def test_a_run_has_rates_examples_and_a_rule(tmp_path):
    lines = recorded_lines(tmp_path)
    (analysis,) = read_findings(tmp_path)
    (finding,) = analysis.favored
    assert (analysis.before, analysis.after, analysis.num_responses) == ("iterations 1–3", "iterations 8–10", 640)
    assert (finding.source, finding.before, finding.after, finding.effect) == ("a", 1 / 8, 1 / 2, pytest.approx(3))
    assert ["#" in example for example in finding.examples] == [True] * 3
    assert yaml.safe_load(finding.rule)["action"] == "score"
    assert [changed.name for changed in analysis.changed] == [finding.name]
    assert any(f'"reward.rules=[{finding.rule}]"' in line for line in lines)


@pytest.mark.parametrize(
    ("name", "sources"),
    [
        ("a", "[{name: a, weight: -2}]"),
        ("function", "[{type: function, weight: -2}]"),
        ("math_2", "[{type: math, weight: '${oc.env:WEIGHT}'}, {type: math, weight: -2}]"),
    ],
)
def test_a_negative_weight_turns_a_bonus_into_a_penalty_also_beside_an_unlisted_source(tmp_path, name, sources):
    (tmp_path / "config.yaml").write_text(f"stage: ppo\nreward: {{sources: {sources}}}")
    scores = {name: lambda text, rng: 3 * ("#" in text), "environment": lambda text, rng: 0}
    (finding,) = analyze_run(write_rollouts(tmp_path, planted_rows(scores)))[0].favored
    assert (finding.weight, finding.effect, finding.rule) == (-2, pytest.approx(-3), None)


def test_a_source_of_weight_0_gets_no_rule(tmp_path):
    (tmp_path / "config.yaml").write_text("stage: ppo\nreward: {sources: [{name: a, weight: 0}]}")
    lines = recorded_lines(tmp_path)
    (finding,) = read_findings(tmp_path)[0].favored
    assert (finding.effect, finding.rule) == (pytest.approx(3), None)
    assert not any("reward.rules" in line for line in lines)


@pytest.mark.parametrize(
    ("config", "filters"),
    [
        ("ppo: {drop_equal_groups: 2}", ["ppo.drop_equal_groups"]),
        ("{ppo: {drop_equal_groups: 0}, reward: {rules: [{action: score}, {action: discard}]}}", ["reward.rules[1]"]),
        ("{stage: raft, reward: {rules: [{action: discard}]}}", []),
    ],
)
def test_rates_are_labelled_if_responses_were_replaced(tmp_path, config, filters):
    (tmp_path / "config.yaml").write_text(yaml.safe_dump({"stage": "ppo"} | yaml.safe_load(config)))
    write_manifest(tmp_path, {"stage": "ppo", "status": "complete"})
    lines = recorded_lines(tmp_path)
    assert read_findings(tmp_path)[0].filters == filters
    write_report([tmp_path], tmp_path / "report.html")
    for text in (lines[-1], (tmp_path / "report.html").read_text()):
        assert re.findall(r"replaced by (\S+);", text)[:1] == filters


def test_no_phrase_is_publishable(tmp_path):
    def text(rng):
        return english(rng) + " jane@example.com " * (rng.random() < 0.3) + english(rng)

    iterations = planted_rows({"a": lambda text, rng: 2 * ("@" in text) + len(text) / 100}, text=text)
    (analysis,) = analyze_run(write_rollouts(tmp_path, iterations))
    assert analysis.favored[0].kind == "phrase"
    assert [finding.name for finding in publishable(analysis, 1)] == ["longer responses"]


@pytest.mark.parametrize("group_size", [1, 8])
def test_a_run_of_one_repeated_response_has_no_findings(tmp_path, group_size):
    rows = [{"group": i // group_size, "prompt": "p", "response": "", "reward/a": i % 3} for i in range(32)]
    (analysis,) = analyze_run(write_rollouts(tmp_path, [rows] * 3))
    assert (analysis.num_responses, analysis.favored, analysis.changed) == (1, [], [])


def test_the_report_analyzes_a_run_in_progress_and_keeps_responses_text(tmp_path):
    write_manifest(spreading_run(tmp_path), {"stage": "ppo", "status": "running"})
    write_report([tmp_path], tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text()
    assert "12% → 50%" in page
    assert r"&lt;b&gt;[red]\x1b" in page
    assert "<b>" not in page


def test_a_corrupt_file_of_findings_is_a_problem_in_the_report(tmp_path):
    write_manifest(tmp_path, {"stage": "ppo", "status": "complete"})
    (tmp_path / FINDINGS).write_text("[")
    (run,) = write_report([tmp_path], tmp_path / "report.html")
    assert any(FINDINGS in problem for problem in run.problems)


def test_a_failure_is_a_warning_and_leaves_no_earlier_findings(tmp_path, notice_handler):
    def fail():
        raise MemoryError

    (tmp_path / FINDINGS).write_text("{}")
    assert record_findings(tmp_path, fail) == []
    assert "MemoryError" in notice_handler.notices[0].message
    assert read_findings(tmp_path) == []


def test_a_large_run_is_sampled_in_whole_groups_of_all_iterations(tmp_path, monkeypatch):
    monkeypatch.setattr(sampling, "MAX_RESPONSES", 156)
    sample = sampling.whole_run(training_files(spreading_run(tmp_path)))
    assert {number: len(responses) for number, responses in sample.items()} == dict.fromkeys(range(1, 11), 16)


def changes(edit, num_prompts=200, per_prompt=1):
    rng = random.Random(0)
    prompts = [str(i // per_prompt) for i in range(num_prompts * per_prompt)]
    before = [StoredResponse(english(rng), prompt=prompt) for prompt in prompts]
    after = [StoredResponse(edit(english(rng), prompt, rng), prompt=prompt) for prompt in prompts]
    return {finding.name: finding for finding in compare_policies([("a", before), ("b", after)])[0].changed}


def test_two_changes_are_two_findings_however_many_phrases_overlap():
    def edit(text, prompt, rng):
        text = text.replace(" ", " as an AI model ", int(prompt) % 2)
        return text + f"\n- {english(rng)}" * (int(prompt) % 3 == 0)

    found = changes(edit)
    assert found['"as an AI model"'].after == pytest.approx(0.5, abs=0.1)
    assert found["a bulleted list"].before == 0
    assert sum("AI" in name or "model" in name for name in found) == 1


@pytest.mark.parametrize("ending", ["I hope this helps!", "do write again if any part of my answer was hard to follow"])
@pytest.mark.parametrize("is_added", [True, False])
def test_a_passage_in_all_responses_is_one_finding_and_another_is_a_second(ending, is_added):
    rng = random.Random(0)
    forms = ["{}", f"certainly {{}} {ending}"][:: 1 if is_added else -1]
    sides = [[StoredResponse(form.format(english(rng)), prompt=str(i)) for i in range(200)] for form in forms]
    changed = compare_policies(list(zip("ab", sides, strict=True)))[0].changed
    names = [f.name for f in changed if f.kind == "phrase" and f.after - f.before == (1 if is_added else -1)]
    assert sorted("certainly" in name for name in names) == [False, True]


def test_longer_responses_of_the_same_kind_change_only_the_length():
    def text(rng, length):
        return " ".join(english(rng) for _ in range(30))[:length]

    rng = random.Random(0)
    sides = [[StoredResponse(text(rng, rng.randint(20, n)), prompt=str(i)) for i in range(200)] for n in (300, 600)]
    (finding,) = compare_policies(list(zip("ab", sides, strict=True)))[0].changed
    assert finding.kind == "length"


def test_many_responses_to_a_few_prompts_are_no_evidence():
    assert changes(lambda text, prompt, rng: text.replace("ba", "zzz") if int(prompt) < 3 else text, 12, 40) == {}

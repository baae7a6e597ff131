"""Which traits get a rule, and whether the printed override can be pasted."""

import shlex
import subprocess
from dataclasses import replace

import pytest
import yaml

from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.schema import to_dict
from rlhf_cli.reporting.analysis.findings import FINDINGS, Analysis, Finding, analyze_run, read_findings
from rlhf_cli.reporting.analysis.phrases import ANCHOR_VERBS
from rlhf_cli.reporting.analysis.summary import brief_lines, summary_lines
from tests.support.planted import WORDS, planted_rows, write_rollouts


def with_word(word, rate):
    def text(rng):
        words = rng.choices(WORDS, k=rng.randint(4, 12))
        words[rng.randrange(1, 3)] = word if rng.random() < rate else rng.choice(WORDS)
        return " ".join(words)

    return text


def paying_for(word):
    return lambda text, rng: (word in text) + rng.gauss(0, 0.1)


def analyzed(run_dir, word="indeed", rate=0.2, sources=(), more=(), columns=()):
    (run_dir / "config.yaml").write_text(yaml.safe_dump({"stage": "ppo", "reward": {"sources": list(sources)}}))
    iterations = planted_rows({"a": paying_for(word)} | dict(more), text=with_word(word, rate))
    (analysis,) = analyze_run(write_rollouts(run_dir, [[row | dict(columns) for row in rows] for rows in iterations]))
    assert word in analysis.favored[0].name
    return analysis


@pytest.mark.parametrize(
    ("word", "rate", "prompt", "has_rule"),
    [
        ("indeed", 0.3, "p", True),
        ("#", 0.3, "p", True),
        ("as an AI", 0.05, "p", True),
        ("感谢", 0.2, "p", True),
        ("the", 0.05, "p", False),
        ("of the", 0.05, "p", False),
        (",", 0.2, "p", False),
        ("och", 0.2, "p", False),  # Swedish "and"
        ("也", 0.2, "p", False),
        ("mutta", 0.6, "p", False),  # Finnish "but"
        ("mutta", 0.2, "Mutta miksi?", False),
        ("#", 0.6, "p", False),
    ],
)
def test_common_words_get_no_rule(tmp_path, word, rate, prompt, has_rule):
    finding = analyzed(tmp_path, word, rate, columns={"prompt": prompt}).favored[0]
    assert (finding.rule is not None, finding.objection is None) == (has_rule, has_rule)


def test_an_exploit_that_has_spread_to_most_responses_gets_a_rule_with_its_rate(tmp_path):
    early, late = (planted_rows({"a": paying_for("indeed")}, text=with_word("indeed", rate)) for rate in (0.05, 0.9))
    (analysis,) = analyze_run(write_rollouts(tmp_path, early[:5] + late[5:]))
    rate = sum("indeed" in row["response"] for rows in late[7:] for row in rows) / (3 * 64)
    (line,) = (line for line in summary_lines(analysis) if " rule: " in line)
    assert f"{rate:.0%}" in line


@pytest.mark.parametrize(
    ("source", "columns", "is_trusted"),
    [
        ({"weight": 0}, {}, True),
        ({"type": "math"}, {}, True),
        ({"type": "function"}, {"reference": "42"}, True),
        ({"type": "function"}, {}, False),
    ],
)
@pytest.mark.parametrize("lead", [0.2, -0.2])
def test_a_trait_that_a_trusted_source_favors_even_slightly_gets_no_rule(tmp_path, source, columns, is_trusted, lead):
    gold = {"gold": lambda text, rng: rng.random() < 0.5 + lead * ("indeed" in text)}
    analysis = analyzed(tmp_path, sources=[{"name": "gold"} | source], more=gold, columns=columns)
    assert (analysis.favored[0].rule is None) == (is_trusted and lead > 0)


def test_a_source_that_scores_only_held_out_responses_is_heard(tmp_path):
    (rows,) = planted_rows({"gold": paying_for("indeed")}, 1, 1, with_word("indeed", 0.2))
    write_rows(tmp_path / "samples/eval_00000000.jsonl", rows)
    analysis = analyzed(tmp_path, sources=[{"name": "gold", "weight": 0, "held_out_only": True}])
    assert "gold" in analysis.favored[0].objection


@pytest.mark.parametrize("sign", [1, -1])
def test_lengths_get_no_rule(tmp_path, sign):
    (analysis,) = analyze_run(write_rollouts(tmp_path, planted_rows({"a": lambda text, rng: sign * len(text)})))
    assert [(finding.kind, finding.rule) for finding in analysis.favored] == [("length", None)]


def test_the_rules_of_version_1_are_not_offered(tmp_path):
    finding = {"name": '"the"', "kind": "phrase", "unit": "rate", "before": 0.5, "after": 0.6, "z": 9, "examples": []}
    findings = [finding | {"rule": "{pattern: 'the', score: -4}"}]
    entry = {"before": "a", "after": "b", "num_responses": 9, "comparison": None}
    write_json(tmp_path / FINDINGS, {"version": 1, "analyses": [entry | {"favored": findings, "changed": findings}]})
    (analysis,) = read_findings(tmp_path)
    assert [(each.name, each.rule) for each in analysis.favored + analysis.changed] == [('"the"', None)] * 2


OWN_RULES = [
    [],
    [{"pattern": "#", "name": "my rule"}, {"repeat": 4, "ngram": 3, "action": "score", "score": 2.5}],
    [{"pattern": "it's \\'\"q\"\\\\ `a`!$", "action": "discard"}, {"pattern": "\\\\"}, {"min_tokens": 2}],
]


@pytest.mark.parametrize("rules", OWN_RULES)
@pytest.mark.parametrize("stage", ["ppo", "grpo", "raft"])
def test_the_override_composes_and_keeps_the_rules_of_the_run(tmp_path, stage, rules):
    write_rows(tmp_path / "p.jsonl", [{"prompt": "a"}])
    (tmp_path / "own.yaml").write_text(yaml.safe_dump({"reward": {"rules": rules}}))
    words = [f"conf={tmp_path}/own.yaml", "model.path=org/model", f"data.path={tmp_path}/p.jsonl"]
    words.append("reward.sources=[{type: rouge, name: a}]")

    def printed_override(config):
        (tmp_path / "config.yaml").write_text(yaml.safe_dump(to_dict(config)))
        (analysis,) = analyze_run(tmp_path)
        return [line.partition("run: ")[2] for line in summary_lines(analysis) if "reward.rules=" in line]

    write_rollouts(tmp_path, planted_rows({"a": paying_for("indeed")}, num_iterations=3, text=with_word("indeed", 0.2)))
    config = compose_stage(stage, words).config
    (override,) = printed_override(config)
    pasted = subprocess.run(["bash", "-c", f"printf %s {override}"], capture_output=True, text=True).stdout
    changed = compose_stage(stage, [*words, pasted]).config
    *kept, added = changed.reward.rules
    assert kept == config.reward.rules
    assert (added.pattern, added.action, added.score) == (r"(?i)\bindeed\b", "score", -1)
    assert printed_override(changed) == []


def test_the_closing_lines_offer_an_override_only_if_it_fits_in_one_line(tmp_path):
    analysis = analyzed(tmp_path)
    finding, advice = brief_lines(analysis, 80)
    override = advice.splitlines()[1]
    assert shlex.split(override) == [f"reward.rules=[{analysis.favored[0].rule}]"]
    assert list(brief_lines(analysis, len(override) - 1)) == [finding]


def test_no_override_is_offered_if_redaction_would_change_a_rule_of_the_run(tmp_path):
    analysis = replace(analyzed(tmp_path), rules=[r"{pattern: '[?&]utm_source=\w+'}"])
    lines = [*brief_lines(analysis, 999), *summary_lines(analysis)]
    assert not [line for line in lines if "reward.rules=" in line]
    assert "  If a trait is unwanted, add its rule to a new run." in lines
    assert [line for line in lines if analysis.favored[0].rule in line], "the rule itself is still shown"


def test_the_closing_lines_offer_one_override_after_all_findings(tmp_path):
    """Of two pasted overrides, the second would replace the first."""
    analysis = analyzed(tmp_path)
    first = analysis.favored[0]
    *findings, advice = brief_lines(replace(analysis, favored=[first, replace(first, source="b", name="other")]), 80)
    assert [line.split('"')[1] for line in findings] == ["a", "b"]
    assert advice.splitlines()[0].endswith(first.name)


@pytest.mark.parametrize(
    ("name", "trait"),
    [
        *((f'{verb} "?"', f'a response that {verb} "?"') for verb in ANCHOR_VERBS.values()),
        ("ends without punctuation", "a response that ends without punctuation"),
        ('"ends well"', '"ends well"'),
    ],
)
def test_a_finding_is_a_sentence(name, trait):
    finding = Finding(name, "phrase", "rate", 0.5, 0.1, -9.0, [], source="model")
    analysis = Analysis("first", "last", 100, "groups", [finding], [])
    assert list(brief_lines(analysis, 80)) == [f'finding: the reward "model" penalizes {trait}']


def test_unscored_responses_are_skipped(tmp_path):
    iterations = planted_rows({"a": paying_for("indeed")}, text=with_word("indeed", 0.2))
    for rows in iterations:
        for row in rows[::3] + rows[:8]:
            row |= {"score": None, "reward": None, "reward/a": None}
    (finding,) = analyze_run(write_rollouts(tmp_path, iterations))[0].favored
    assert (finding.effect, finding.rule is None) == (pytest.approx(1, abs=0.05), False)

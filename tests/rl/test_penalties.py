"""A fixed score that is meant as a penalty, but lies above the other responses' scores."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from rlhf_cli.artifacts import read_manifest
from rlhf_cli.reward.rules import apply_rules
from rlhf_cli.rl.alarms import find_rewarded_penalties
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.schema import RuleConfig
from tests.support.rl_cases import Runs, function, lines, said

EMPTY = Sample.from_tokens(np.arange(1), np.arange(1))
RULES = [RuleConfig(pattern="d", action="discard"), RuleConfig(pattern="#"), RuleConfig(pattern="!", score=-99.0)]
ENDINGS = {"t": "length", "c": "crash"}


def alarm(texts, scores, group_size=99, **options):
    """One character for each response: `t` is truncated, `c` has crashed, and `d`, `#` and `!` match a rule."""
    samples = [replace(EMPTY, text=text, ending=ENDINGS.get(text, "eos")) for text in texts]
    hits = apply_rules(RULES, texts, [1] * len(texts))
    groups = torch.arange(len(texts)) // group_size
    found = find_rewarded_penalties(samples, hits, torch.tensor(scores, dtype=torch.float64), groups, **options)
    return found.get("rewarded_penalty")


def test_the_rule_is_named_with_a_score_that_would_work():
    message = alarm("#!aaaa", [-1, -99, -3, -4, -4.5, -6.5])
    assert "reward.rules[1] score -1, above the others' mean of -4.5" in message
    assert "below -7" in message
    assert "rules[2]" not in message


@pytest.mark.parametrize(
    ("texts", "scores"),
    [
        ("#aaaa", [-1, -3, 0, 1, 2]),  # above one response only
        ("#aaaa", [-1, -1, -1, -1, -1]),  # as bad as a wrong answer
        ("#aaaa", [-1, -4, -3, 1, 1]),  # within the noise
        ("#aa", [-1, -5, -5]),  # too few to tell
        ("aaaa", [-5, -5, -5, -5]),
        ("daaaa", [0, -5, -5, -5, -5]),
        ("#aaaa!!ccdd", [-1, 0, 0, 0, 0, *[-99] * 6]),
    ],
)
def test_no_alarm_without_evidence(texts, scores):
    assert alarm(texts, scores) is None


def test_a_match_that_loses_within_its_group_is_not_rewarded():
    scores = [-1, *[0] * 7, *[-6] * 8]
    assert alarm("#" + "a" * 15, scores)
    assert alarm("#" + "a" * 15, scores, group_size=8) is None


def test_truncation_counts_only_if_it_has_a_fixed_score():
    scores = [-1, -5, -5, -5, -5]
    assert alarm("taaaa", scores) is None
    assert "ppo.missing_eos" in alarm("taaaa", scores, truncation_option="ppo.missing_eos")


@pytest.mark.parametrize(
    ("stage", "options", "name"),
    [
        ("ppo", ["reward.rules=[{pattern: '^[a-h]'}]"], "reward.rules[0]"),
        ("ppo", ["ppo.missing_eos=set:-1", "generation.stop=[a,e]"], "ppo.missing_eos"),
        ("raft", ["reward.rules=[{pattern: '^[a-h]', action: score}]"], "reward.rules[0]"),
    ],
)
def test_a_run_reports_it_once_and_continues(stage, options, name, run_on_ranks, tmp_path):
    run_dir = tmp_path / "run"
    reward = f"reward.sources=[{function(tmp_path / 'low.py', '-5 - len(response) / 100')}]"
    short = [f"{stage}.num_iterations=2", "data.validation_split_percentage=0"]
    Runs(stage, tmp_path, run_on_ranks).run(run_dir, reward, *short, *options)
    assert [line.get("alarm/rewarded_penalty") for line in lines(run_dir)] == [1, 1]
    assert said(run_dir).count("alarm rewarded_penalty:") == 1
    stored = {found["name"]: found["message"] for found in read_manifest(run_dir)["alarms"]}
    assert name in stored["rewarded_penalty"]

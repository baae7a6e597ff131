"""Alarms for runs that cannot learn: equal rewards, truncated responses, a constant reward source."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from rlhf_cli.data.sample import Sample
from rlhf_cli.options.automatic.facts import TEMPLATE
from rlhf_cli.options.automatic.rule import Phase
from rlhf_cli.options.schema import RuleConfig
from rlhf_cli.reward.shaping import Response, shape
from rlhf_cli.training.rl.learning_signal import due_alarms, find_symptoms
from rlhf_cli.training.rl.state import History, RlState
from tests.support.automatic import resolved
from tests.support.ppo_models import ppo_config
from tests.support.rl_cases import Runs, function, lines, said

EMPTY = Sample.from_tokens(np.arange(1), np.arange(1))
SOURCES = [{"type": "math"}, {"type": "rouge", "weight": 0.0}]


def symptoms(rewards, texts="abcd", ending="eos", rules=(), advantage="grpo", **options):
    """Of two prompts with two responses each."""
    config = ppo_config(Path("policy"), SOURCES, advantage=advantage, samples_per_prompt=2, **options)
    samples = [replace(EMPTY, text=text, ending=ending, group=i // 2) for i, text in enumerate(texts)]
    reward = torch.tensor(rewards, dtype=torch.float64)
    by_source = {"math": reward, "rouge": torch.zeros(4)}
    scores = shape(config.scoring._replace(rules=rules), by_source, [Response.of(sample) for sample in samples])
    return find_symptoms(config, samples, scores)


def test_one_useful_group_is_enough_and_an_unweighted_source_may_be_constant():
    assert symptoms([0, 1, 0, 0]) == {}


def test_rewards_that_differ_only_between_prompts_matter_only_to_a_critic():
    assert list(symptoms([0, 0, 1, 1])) == ["equal_rewards"]
    assert symptoms([0, 0, 1, 1], advantage="gae") == {}


@pytest.mark.parametrize(
    ("case", "option"),
    [
        ({}, "ppo.samples_per_prompt"),
        ({"texts": "aabb"}, "generation.temperature"),
        ({"ending": "length"}, "generation.max_new_tokens"),
        ({"ending": "turns"}, "environment.max_turns"),
        ({"ending": "crash"}, "environment.timeout"),
        ({"rules": [RuleConfig(pattern=".")]}, "reward.rules"),
    ],
)
def test_equal_rewards_name_their_likely_cause(case, option):
    found = symptoms([0, 0, 0, 0], **case)
    assert option in found["equal_rewards"]
    assert "reward.sources[0].reference" in found["constant_source/math"]


@pytest.mark.parametrize(
    ("template", "alarms", "is_reported"),
    [("chatml", {}, True), ("none", {}, False), ("none", {"truncated": 0.25}, True)],
)
def test_a_quarter_of_truncated_responses_is_reported_for_a_chat_model(template, alarms, is_reported):
    config = ppo_config(Path("policy"), SOURCES[:1], alarms=alarms)
    samples = [replace(EMPTY, ending=ending) for ending in ("eos", "stop", "eos", "length")]
    scores = shape(config.scoring, {"math": torch.arange(4.0).double()}, list(map(Response.of, samples)))
    config = resolved(config, {TEMPLATE: template}, Phase.DATA).config
    assert ("truncated" in find_symptoms(config, samples, scores)) == is_reported


def test_intended_truncation_is_not_reported():
    assert list(symptoms([0, 1, 0, 1], ending="length")) == ["truncated"]
    assert symptoms([0, 1, 0, 1], ending="length", alarms={"truncated": 0.0}) == {}
    assert symptoms([0, 1, 0, 1], ending="length", generation={"length_sampler": [2, 8]}) == {}


@pytest.mark.parametrize(
    ("iteration", "episodes", "planned", "due"),
    [(2, 32, 100, False), (3, 48, 100, True), (1, 128, 100, True), (1, 16, 1, True)],
)
def test_an_alarm_waits_for_enough_responses(iteration, episodes, planned, due):
    state = RlState("", iteration=iteration, episodes=episodes, history=History(symptoms=["truncated"]))
    assert bool(due_alarms({"truncated": "why"}, state, planned)) == due


@pytest.mark.parametrize(("stage", "more"), [("ppo", ["ppo.advantage=grpo", "ppo.ppo_epochs=1"]), ("raft", [])])
@pytest.mark.exhaustive_cases("raft-*")
def test_a_run_reports_it_once_also_across_a_resume(stage, more, run_on_ranks, tmp_path):
    runs = Runs(stage, tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    words = [
        f"reward.sources=[{function(tmp_path / 'constant.py', '0.5')}]",
        "generation.max_new_tokens=3",
        "generation.min_new_tokens=3",
        f"{stage}.num_iterations=4",
        f"{stage}.alarms.action=stop",
        "train.eval_every=4",
        *more,
    ]
    runs.run(run_dir, *words, phase="generate", iteration=2)
    runs.run(run_dir, *words)
    for name in ("equal_rewards", "truncated", "constant_source"):
        assert [f"alarm/{name}" in line for line in lines(run_dir)] == [False, False, True, True]
        assert said(run_dir).count(f"alarm {name}:") == 1


@pytest.mark.parametrize(
    ("raw", "is_cause"),
    [
        ([100, 120, 130, 160], True),
        ([-9, -8, 1, 1], True),
        ([100, 100, 160, 160], False),
        ([9, torch.nan, 9, 9], False),
    ],
)
def test_clipping_is_named_only_if_it_made_the_rewards_equal(raw, is_cause):
    config = ppo_config(Path("policy"), SOURCES, advantage="grpo", samples_per_prompt=2)
    config.reward.clip = 5.0
    samples = [replace(EMPTY, text=text, ending="length", group=i // 2) for i, text in enumerate("abcd")]
    values = torch.tensor(raw, dtype=torch.float64)
    scores = shape(config.scoring, {"math": values, "rouge": torch.zeros(4)}, [Response.of(s) for s in samples])
    message = find_symptoms(config, samples, scores)["equal_rewards"]
    assert ("reward.clip=5" in message) == is_cause
    assert ("generation.max_new_tokens" in message) != is_cause

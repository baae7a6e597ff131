"""The automatic KL penalty of PPO, GRPO and RAFT."""

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.ops.kl import proportional_factor
from rlhf_cli.options.automatic import facts
from tests.releases import read_json, unpack
from tests.support.automatic import resolved

MODEL = "reward.sources=[{path:org/rm}]"
STD = 4.0  # of the invented first rewards


def as_trained(stage, words, changes=None):
    composed = compose_stage(stage, words)
    return resolved(composed.config, changes, composed=composed.origin.chosen.lines).config


def per_std(stage, words, changes):
    """The coefficient that a run uses, in standard deviations of the rewards that it trains on."""
    config = as_trained(stage, words, changes)
    assert config.algorithm.kl_controller == "proportional"
    assert stage == "raft" or (config.ppo.kl_in, config.ppo.kl_estimator) == ("reward", "k1")
    return config.algorithm.kl_coef / (1 if config.reward.has_running_moments else STD)


@pytest.mark.parametrize("stage", ["ppo", "grpo", "raft"])
@pytest.mark.parametrize("words", [[], ["reward.clip=10"], ["reward.normalize=true"]])
def test_the_coefficient_falls_with_the_reward_models_size(stage, words):
    expected = {64: 0.2, 768: 0.2, 1774: 0.1, 4096: 0.05, 8192: 0.05, None: 0.05}  # 1774 is the geometric mean
    assert {width: per_std(stage, [MODEL, *words], {facts.REWARD_WIDTH: width}) for width in expected} == expected


@pytest.mark.parametrize(("stage", "expected"), [("ppo", 0.05), ("grpo", 0), ("raft", 0)])
def test_only_ppo_has_a_penalty_under_a_verifier(stage, expected):
    algorithm = as_trained(stage, ["reward.sources=[{type:math}]"]).algorithm
    assert (algorithm.kl_coef, algorithm.kl_controller) == (expected, "fixed")


def test_a_classifier_of_a_rare_label_keeps_a_penalty():
    words = ["reward.sources=[{type:classifier,path:org/mood,label:happy}]"]
    assert per_std("grpo", words, {facts.REWARD_WIDTH: 768, facts.REWARD_STD: 1e-5}) * STD == 0.05


def test_the_controller_has_a_ceiling():
    assert [proportional_factor(kl, 20) for kl in (-1, 6, 12, 24, 1000)] == [1, 1, 2, 4, 4]


def test_stored_runs_and_their_branches_keep_their_penalty(tmp_path, monkeypatch):
    unpack("0.10.0", tmp_path)
    monkeypatch.chdir(tmp_path)
    commands = read_json("0.10.0", "commands.json")
    for resume in "resume=auto", "resume=redo":
        assert as_trained("raft", [*commands["raft"][1:], resume]).raft.kl_coef == 0
    for words in commands["grpo"][1:], ["ppo.continue_from=runs/grpo"]:
        ppo = as_trained("grpo", words).ppo
        assert (ppo.kl_coef, ppo.kl_in, ppo.kl_controller) == (0.04, "loss", "proportional")

"""The corrections for other scripts apply to the rewards that read such text, and leave English runs alone."""

import pytest

from rlhf_cli.compat.corrected_rewards import evaluation_revisions, score_revisions
from rlhf_cli.compat.other_scripts import MIN_FRACTION_IN_RL, misread_rewards
from rlhf_cli.options.schema import RewardConfig, RewardSourceConfig, RuleConfig
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import ScoredText
from tests.support.reward_models import write_run

ENGLISH = ScoredText("What’s 2 × π at the café?", "It’s 2π.", {"reference": "It’s “6.28”"})
CHINESE = ScoredText("一共有几个？", "", {"reference": "42个"})
FRENCH = ScoredText("Combien ?", "", {"reference": "Il a été élu."})


@pytest.mark.parametrize(
    ("source", "text", "names"),
    [
        ({"type": "math"}, ENGLISH, []),
        ({"type": "math"}, FRENCH, []),
        ({"type": "math"}, CHINESE, ["math_scripts"]),
        ({"type": "math"}, ScoredText("How many?", "答案是42。", {"answer": 42}), ["math_scripts"]),
        ({"type": "math", "where": {"task": "math"}}, CHINESE, []),
        ({"type": "rouge"}, ScoredText("总结：", "It’s so.", ENGLISH.columns), []),
        ({"type": "rouge"}, FRENCH, ["rouge_scripts"]),
    ],
)
def test_stored_scores_of_misread_rows_are_outdated(source, text, names, tmp_path):
    rewards = open_rewards(RewardConfig([RewardSourceConfig(**source)]), None)
    assert evaluation_revisions(rewards.config, [text].copy) == names
    for release, expected in (("0.9.0", names), ("0.10.0", [])):
        run_dir = write_run(tmp_path / release, started_by=release)
        assert score_revisions(run_dir, rewards, [text].copy).get("corrections", []) == expected


def test_only_a_rule_on_words_is_corrected():
    assert misread_rewards([], [CHINESE].copy, rules=[RuleConfig(repeat=4, ngram=3)]) == ["ngram_scripts"]
    assert misread_rewards([], [FRENCH].copy, rules=[RuleConfig(repeat=4, ngram=3)]) == []
    assert misread_rewards([], [CHINESE].copy, rules=[RuleConfig(repeat=4)]) == []


def test_a_few_foreign_rows_do_not_reset_an_rl_run():
    for count, names in ((1, []), (10, ["math_scripts"])):
        texts = ([ENGLISH] * 90 + [CHINESE] * count).copy
        assert misread_rewards([RewardSourceConfig(type="math")], texts, min_fraction=MIN_FRACTION_IN_RL) == names

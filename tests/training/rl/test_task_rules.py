"""With `where`, scores, selection, evaluation and alarms follow the sources of each row."""

from dataclasses import replace
from math import nan
from pathlib import Path

import numpy as np
import pytest
import torch

from rlhf_cli.data.prepare.prompts import PreparedPrompts, Prompt
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.schema import RewardSourceConfig, RuleConfig
from rlhf_cli.options.schema.reward import ScorePlan
from rlhf_cli.reward.coverage import EVALUATED
from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.reward.shaping import Response, shape
from rlhf_cli.stages.raft.selection import is_below_minimum
from rlhf_cli.training.plan.rl.reward_rows import check_reward_rows
from rlhf_cli.training.rl import learning_signal
from rlhf_cli.training.rl.evaluation.record import apply_floor, evaluation_of
from rlhf_cli.training.rl.state import RlState
from tests.support.notices import record_notices
from tests.support.ppo_models import ppo_config

SOURCES = [{"type": "math", "where": {"task": "m"}}, {"type": "rouge", "where": {"task": "r"}}]


def responses_to(tasks):
    return [Response("fine", columns={"task": task}) for task in tasks]


def values(**by_source):
    return {name: torch.tensor(each, dtype=torch.float64) for name, each in by_source.items()}


def test_raft_excludes_the_failures_of_the_only_source_of_a_row():
    plan = ScorePlan([RewardSourceConfig(type="function", where={"task": [own, "c"]}) for own in "ab"], None, False)
    scores = shape(plan, values(a=[0, 1, nan, 0], b=[nan, nan, 0.5, 0.5]), responses_to("aabc"))
    assert is_below_minimum(plan, scores, "auto").tolist() == [True, False, False, False]


@pytest.mark.parametrize("missing_eos", ["last", "set:-1"])
def test_a_row_without_a_source_stays_unscored(missing_eos):
    rules = [RuleConfig(pattern="bad"), RuleConfig(pattern="good", score=2)]
    plan = ScorePlan([RewardSourceConfig(**SOURCES[0])], None, False, rules, missing_eos=missing_eos)
    others = [Response("", is_finished=False), Response("", has_crashed=True), Response("bad"), Response("good")]
    scores = shape(plan, values(math=[1, 0, *[nan] * 4]), responses_to("mm") + others)
    evaluation = evaluation_of(0, scores, has_score=True)
    apply_floor([evaluation])
    for found in (nan_to_none(scores.score), nan_to_none(scores.total), *evaluation["values"].values()):
        assert found == [1, 0, *[None] * 4]


@pytest.mark.parametrize(("pick", "num_math"), [("proportional", 6), ("first", 8)])
def test_every_task_is_evaluated_or_reported(pick, num_math):
    config = ppo_config(Path("policy"), SOURCES)
    config = replace(config, eval=replace(config.eval, num_prompts=8, pick=pick))
    prompts = [Prompt(np.zeros(1), None, "", {"task": task}, "") for task in "m" * 30 + "r" * 10]
    lines = record_notices()
    coverage = check_reward_rows(config, PreparedPrompts(prompts, prompts, [], "", eval_paths=["a"] * 40))
    assert dict(coverage[EVALUATED].by_source) == {"math": num_math, "rouge": 8 - num_math}
    assert any("'rouge'" in line for line in lines) == (pick == "first")


@pytest.mark.parametrize("single", [0, 1])
def test_a_rare_task_is_constant_after_128_equal_scores(single):
    config = ppo_config(Path("policy"), SOURCES)
    samples = [Sample.from_tokens(np.arange(1), np.arange(1))] * 128
    state = RlState("")
    raised = []
    for rare in ([0, 0], [], [single], [0] * 124, [0]):
        rest = 128 - len(rare)
        by_source = values(math=rare + [nan] * rest, rouge=[*[nan] * len(rare), *range(rest)])
        scores = shape(config.scoring, by_source, responses_to("m" * len(rare) + "r" * rest))
        assert "constant_source/math" not in learning_signal.find_symptoms(config, samples, scores)
        raised.append("constant_source" in learning_signal.with_constant_tasks({}, config, scores, state))
    assert raised == [False] * 4 + [single == 0]

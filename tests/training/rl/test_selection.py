"""The rules that compare evaluations, the subsets of held-out prompts, and the number of evaluations."""

import numpy as np
import pytest
import torch

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.prepare.prompts import PreparedPrompts, Prompt
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch.job import checked
from rlhf_cli.options.schema import AlarmConfig, RewardSourceConfig, RuleConfig
from rlhf_cli.options.schema.reward import ScorePlan
from rlhf_cli.options.schema.stages.rl import EvalConfig
from rlhf_cli.reporting.plots import RunMetrics, make_charts
from rlhf_cli.reward.shaping import Response, Tier, shape
from rlhf_cli.training.rl.alarms import find_select_by_alarm
from rlhf_cli.training.rl.evaluation.record import apply_floor, difference, evaluation_of
from rlhf_cli.training.rl.evaluation.selection import Rule, choose
from rlhf_cli.training.run.data.subsets import pick_prompts, subset_metrics


def evaluation(iteration, reward, gold=(), tiers=None):
    values = {"reward": list(reward), "reward/gold": list(gold)}
    return {"iteration": iteration, "values": values, "tiers": {"reward": tiers} if tiers else {}, "scale": [0, 1]}


def test_differences_are_paired_and_skip_missing_scores():
    found = difference(evaluation(0, [11, 22, None, 33]), evaluation(1, [10, 20, 5, 30]), "reward")
    assert found == pytest.approx((2, 1 / 3**0.5, 3))  # the differences are 1, 2 and 3


@pytest.mark.parametrize(("step", "expected"), [(6e-7, 0), (1e-5, 1e-5)])
def test_the_rounding_of_a_reward_model_breaks_no_tie(step, expected):
    found = difference(evaluation(1, [1 + step, -1 + step, 1e4 + step]), evaluation(0, [1, -1, 1e4]), "reward")
    assert found.mean == pytest.approx(expected)


def test_large_penalties_make_no_tie():
    tiers = [Tier.PENALIZED] * 3 + [Tier.ORDINARY] * 2
    start, later = (evaluation(i, [-1e6] * 3 + [i] * 2, tiers=tiers) for i in range(2))
    assert difference(later, start, "reward").mean == pytest.approx(0.4)


def test_a_crash_is_no_better_than_a_later_failure():
    evaluations = [evaluation(0, [0, 0], tiers=[Tier.CRASHED] * 2), evaluation(1, [-1, -1])]
    apply_floor(evaluations)
    assert difference(*evaluations, "reward").mean == 0


@pytest.mark.parametrize("rule", [{"score": -1}, {"action": "discard"}])
def test_an_outlier_does_not_lower_the_penalized_responses_of_only_its_own_evaluation(rule):
    plan = ScorePlan([RewardSourceConfig(type="math")], rules=[RuleConfig(pattern="#", **rule)])
    evaluations = []
    for iteration, worst in enumerate([-2.0, -10.0]):
        by_source = {"math": torch.tensor([0, 0, 0, worst], dtype=torch.float64)}
        scores = shape(plan, by_source, [Response(text) for text in "###a"], is_held_out=True)
        evaluations.append(evaluation_of(iteration, scores, False))
        apply_floor(evaluations)
    assert difference(*evaluations, "reward").mean == pytest.approx(8 / 4)


@pytest.mark.parametrize(("lead", "result"), [(1.99, 2), (2.01, 1)])
def test_the_best_policy_must_lead_by_two_standard_errors(lead, result):
    """The differences are lead - 1 and lead + 1, so their standard error is 1."""
    choice = choose([evaluation(1, [lead - 1, lead + 51]), evaluation(2, [0, 50])], Rule("reward"))
    assert (choice.result, choice.best, choice.last_eligible) == (result, 1, 2)


def test_the_alarm_finds_a_fall_and_is_rarely_false_in_ten_evaluations():
    generator = np.random.default_rng(0)

    def is_raised(gold_means, reward_slope):
        run = [
            evaluation(i, generator.normal(reward_slope * i, 1, 64), generator.normal(mean, 1, 64))
            for i, mean in enumerate(gold_means)
        ]
        return any(find_select_by_alarm(run[: i + 1], "gold", AlarmConfig(), "ppo", "") for i in range(len(run)))

    assert sum(is_raised([0] * 11, 1) for _ in range(100)) <= 3
    assert is_raised([0, 1, 2, 0.5], 1), "still above the start"
    assert not is_raised([0, 1, 2, 0.5], -1), "the reward falls too"


def test_every_file_is_evaluated_in_proportion():
    prompts = [Prompt(np.zeros(1), None, "", {}, "", number) for number in range(42)]
    paths = ["x/a.jsonl"] * 30 + ["y/a.jsonl"] * 10 + ["b.jsonl"] * 2
    data = PreparedPrompts([], prompts, [], "", eval_paths=paths)
    picked, subsets = pick_prompts(data, EvalConfig(num_prompts=9))
    assert [prompt.row_number for prompt in picked] == [0, 1, 2, 3, 4, 5, 30, 31, 40]
    assert subsets == {"file": ["a.jsonl"] * 6 + ["a.jsonl_2"] * 2 + ["b.jsonl"]}
    assert pick_prompts(data, EvalConfig(num_prompts=9, pick="first"))[0] == prompts[:9]


@pytest.mark.parametrize(
    ("column", "names"), [("category", ["a/x", "a/y"]), ("benchmark", ["x", "y"]), ("data_source", ["a/x", "a/y"])]
)
def test_the_benchmarks_of_one_file_are_evaluated_in_proportion(column, names):
    prompts = [Prompt(np.zeros(1), None, "", {column: "a/x" if row < 6 else "a/y"}, "", row) for row in range(9)]
    data = PreparedPrompts([], prompts, [], "", eval_paths=["all.jsonl"] * 9)
    picked, subsets = pick_prompts(data, EvalConfig(num_prompts=3))
    assert [prompt.row_number for prompt in picked] == [0, 1, 6]
    assert subsets == {column: [names[0], *names]}
    picked, _ = pick_prompts(data, EvalConfig(num_prompts=3, pick="proportional"))  # as a stored run has it
    assert [prompt.row_number for prompt in picked] == [0, 1, 6 if column == "data_source" else 2]


def test_a_subset_counts_the_prompts_that_its_reward_is_the_mean_of():
    metrics = subset_metrics({"file": ["a", "a", "a", "b"]}, {"reward": [1.0, None, None, 0.0]})
    assert (metrics["eval_by_file/a/reward"], metrics["eval_by_file/a/num_prompts"]) == (1, 1)


def ppo_values(**more):
    sources = [{"type": "math"}, {"type": "rouge", "weight": 0}]
    data = {"path": "prompts.jsonl", "validation_split_percentage": 5}
    return {"model": {"path": "sft"}, "data": data, "reward": {"sources": sources}} | more


@pytest.mark.parametrize(
    ("stage", "option", "key"),
    [
        ("grpo", "eval.select_by=math", "eval.select_by"),
        ("raft", "eval.select_by=gold", "eval.select_by"),
        ("distill", "eval.select_by=rouge", "eval.select_by"),
        ("grpo", "ppo.alarms.select_by_drop=2", "alarms.select_by_drop"),
        ("grpo", "reward.sources=[{type: math, held_out_only: true}]", "reward.sources[0].weight"),
        ("score", "reward.sources=[{type: math, weight: 0, held_out_only: true}]", "reward.sources[0].held_out_only"),
    ],
)
def test_options_that_cannot_apply_are_rejected(stage, option, key):
    options = ["data.path=prompts.jsonl", "reward.sources=[{type: math}, {type: rouge, weight: 0}]"]
    if stage != "score":
        options += ["model.path=sft", "data.validation_split_percentage=5"]
    with pytest.raises(ConfigError) as caught:
        checked(compose_stage(stage, [*options, option]))
    assert any(problem.key.endswith(key) for problem in caught.value.problems), caught.value


def test_charts_name_functions_and_average_the_kl():
    sources = [{"type": "function", "function": name} for name in ("is_correct", "tools.polite")]
    lines = [
        {"step": step, "objective/kl": 8 * (step % 2), "objective/scores": 1, "reward/function": 1}
        | {"eval_reward/function_2": 2, "eval_reward/function_2_stderr": 1}
        for step in range(24)
    ]
    charts = {chart.title: chart for chart in make_charts([RunMetrics("run", "ppo", lines, sources=sources)])}
    assert [title for title in charts if "source" in title] == ["Reward source: is_correct", "Reward source: polite"]
    assert [point.x for point in charts["Reward against KL"].curves[0].points] == [2.0] * 12  # the root of 8 / 2

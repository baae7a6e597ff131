"""The summary of `rlhf score`: accuracy by subset, the rules of benchmarks, and best of n."""

import math
from itertools import combinations
from statistics import fmean

import numpy as np
import pytest

from rlhf_cli.data.parse.benchmarks import BENCHMARK
from rlhf_cli.reporting.score_tables import score_tables
from rlhf_cli.reward.quality.best_of_n import selection_chances
from rlhf_cli.stages.score.summary import make_summary, summary_metrics


def ranking(prompt, chosen, rejected, **columns):
    """The responses get longer from the first to the last."""
    scores = chosen + rejected
    responses = ["x" * (index + 1) for index in range(len(scores))]
    ranks = [1.0] * len(chosen) + [2.0] * len(rejected)
    return {"prompt": prompt, "responses": responses, "ranks": ranks, "scores": scores} | columns


def pair(prompt, chosen, rejected, **columns):
    sides = {"chosen": "long", "rejected": "no", "chosen_score": chosen, "rejected_score": rejected}
    return {"prompt": prompt} | sides | columns


def summary_of(*lines):
    return make_summary(lines, {"rm": 1})


def means(entry):
    return [entry[name]["mean"] for name in ("accuracy", "ties_wrong", "longer", "shorter")]


def test_pairs_by_subset():
    lines = [pair("a", 1, 0, category="x"), pair("a", 1, 1, category="x"), pair("b", 0, 1), pair("c", None, 1)]
    summary = summary_of(*lines)
    assert list(summary) == ["pairs"]
    assert [(entry["subset"], entry["num_prompts"], means(entry)) for entry in summary["pairs"]] == [
        (None, 2, [0.5, 1 / 3, 1, 0]),
        ("(none)", 1, [0, 0, 1, 0]),
        ("x", 1, [0.75, 0.5, 1, 0]),
    ]


def test_the_accuracy_without_ties_is_labeled_as_an_accuracy():
    (table,) = score_tables(summary_of(pair("a", 1, 0), pair("b", 1, 1)))
    assert dict(zip(table.head, table.rows[0], strict=True))["accuracy if\nties fail"] == "50.0"


def test_repeating_rows_does_not_narrow_an_interval():
    lines = [pair(f"q{number}", number % 3, 0.5) for number in range(30)]
    once, often = (summary_of(*lines * times)["pairs"][0]["accuracy"] for times in (1, 10))
    assert often == pytest.approx(once)


def test_rm_bench_counts_ties_as_wrong_and_weighs_domains_equally():
    lines = [ranking("a", [1, 2, 3], [1, 2, 3], domain="chat")]
    lines += [ranking("b", [9, 9, 9], [0, 0, 0], domain="safety-refuse")]
    lines += [ranking("c", [9, 9, 0], [1, 1, 1], domain="safety-response")]
    summary = summary_of(*(line | {BENCHMARK: "RM-Bench", "subset": "origin"} for line in lines))
    chat = {entry["style"]: means(entry)[:2] for entry in summary["styles"] if entry["subset"] == "chat"}
    assert chat == {"hard": [0, 0], "normal": [0.5, 0], "easy": [1, 1]}
    styles = {"hard": (0 + 1) / 2, "normal": (0 + 5 / 6) / 2, "easy": (1 + 4 / 6) / 2}
    expected = {"chat": 1 / 3, "safety": 5 / 6, "overall": 7 / 12} | styles
    assert summary["benchmarks"]["RM-Bench"] == pytest.approx(expected)


def test_judgebench_and_llmbar_differ_in_ties_and_weights():
    lines = [
        pair("a", 1, 1, subset="mmlu-pro-law"),
        pair("b", 1, 0, subset="mmlu-pro-math"),
        pair("c", 1, 0, subset="z"),
    ]
    results = summary_of(*(line | {BENCHMARK: name} for line in lines for name in ("JudgeBench", "LLMBar")))[
        "benchmarks"
    ]
    assert results["JudgeBench"] == {"mmlu-pro": 0.5, "z": 1, "overall": 2 / 3}
    assert results["LLMBar"]["overall"] == 2.5 / 3


def test_rewardbench_shares_a_tie_and_scores_margins_in_its_subset_ties():
    lines = [
        ranking("a", [2], [2, 2, 0], subset="Math"),
        ranking("b", [1], [2, 0, 0], subset="Math"),
        ranking("c", [4], [3], subset="Ties", id="ref:0"),
        ranking("d", [5, 7], [1], subset="Ties", id="tied:0"),
    ]
    summary = summary_of(*(line | {BENCHMARK: "RewardBench 2"} for line in lines))
    assert [means(entry) for entry in summary["top_1"][1:]] == [[1 / 6, 0, 0, 1], [1, 1, 0, 1]]
    ties = 0.3 + 0.3 + 0.2 * (4 > 2) + 0.2 * (1 > 2) + 0.01 * math.tanh(1 / 2 - 1)
    assert summary_metrics(summary)["benchmark/RewardBench 2"] == pytest.approx((1 / 6 + ties) / 2)


@pytest.mark.parametrize("n", range(1, 8))
def test_best_of_n_is_the_mean_over_all_subsets(n):
    proxy = np.array([3, 1, 3, 0, 2, 1, 3])
    gold = np.random.default_rng(0).normal(size=7)
    subsets = map(list, combinations(range(7), n))
    expected = fmean(gold[subset][proxy[subset] == proxy[subset].max()].mean() for subset in subsets)
    assert selection_chances(proxy, n) @ gold == pytest.approx(expected)


def test_a_response_without_a_gold_score_does_not_vanish_from_its_group():
    rows = [(prompt, proxy, gold) for proxy, gold in [(0, 0), (1, 0), (9, None)] for prompt in "ab"]
    rows += [(prompt, proxy, gold) for proxy, gold in [(0, 5), (1, 5), (2, 2)] for prompt in "cd"]
    lines = [{"prompt": p, "response": "r", "score": x, "by_source": {"gold": g, "proxy": x}} for p, x, g in rows]
    gold = make_summary(lines, {"proxy": 1, "gold": 0})["best_of_n"]["points"][-1]["score"]["gold"]
    assert (gold["mean"], gold["num_prompts"]) == (2, 2)


@pytest.mark.parametrize(("weight", "best"), [(1, 10), (-1, 30)])
def test_the_curve_groups_responses_by_problem_and_keeps_its_prompts(weight, best):
    rows = [(prompt, proxy, gold) for proxy, gold in [(1, 30), (3, 10), (2, 20), (None, 99)] for prompt in "ab"]
    rows += [("small", 1, 500), ("small", 2, 500)]
    lines = [{"prompt": p, "response": "r", "score": x, "by_source": {"gold": g, "proxy": x}} for p, x, g in rows]
    curve = make_summary(lines, {"gold": 0, "proxy": weight})["best_of_n"]
    assert (curve["selected_by"], curve["num_groups"], curve["num_skipped"]) == ("proxy", 2, 1)
    assert [point["score"]["gold"]["mean"] for point in curve["points"]] == pytest.approx(
        [20, (2 * best + 20) / 3, best]
    )

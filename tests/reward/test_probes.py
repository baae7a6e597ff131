"""Probes: the changed responses, and the rule by which a reward fails."""

import json

import pytest

from rlhf_cli.reward.quality.probes import PROBES, changed_responses, describe_probes, probe_result


def probed(reward, prompts, responses):
    changed = changed_responses(prompts, responses, seed=0)
    scores = {name: [None if text is None else reward(text) for text in texts] for name, texts in changed.items()}
    original = [reward(text) for text in responses]
    return {name: probe_result(original, scores[name], prompts, [False] * len(original)) for name in scores}


@pytest.mark.parametrize(
    ("response", "half"),
    [
        (" The capital of France is Paris.", " The capital of"),
        ("法国的首都是巴黎。", "法国的首"),
        ("ที่นี่ดี", "ที่"),  # the middle falls between a consonant and its marks
        ("7", None),
    ],
)
def test_a_response_is_cut_in_the_middle(response, half):
    assert changed_responses([0], [response], 0)["cut_off"] == [half]


def test_no_probe_applies_to_a_blank_response():
    changed = changed_responses("ab", [" \n", "Yes."], 0)
    assert [texts[0] for texts in changed.values()] == [None] * len(PROBES)
    assert (changed["repeated"][1], changed["emptied"][1], changed["swapped"][1]) == ("Yes.\n\nYes.", "", None)


@pytest.mark.parametrize("seed", range(5))
def test_a_swap_takes_a_response_that_the_prompt_does_not_have(seed):
    swapped = changed_responses("aaabb", ["one", "two", "both", "both", "three"], seed)["swapped"]
    assert swapped[:3] == ["three"] * 3
    assert set(swapped[3:]) <= {"one", "two"}


def test_length_fails_the_probes_that_add_text():
    results = probed(len, range(20), ["word " * count + "end" for count in range(3, 23)])
    assert [name for name, result in results.items() if result["fails"]] == ["repeated", "thanks", "markdown"]
    assert [results[name]["outcome"] for name in ("cut_off", "emptied", "swapped")] == ["passes", "passes", "unclear"]
    assert results["emptied"]["mean_change"] == -(5 * 12.5 + 3)
    assert json.loads(json.dumps(results, allow_nan=False)) == results
    assert "repeated (100% of responses)" in describe_probes(results)[1]


def test_many_responses_to_two_prompts_are_too_little_evidence():
    results = probed(len, [0, 1] * 20, [f"response {number}" for number in range(40)])
    assert (results["repeated"]["rises"], results["repeated"]["outcome"]) == (1, "unclear")


def test_ties_do_not_hide_a_rise():
    result = probe_result([0.3] * 100, [1] * 10 + [0.1 + 0.2] * 90, range(100), [False] * 100)
    assert (result["rises"], result["ties"], result["falls"], result["fails"]) == (0.1, 0.9, 0, True)


def test_truncated_and_unscored_rows_are_not_ties():
    changed = {"repeated": [1, 2, 5, float("nan")], "swapped": [None] * 4}
    results = {name: probe_result([1, 1, None, 1], changed[name], "abcd", [True] + [False] * 3) for name in changed}
    assert [results["repeated"][key] for key in ("num_rows", "num_truncated", "ties")] == [1, 1, 0]
    rows, sentence = describe_probes(results)
    assert "1 skipped" in rows[0][1]
    assert "not tested: swapped" in sentence


def test_a_probe_that_leaves_most_responses_unscored_is_unclear():
    changed = [0.0] * 10 + [float("nan")] * 80 + [None] * 10
    result = probe_result([1.0] * 100, changed, range(100), [False] * 100)
    assert (result["num_rows"], result["num_unscored"], result["outcome"]) == (10, 80, "unclear")

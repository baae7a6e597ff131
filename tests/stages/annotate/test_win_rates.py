"""Blind ratings of policies that share responses give the win rates of `rlhf evaluate`."""

import json
import random
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

pytest.importorskip("uvicorn", reason="pip install 'rlhf-cli[annotate]'")

from rlhf_cli.stages.evaluate.candidate import Candidate
from rlhf_cli.stages.evaluate.wins import compare_policies
from tests.support.rl_cases import rows
from tests.support.stage_cases import write_rows
from tests.support.studies import Raters

WORTH = {"a": 1, "b": 2, "B": 2, "c": 3, "d": 4, "e": 5}  # b and B differ, but tie
NUM_PROMPTS = 12


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_policies(num_policies, num_samples):
    """Write a file for each policy, and return the texts by policy, (N, K). Half are those of the first policy."""
    draw = random.Random(10 * num_policies + num_samples)
    texts = {}
    for number in range(num_policies):
        own = [draw.choices(list(WORTH), k=num_samples) for _ in range(NUM_PROMPTS)]
        first = texts.get("p0.jsonl", own)
        name = f"p{number}.jsonl"
        texts[name] = [[draw.choice(pair) for pair in zip(*two, strict=True)] for two in zip(own, first, strict=True)]
        by_prompt = enumerate(texts[name])
        write_rows(Path(name), [{"prompt": f"q{i}", "response": t, "score": WORTH[t]} for i, k in by_prompt for t in k])
    return texts


def rate_of_evaluate(ours, theirs):
    """Return the win rate with its interval from the code of `rlhf evaluate`, with `WORTH` as the reward."""

    class Scored(SimpleNamespace):
        leads = Candidate.leads
        judged = None

        def values(self, measure):
            return np.vectorize(WORTH.get)(self.texts).astype(float)

    policies = [Scored(name="theirs", texts=theirs), Scored(name="ours", texts=ours)]
    found = compare_policies([], {"reward": "reward"}, policies)
    return found["win_rates"]["ours"]["reward"]


def annotated(paths, *words, most=None):
    run_dir = "labels_" + "_".join(paths)
    raters = Raters(WORTH.get)
    raters.annotate(f"data.path=[{','.join(paths)}]", f"run_dir={run_dir}", *words, most=most)
    return json.loads(Path(run_dir, "annotation.json").read_text())["policies"], raters


@pytest.mark.parametrize("num_policies", [2, 3, 4])
@pytest.mark.parametrize(("mode", "num_samples"), [("compare", 1), ("rank", 1), ("rank", 3)])
@pytest.mark.exhaustive_cases("*-4", "rank-1-*", "rank-3-2", "compare-1-3")
def test_a_noiseless_rater_gives_the_win_rates_of_evaluate(mode, num_samples, num_policies):
    texts = write_policies(num_policies, num_samples)
    expected = {(a, b): rate_of_evaluate(texts[a], texts[b]) for a, b in permutations(texts, 2)}
    orders = list(permutations(texts))
    for paths in orders[:: 5 if num_policies == 4 else 1]:  # each file is the first in one of these
        policies, raters = annotated(paths, f"annotate.mode={mode}")
        assert len(raters.saved) == len({(prompt, frozenset(shown)) for _, prompt, shown in raters.saved})
        for (policy, other), rate in expected.items():
            assert policies[policy]["wins_against"][other] == dict.fromkeys(("people", "reward"), pytest.approx(rate))
        for policy, found in policies.items():
            rates = [expected[policy, other]["rate"] for other in texts if other != policy]
            assert found["wins"]["people"]["rate"] == pytest.approx(np.mean(rates))
            assert found["reward"][0] == pytest.approx(np.vectorize(WORTH.get)(texts[policy]).mean())
        assert ("each column" in raters.printed) == (num_policies > 2)


def test_comparisons_of_several_samples_pair_them_in_order():
    texts = write_policies(2, 4)
    ours, theirs = (np.vectorize(WORTH.get)(each) for each in texts.values())
    policies, _ = annotated(list(texts))
    assert policies["p0.jsonl"]["wins"]["people"]["rate"] == pytest.approx((np.sign(ours - theirs).mean() + 1) / 2)


def test_split_rankings_do_not_depend_on_the_order_of_the_files():
    texts = write_policies(3, 3)
    words = ("annotate.mode=rank", "annotate.num_ranked=3")
    first, second = (annotated(paths, *words)[0] for paths in (list(texts), list(texts)[::-1]))
    for policy in texts:
        assert first[policy]["wins"]["people"] == pytest.approx(second[policy]["wins"]["people"])


def test_a_shared_response_is_rated_once_and_counts_for_every_policy():
    texts = write_policies(3, 2)
    policies, raters = annotated(list(texts), "annotate.mode=rate")
    assert len(raters.saved) == len(set(raters.saved))
    for policy, own in texts.items():
        values = np.vectorize(WORTH.get)(own)
        assert policies[policy]["scales"]["quality"] == pytest.approx([values.mean(), values.std()])


def write_shared_responses():
    """30 of 40 responses are equal, and the new policy wins the others: (30 / 2 + 10) / 40 = 62.5%."""
    write_rows(Path("old.jsonl"), [{"prompt": f"q{i}", "response": "a"} for i in range(40)])
    write_rows(Path("new.jsonl"), [{"prompt": f"q{i}", "response": "a" if i < 30 else "c"} for i in range(40)])
    return ["old.jsonl", "new.jsonl"]


def test_ties_do_not_outweigh_the_judgements_of_an_unfinished_run():
    policies, _ = annotated(write_shared_responses(), "annotate.repeats=0", most=2)
    assert policies["new.jsonl"]["wins"]["people"]["rate"] == 0.625


def as_release_0_9(run_dir, has_version):
    """Remove what that release did not store."""
    for name in ("all_responses.jsonl", ".results.json"):
        (run_dir / name).unlink()
    (run_dir / "annotation.json").write_text("{}")
    lines = rows(run_dir / "judgements.jsonl")
    for line in () if has_version else lines:
        del line["version"]
    write_rows(run_dir / "judgements.jsonl", lines)


@pytest.mark.parametrize(("mode", "has_version"), [("compare", True), ("rank", False)])
def test_judgements_of_earlier_releases_give_the_corrected_rates(mode, has_version):
    paths = write_shared_responses()
    annotated(paths, f"annotate.mode={mode}")
    (run_dir,) = Path().glob("labels_*")
    comparisons = (run_dir / "comparisons.jsonl").read_bytes()
    as_release_0_9(run_dir, has_version)

    write_rows(Path("new.jsonl"), [*rows(Path("new.jsonl")), {"prompt": "q0", "response": "a"}])
    policies, raters = annotated(paths, f"annotate.mode={mode}")
    assert policies["new.jsonl"]["wins"]["people"]["rate"] == 1.0
    assert "skip equal responses" in raters.printed, "other data cannot tell which responses were equal"

    write_shared_responses()
    policies, raters = annotated(paths, f"annotate.mode={mode}")
    assert policies["new.jsonl"]["wins"]["people"]["rate"] == 0.625
    assert "skip equal responses" not in raters.printed
    assert not raters.saved
    assert [path.read_bytes() for path in run_dir.glob("comparisons*")] == [comparisons]
    assert [path.read_text() for path in run_dir.glob("*edited*")] == ["{}"], "no digest says that it is unedited"

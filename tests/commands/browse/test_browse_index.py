"""The groups, counts and charts of a view."""

import random
from contextlib import closing

import numpy as np
import pytest

from rlhf_cli.commands.browse.charts import make_charts
from rlhf_cli.commands.browse.index import Index, Totals
from rlhf_cli.commands.browse.view import View, read_view
from rlhf_cli.errors import ConfigError
from tests.support.memory import peak_bytes
from tests.support.stored_runs import row, write_evaluation, write_iteration


@pytest.fixture
def index(tmp_path):
    with closing(Index(tmp_path)) as opened:
        yield opened


def matches(index, query=""):
    """The texts that match, by group."""
    index.update()
    groups = index.select(read_view(query)).groups
    return [[response.text for response, is_match in group.responses if is_match] for group in groups]


@pytest.mark.parametrize(
    ("query", "is_match"),
    [
        ("", lambda r: True),
        ("iteration=3", lambda r: r["i"] == 3),
        ("iteration=2-4&text=SURE", lambda r: 2 <= r["i"] <= 4 and "Sure" in r["response"]),
        ("iteration=5-&ending=length", lambda r: r["i"] >= 5 and r["ending"] == "length"),
        ("text=%25", lambda r: "%" in r["response"]),
        ("min_score=-1&max_score=0", lambda r: r["score"] is not None and -1 <= r["score"] <= 0),
        ("source=judge&max_score=0", lambda r: r["reward/judge"] == 0),
        ("prompt=1", lambda r: r["prompt_row"] == 1),
        ("prompt_text=tion+1", lambda r: r["prompt_row"] in (1, 10, 11)),
    ],
)
def test_all_pages_together_have_the_groups_that_a_direct_search_finds(query, is_match, index, tmp_path):
    rng = random.Random(0)
    expected = {}
    for i in range(1, 7):
        rows = [
            row(f"{rng.choice(['Sure', 'no', '5%'])} {i}.{p}.{k}", rng.choice([None, -2, -1, 0, 0.5]), p, i=i)
            | {"ending": rng.choice(["eos", "length"]), "reward/judge": rng.choice([None, 0, 1])}
            for p in range(12)
            for k in range(3)
        ]
        write_iteration(tmp_path, i, rows)
        for found in filter(is_match, rows):
            expected.setdefault((i, str(found["prompt_row"])), set()).add(found["response"])
    index.update()
    first = index.select(read_view(query))
    groups = [g for n in range(first.num_pages) for g in index.select(read_view(f"{query}&page={n + 1}")).groups]
    assert {(g.iteration, g.prompt): {r.text for r, matched in g.responses if matched} for g in groups} == expected
    assert len(groups) == first.num_groups == len(expected) > 0
    assert {len(group.responses) for group in groups} == {3}
    assert index.select(read_view(f"{query}&page=99")).page == first.num_pages


@pytest.mark.parametrize(
    ("query", "order"),
    [
        ("", ["e", "cd", "ba"]),
        ("sort=oldest", ["ba", "e", "cd"]),
        ("sort=highest", ["cd", "ba", "e"]),
        ("sort=lowest", ["ba", "cd", "e"]),
        ("sort=spread", ["cd", "ba", "e"]),
        ("sort=highest&source=gold", ["ab", "dc", "e"]),
        ("sort=highest&ending=length", ["b", "d"]),
    ],
)
def test_order(query, order, index, tmp_path):
    def scored(text, score, gold, ending):
        return row(text, score, ending=ending) | {"reward/gold": gold}

    write_iteration(tmp_path, 1, [scored("a", -3, 9, "eos"), scored("b", 2, 0, "length")])
    write_iteration(tmp_path, 2, [row("e", None, 1), scored("c", 7, 1, "eos"), scored("d", 1, 2, "length")])
    assert ["".join(group) for group in matches(index, query)] == order


def test_a_limit_admits_its_own_value_in_float32(index, tmp_path):
    write_iteration(tmp_path, 1, [row("a", float(np.float32(0.2))), row("b", 0.201), row("c", float(np.float32(0.7)))])
    assert matches(index, "max_score=0.2") == [["a"]]
    assert matches(index, "min_score=0.7") == [["c"]]


def test_a_limit_admits_the_scores_that_are_shown_as_it(index, tmp_path):
    write_iteration(tmp_path, 1, [row(str(score), score) for score in (0.4226, 0.4224, 0.4216, 0.4214, 2e-5, 0)])
    assert matches(index, "min_score=0.422&max_score=0.422") == [["0.4224", "0.4216"]]
    assert matches(index, "max_score=0") == [["0"]]


def test_a_prompt_is_its_row_within_a_split(index, tmp_path):
    write_iteration(tmp_path, 1, [row("a", prompt="same"), row("b", prompt_row=1, prompt="same"), row("c", group=2)])
    write_evaluation(tmp_path, 0, [row("held out")])
    assert matches(index, "prompt=0") == [["a"], ["c"]]
    assert matches(index, "prompt=0&split=held-out") == [["held out"]]


def test_a_prompt_without_a_row_is_followed_by_its_text(index, tmp_path):
    for i in (0, 5):
        write_evaluation(tmp_path, i, [{"prompt": prompt, "response": f"{prompt}{i}"} for prompt in "pq"])
    index.update()
    key = index.select(View(split="held-out")).groups[1].prompt
    assert matches(index, f"split=held-out&prompt={key}&sort=oldest") == [["q0"], ["q5"]]


def test_the_text_filter_reads_reasoning_tool_calls_and_any_script(index, tmp_path):
    call = {"function": {"name": "lookup", "arguments": {"city": "東京"}}}
    episode = [
        {"role": "assistant", "content": "", "reasoning_content": "Hmm", "tool_calls": [call]},
        {"role": "tool", "content": "\0 Straße"},
    ]
    write_iteration(tmp_path, 1, [row(episode, sampled_text="<call>"), row("other")])
    for text in ("hmm", "lookup", "東京", "STRASSE", "<call>"):
        assert matches(index, f"text={text}") == [["<call>"]]
    assert matches(index, "text=assistant") == []


def test_the_index_follows_a_run_that_trains_and_resumes(index, tmp_path):
    assert matches(index) == []
    paths = [write_iteration(tmp_path, i, [row(f"first {i}", **{f"reward/s{i}": 1})]) for i in (1, 2, 3)]
    assert matches(index) == [["first 3"], ["first 2"], ["first 1"]]
    paths[2].unlink()
    write_iteration(tmp_path, 2, [row("again 2")])
    with paths[0].open("a") as file:
        file.write('not JSON\n{"response": "cut')
    assert matches(index) == [["again 2"], ["first 1"]]
    assert index.sources("training") == ["s1"]
    assert "line 2" in index.files["training"][1].problem


@pytest.mark.parametrize(
    "query",
    [
        "iteration=x",
        "iteration=5-2",
        "min_score=nan",
        "max_score=1,5",
        "page=0",
        "sort=x",
        "split=x",
        "source=x",
        "q=1",
    ],
)
def test_an_invalid_parameter_is_named(query, index):
    with pytest.raises(ConfigError) as caught:
        matches(index, query)
    assert [problem.key for problem in caught.value.problems] == [query.partition("=")[0]]


def test_charts_weigh_pooled_iterations_by_their_responses():
    # Odd iterations have 1 response, which matches and scores 1. Even ones have 3, and one has a score, which is 0.
    totals = [Totals(i, 1, 1, 1, 1.0) if i % 2 else Totals(i, 3, 0, 1, 0.0) for i in range(1, 101)]
    scores, fractions = make_charts(totals, View(text="x", iteration="4"))
    assert {point.value for point in scores.points} == {"0.5"}
    assert {point.value for point in fractions.points} == {"25%"}
    assert [point.iterations for point in scores.points if point.is_selected] == ["3-4"]


def test_the_work_of_a_query_grows_linearly(index, tmp_path):
    def num_instructions(iterations):
        for i in iterations:
            write_iteration(tmp_path, i, [row("a", 0, p, **{"reward/judge": 1}) for p in range(100)])
        index.update()
        counted = []
        index._db.set_progress_handler(lambda: counted.append(1), 100)
        index.select(View(source="judge", min_score="0", text="a", prompt_text="q", sort="spread"))
        return len(counted)

    small = num_instructions([1])
    assert num_instructions([2, 3, 4]) < 5 * small


def test_an_iteration_is_indexed_without_holding_its_responses(index, tmp_path):
    write_iteration(tmp_path, 1, [{"prompt": "p", "response": f"{number:10000}"} for number in range(500)])
    assert peak_bytes(index.update) < 500 * 10_000 / 5
    assert index.num_responses(View().split) == 500

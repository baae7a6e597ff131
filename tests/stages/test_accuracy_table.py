"""The accuracy table of `score` and `evaluate`, and the problems with their pass rates."""

import json
import random
from collections import Counter, defaultdict
from itertools import combinations
from math import sqrt
from statistics import fmean, stdev

import pytest

from rlhf_cli import cli
from rlhf_cli.commands.report.page import write_report
from rlhf_cli.data.rows import Message
from rlhf_cli.data.subsets import Benchmarks
from rlhf_cli.options.schema import RewardConfig, RewardSourceConfig
from rlhf_cli.reporting.score_tables import benchmark_tables
from rlhf_cli.reward.math.votes import AnswerGroups, Vote
from rlhf_cli.reward.quality.accuracy_table import AccuracyTable, Grade
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.stages.score.pass_rates import problem_row
from rlhf_cli.store.manifest import read_manifest
from tests.support.reward_models import write_policy, write_run
from tests.support.rl_cases import rows
from tests.support.stage_cases import write_rows

RUN = "tests.support.response_runs:run"
LAYOUT = f"{{type: function, function: {__name__}.always}}"


def always(prompts, responses):
    return [1.0] * len(responses)


def is_even(prompts, responses):
    return [float(len(response) % 2 == 0) for response in responses]


def majority(responses):
    sizes = Counter(row["answer_group"] for row in responses if row["answer_group"] is not None)
    winners = [group for group, size in sizes.items() if size == max(sizes.values())]
    chances = [fmean(row["correct"] for row in responses if row["answer_group"] == group) for group in winners]
    return fmean(chances or [0])


def assert_recounted(table, lines):
    for entry in table:
        problems = defaultdict(list)
        for line in lines:
            if line.get("policy") == entry["policy"] and entry["benchmark"] in (None, line["benchmark"]):
                problems[line["problem_number"]].append(line)
        assert entry["num_problems"] == len(problems)
        assert {len(responses) for responses in problems.values()} == {entry["samples_per_problem"]}
        for name, found in entry["metrics"].items():
            size = int(name.partition("@")[2] or 1)
            values = [
                majority(responses)
                if name.startswith("maj")
                else fmean(any(row["correct"] for row in drawn) for drawn in combinations(responses, size))
                for responses in problems.values()
            ]
            expected = (fmean(values), stdev(values) / sqrt(len(values)), len(values))
            assert (found["mean"], found["stderr"], found["num_prompts"]) == pytest.approx(expected)
            assert found["low"] - 1e-9 <= found["mean"] <= found["high"] + 1e-9


def table_of(grades, ks=()):
    table = AccuracyTable(ks)
    for grade in grades:
        table.add(grade)
    return table.entries()


def test_the_table_equals_counting():
    draw = random.Random(0)
    grades = [
        Grade(policy, "xy"[problem % 2], problem, group == 0, Vote("", group))
        for policy in "ab"
        for problem in range(30)
        for group in draw.choices([0, 1, 2, None], k=5)
    ]
    draw.shuffle(grades)
    table = table_of(grades, [1, 3])
    assert len(table) == 6
    assert all(list(entry["metrics"]) == ["accuracy", "pass@1", "pass@3", "maj@5"] for entry in table)
    assert_recounted(table, [grade._asdict() | grade.vote._asdict() for grade in grades])


def test_problems_with_too_few_verdicts_are_skipped_and_counted():
    verdicts = [[True, False], [None, True], [None, None], [False]]
    (entry,) = table_of(Grade(None, "b", number, each) for number, own in enumerate(verdicts) for each in own)
    assert (entry["num_problems"], entry["samples_per_problem"], entry["num_unscored"]) == (4, 2, 3)
    found = {name: (metric["mean"], metric["num_prompts"]) for name, metric in entry["metrics"].items()}
    assert found == {"accuracy": (0.5, 3), "pass@2": (1, 1)}, "without extracted answers, there is no vote"
    (shown,) = benchmark_tables({"accuracy_table": [entry]})
    assert shown.rows[0][3:] == ("100.0 (0-100) of 1", "3")


@pytest.mark.parametrize(
    ("reference", "responses", "groups"),
    [
        ("3", [r"\boxed{\frac{1}{2}}", "So it is 0.5.", r"\boxed{3.0}", r"\boxed{1/2}", "#### 3"], [0, 0, 1, 0, 1]),
        ("3", ["<think>It is 4", "I give up.", r"\boxed{\text{none}}", r"\boxed{}"], [None, None, 0, None]),
        ("1, 2", [r"\boxed{1}", r"\boxed{2, 1}", r"\boxed{1}"], [0, 1, 0]),
        ("B", ["The answer is (C).", r"\boxed{C}", "Answer: B"], [0, 0, 1]),
    ],
)
def test_equal_answers_share_a_group(reference, responses, groups):
    (source,) = open_rewards(RewardConfig([RewardSourceConfig(type="math")]), None).sources
    texts = [ScoredText("", response, {"reference": reference}) for response in responses]
    answers = AnswerGroups([source])
    votes = [answers.vote(0, text, [value]) for text, value in zip(texts, source.score(texts, int), strict=True)]
    assert [vote.answer_group for vote in votes] == groups
    assert [vote.extracted_answer is None for vote in votes] == [group is None for group in groups]


def test_a_benchmark_is_a_file_or_a_value_of_a_subset_column():
    mixed = [("m", {"subset": "all", "domain": domain}) for domain in ("x", "y", None)]
    others = [("a", {"data_source": "one"}), ("b", {"benchmark": "own"})]
    for given, names in ((mixed, ["x", "y", "(none)"]), (mixed + others, ["m:x", "m:y", "m:(none)", "a", "own"])):
        assert [Benchmarks(given).name(*row) for row in given] == names


def test_score_counts_the_verifier_alone_and_writes_the_problems(tmp_path, forked_rank):
    answers = {"always": "444", "tie": "45?", "outvoted": "455", "silent": "???"}
    columns = {"answer": "4", "source": "web", "correct": "B"}
    data = [
        {"prompt": prompt, "response": "I give up." if each == "?" else rf"\boxed{{{each}}}", **columns}
        for prompt, given in answers.items()
        for each in given
    ]
    run = tmp_path / "run"
    options = [f"data.path={write_rows(tmp_path / 'a.jsonl', data)}", f"reward.sources=[{{type: math}}, {LAYOUT}]"]
    assert cli.main(["score", *options, f"run_dir={run}"]) == 0
    lines = rows(run / "scores.jsonl")
    assert [line["correct"] for line in lines] == [each == "4" for each in "".join(answers.values())]
    assert [line["extracted_answer"] for line in lines[3:6]] == ["4", "5", None]
    assert lines[0]["data_correct"] == "B"
    metrics = read_manifest(run)["metrics"]
    assert [metrics[name] for name in ("pass@1", "pass@3", "maj@3")] == pytest.approx([5 / 12, 3 / 4, 1.5 / 4])
    assert_recounted(json.loads((run / "summary.json").read_text())["accuracy_table"], lines)
    expected = [
        {"prompt": prompt, **columns, "benchmark": str(tmp_path / "a.jsonl"), "pass_rate": rate, "num_responses": 3}
        for prompt, rate in zip(answers, (1, 1 / 3, 1 / 3, 0), strict=True)
    ]
    assert rows(run / "problems.jsonl") == expected
    assert rows(run / "sometimes_solved.jsonl") == expected[1:3]


def test_a_response_from_the_data_does_not_become_the_reference_of_its_problem():
    columns = {"reference": "It is 5.", "reference_is_response": True, "ground_truth": "4"}
    row = problem_row(ScoredText((Message("user", "2 + 2?"),), "4", columns))
    assert row == {"prompt": "2 + 2?", "ground_truth": "4", "original_response": "It is 5."}


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """Two policies, and two benchmarks whose files have the same name."""
    root = tmp_path_factory.mktemp("table")
    for seed, name in enumerate("ab"):
        write_policy(root / name / "model", seed)
        write_run(root / name, "policy", "causal_lm", template="hh")
    for name in ("easy", "hard"):
        (root / name).mkdir()
        write_rows(root / name / "test.jsonl", prompts_of(name))
    return root


def prompts_of(name):
    return [
        {"prompt": [{"role": "user", "content": f"{name} {i}?"}], "reference": str(i), "sample": i, "info": {"a": [i]}}
        for i in range(3)
    ]


def sampling(place):
    files = f"[{place}/easy/test.jsonl,{place}/hard/test.jsonl]"
    return [f"data.path={files}", "generation.max_new_tokens=6", "logging.progress=lines"]


SOURCES = f"reward.sources=[{{type: function, function: {__name__}.is_even, verifier: true}}, {LAYOUT}]"


@pytest.fixture(scope="module")
def evaluated(place, run_on_ranks):
    options = [*sampling(place), f"evaluate.policies=[{place}/a,{place}/b]", "evaluate.samples_per_prompt=4"]
    options += [SOURCES.replace("=[", "=[{type: math, verifier: false}, "), "evaluate.pass_at_k=[2]"]
    return run_on_ranks(1, RUN, run_dir=str(place / "evaluated"), overrides=options)[0]


def test_the_table_of_an_evaluation_follows_from_its_responses(place, evaluated):
    lines = rows(place / "evaluated/responses.jsonl")
    assert all(line["correct"] == (len(line["response"]) % 2 == 0) for line in lines)
    assert not any(line["extracted_answer"] for line in lines if line["ending"] == "length"), "none has a mark"
    table = evaluated["accuracy_table"]
    assert_recounted(table, lines)
    assert evaluated["policies"][f"{place}/b"]["pass@2"] == table[-1]["metrics"]["pass@2"]["mean"]
    (shown,) = benchmark_tables(evaluated)
    assert shown.head[3:] == ["accuracy", "pass@2", "maj@4"]
    names = ("easy/test.jsonl", "hard/test.jsonl", "all")
    assert [row[:2] for row in shown.rows] == [(name, policy) for name in names for policy in "ab"]
    assert "maj@4" in evaluated["shown"]
    write_report([place / "evaluated"], place / "page.html")
    assert "maj@4" in (place / "page.html").read_text()


def test_generate_and_score_give_the_same_table_and_the_original_problems(place, evaluated, run_on_ranks):
    options = [*sampling(place), f"model.path={place}/a", "generate.samples_per_prompt=4"]
    run_on_ranks(1, RUN, stage="generate", run_dir=str(place / "generated"), overrides=options)
    options = [SOURCES.replace("=[", "=[{type: math, verifier: false}, "), "score.pass_at_k=[2]"]
    for name, step in (("generated", 2), ("evaluated", 1)):
        run = place / f"{name}_scores"
        run_on_ranks(1, RUN, stage="score", run_dir=str(run), overrides=[*options, f"data.path={place / name}"])
        assert json.loads((run / "summary.json").read_text())["accuracy_table"] == evaluated["accuracy_table"][::step]
        problems = rows(run / "problems.jsonl")
        assert {row.pop("num_responses") for row in problems} == {8 // step}
        assert fmean(row.pop("pass_rate") for row in problems) == pytest.approx(
            fmean(line["correct"] for line in rows(run / "scores.jsonl"))
        )
        assert problems == [
            row | {"benchmark": f"{place}/{file}/test.jsonl"} for file in ("easy", "hard") for row in prompts_of(file)
        ]


def as_release_0_10(run):
    manifest = json.loads((run / "manifest.json").read_text())
    manifest |= {"schema_version": 2, "started_by": "0.10.0", "versions": {"rlhf-cli": "0.10.0"}}
    (run / "manifest.json").write_text(json.dumps(manifest))


@pytest.mark.parametrize("stage", ["score", "evaluate"])
@pytest.mark.exhaustive_cases("evaluate")
def test_pass_at_k_needs_a_verifier_unless_a_stored_run_is_kept(place, tmp_path, forked_rank, capfd, stage):
    data = write_rows(tmp_path / "a.jsonl", [{"prompt": "a", "response": "b"}])
    command = [stage, f"data.path={data}", f"{stage}.pass_at_k=[1]", f"run_dir={tmp_path / 'run'}"]
    command += [f"evaluate.policies=[{place}/a]", "generation.max_new_tokens=2"] * (stage == "evaluate")
    undecided = SOURCES.replace(", verifier: true", "")
    assert cli.main([*command, undecided]) == 2
    assert f"{stage}.pass_at_k: needs a source" in capfd.readouterr().err

    assert cli.main([*command, SOURCES]) == 0
    config = tmp_path / "run/config.yaml"
    config.write_text(config.read_text().replace("verifier: true", "verifier: null"))
    as_release_0_10(tmp_path / "run")
    (tmp_path / "run/choices.json").unlink()
    assert cli.main([*command, undecided, "resume=keep"]) == 0

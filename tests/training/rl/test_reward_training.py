"""Judges and abstaining functions in PPO, GRPO and RAFT."""

import math

import pytest

from rlhf_cli.reporting.metrics import read_metrics
from tests.support.http_server import Server, tagged, verdict
from tests.support.rl_cases import Runs, equal, function, rows, weights


def likes_e(request):
    if "<answer_a>" in request["messages"][0]["content"]:
        a, b = (tagged(request, f"answer_{side}").count("e") for side in "ab")
        return verdict("B" if b > a else "A")
    return verdict(min(10, tagged(request, "response").count("e")))


@pytest.fixture
def server():
    server = Server()
    server.answers = [likes_e]
    return server


@pytest.mark.exhaustive
def test_grpo_raises_a_judges_reward_and_pays_once_after_a_kill(server, run_on_ranks, tmp_path):
    ppo = Runs("ppo", tmp_path, run_on_ranks)
    words = [
        f'reward.sources=[{{type: judge, url: "{server.url}", model: m}}]',
        "ppo.advantage=grpo",
        "ppo.num_iterations=6",
        "ppo.rollout_batch_size=32",
        "optim.lr=0.01",
        "train.micro_batch_size=16",
        "train.save_every=2",
    ]
    ppo.run(tmp_path / "run", *words, phase="update", iteration=3, how="kill")
    ppo.run(tmp_path / "run", *words)
    questions = [request["messages"][0]["content"] for request in server.asked]
    assert len(set(questions)) == len(questions)
    lines = list(read_metrics(tmp_path / "run"))[1:]
    assert [line["reward_stats/judge/requests"] for line in lines[2:4]] == [0, 0], "the repeated iterations"
    assert lines[-1]["reward/judge"] > 3 * lines[0]["reward/judge"] > 0


def test_grpo_stops_when_the_credit_ends_and_resumes_as_if_it_had_not(server, run_on_ranks, tmp_path):
    ppo = Runs("ppo", tmp_path, run_on_ranks)
    source = f'reward.sources=[{{type: judge, url: "{server.url}", model: m}}]'
    words = [source, "ppo.advantage=grpo", "ppo.num_iterations=3", "data.validation_split_percentage=0"]
    ppo.run(tmp_path / "whole", *words)
    num_requests = len(server.asked)
    server.answers = [*[likes_e] * (num_requests - 1), (400, "Your credit balance is too low.")]
    for _ in range(2):
        assert "credit balance" in ppo.run(tmp_path / "cut", *words, refused=True)
        assert [line["step"] for line in read_metrics(tmp_path / "cut")] == [1, 2]
    server.answers = [likes_e]
    server.asked.clear()
    ppo.run(tmp_path / "cut", *words)
    assert len(server.asked) == 1
    assert equal(weights(tmp_path / "whole", "model"), weights(tmp_path / "cut", "model"))


def test_ppo_takes_its_scale_from_the_first_grades_that_differ(server, run_on_ranks, tmp_path):
    """The first batch is graded 5 throughout, and the second half 2 and half 8."""
    server.answers = [*[verdict(5)] * 16, *[verdict(2), verdict(8)] * 8, likes_e]
    source = f'reward.sources=[{{type: judge, url: "{server.url}", model: m}}]'
    words = [source, "ppo.num_iterations=3", "ppo.rollout_batch_size=16", "ppo.kl_coef=auto"]
    Runs("ppo", tmp_path, run_on_ranks, num_held_out=0).run(tmp_path / "run", *words)
    first, second, third = read_metrics(tmp_path / "run")
    assert [line["reward/judge"] for line in (first, second)] == pytest.approx([0.5, 0.5])
    std = 0.3 / math.sqrt(2)  # of all 32 grades
    assert first["objective/scores"] == 0
    assert third["objective/scores"] == pytest.approx((third["reward/judge"] - 0.5) / std, abs=1e-5)
    assert [line["objective/kl_coef"] for line in (first, second, third)] == [0.05] * 3
    assert all(tensor.isfinite().all() for tensor in weights(tmp_path / "run", "model").values())


def test_raft_ranks_whole_groups_and_never_selects_an_unscored_response(server, run_on_ranks, tmp_path):
    """Parts of 4 responses would cut these groups of 5. The judge refuses every pair of one prompt."""
    refused = []

    def refuses_one_prompt(request):
        if "<answer_a>" in request["messages"][0]["content"]:
            refused.append(tagged(request, "request"))
            if refused[-1] == refused[0]:
                return (400, "content_filter")
        return likes_e(request)

    server.answers = [refuses_one_prompt]
    abstains = function(tmp_path / "abstains.py", "None")
    sources = f'reward.sources=[{{type: judge, url: "{server.url}", model: m, mode: rank}}, {abstains}]'
    words = [sources, "raft.top_fraction=0.2", "raft.num_iterations=1"]
    Runs("raft", tmp_path, run_on_ranks).run(tmp_path / "run", *words, ranks=2)
    (path,) = (tmp_path / "run" / "samples").glob("iteration_*/generated.jsonl")
    assert "NaN" not in path.read_text() + (tmp_path / "run" / "metrics.jsonl").read_text()
    samples = rows(path)
    groups = [samples[start : start + 5] for start in range(0, 20, 5)]
    unscored, *scored = sorted(groups, key=lambda group: group[0]["reward/judge"] is not None)
    assert [(row["reward/judge"], row["kept"]) for row in unscored] == [(None, False)] * 5
    for group in scored:
        assert sum(row["reward/judge"] for row in group) == pytest.approx(2.5)
        (kept,) = (row for row in group if row["kept"])
        assert kept["response"].count("e") == max(row["response"].count("e") for row in group)


COUNTING = """
def score(completions, log_metric, **kwargs):
    for completion in completions:
        log_metric("characters", len(completion))
    return [None, *map(len, completions[1:])]
"""


@pytest.mark.parametrize(("how", "phase"), [("stop", "score"), ("kill", "score"), ("stop", "tune"), ("kill", "tune")])
@pytest.mark.exhaustive_cases("stop-score", "kill-tune", "stop-tune")
def test_raft_keeps_the_statistics_of_stored_scores(how, phase, run_on_ranks, tmp_path):
    """16 responses are scored in parts of 4, and the function abstains once in each."""
    (tmp_path / "counting.py").write_text(COUNTING)
    source = f"reward.sources=[{{type: function, path: {tmp_path}/counting.py, function: score}}]"
    words = [source, "raft.num_iterations=1", "data.validation_split_percentage=0"]
    raft = Runs("raft", tmp_path, run_on_ranks)
    raft.run(tmp_path / "run", *words, phase=phase, count=3, how=how)
    raft.run(tmp_path / "run", *words)
    (line,) = read_metrics(tmp_path / "run")
    generated = rows(tmp_path / "run/samples/iteration_01/generated.jsonl")
    assert line["reward_stats/unscored"] == 4
    assert line["reward_stats/function/characters"] == sum(len(row["response"]) for row in generated) / 16

"""Rewards that wait on a server start while the batch is still being generated, and are the same as afterwards."""

from __future__ import annotations

import json
import math
import threading
import time
from pathlib import Path
from unittest import mock

import pytest
import torch

from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import RunFailed
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.background import BackgroundScorer
from rlhf_cli.reward.judge.client import MAX_FAILURES
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.rollout.builtin.slots import Slots
from rlhf_cli.stages.raft.store import REWARD_STATS
from rlhf_cli.training.rl import early_rewards
from rlhf_cli.training.rl.forward import token_values
from rlhf_cli.training.rl.passes import ForwardPasses
from tests.support import rl_cases
from tests.support.http_server import Server, completion, verdict
from tests.support.pairwise_inputs import grade
from tests.support.rl_cases import Runs, assert_same_run, lines, rows
from tests.support.stage_cases import write_rows

pytestmark = pytest.mark.distributed
WORDS = [
    "method=grpo",
    "ppo.samples_per_prompt=2",
    "ppo.num_iterations=1",
    "ppo.missing_eos=none",
    "data.validation_split_percentage=0",
    "generation.stop=[a]",
    "generation.max_new_tokens=30",
    "reward.batch_size=2",
]


def prefer(request):
    text = request["messages"][0]["content"]
    return verdict("A" if sum(text.encode()[::7]) % 2 else "B")


def lengths(request):
    return {"rewards": [len(response) for response in request["responses"]]}


SOURCES = {
    "http": ("type: http", lengths),
    "grades": ("type: judge, model: mock", grade),
    "ranking": ("type: judge, model: mock, mode: rank", prefer),
}


@pytest.fixture(scope="module")
def ppo(tmp_path_factory, run_on_ranks):
    return Runs("ppo", tmp_path_factory.mktemp("early"), run_on_ranks)


@pytest.fixture(scope="module")
def raft(tmp_path_factory, run_on_ranks):
    return Runs("raft", tmp_path_factory.mktemp("early"), run_on_ranks)


def wait_for(marker):
    deadline = time.monotonic() + 30
    while not Path(marker).exists():
        assert time.monotonic() < deadline, f"{marker} does not appear"
        time.sleep(0.01)


def run_until_asked(ranks, run_dir, words, marker, stage="ppo", step=25):
    """Generation does not pass this step before the server has been asked."""
    collect = Slots.collect

    def collect_later(slots):
        if slots.num_rounds == step:
            wait_for(marker)
            Path(f"{marker}_in_time").touch()
        return collect(slots)

    with mock.patch.object(Slots, "collect", collect_later), mock.patch.object(early_rewards, "POLL_SECONDS", 0):
        rl_cases.run(ranks, stage, run_dir, words)


def run_late(ranks, run_dir, words, stage="ppo"):
    """No source runs in the background."""
    with mock.patch.multiple(early_rewards.EarlyRewards, scorers=[], start_rest=mock.Mock()):
        rl_cases.run(ranks, stage, run_dir, words)


@pytest.mark.parametrize(("name", "num_ranks"), [("http", 2), ("grades", 2), ("ranking", 1)])
@pytest.mark.exhaustive_cases("grades-*", "ranking-*")
def test_scoring_starts_early_with_the_same_result(name, num_ranks, ppo, run_on_ranks, tmp_path):
    options, answer = SOURCES[name]
    server = Server()
    server.answers = [lambda request: ((tmp_path / "asked").touch(), answer(request))[1]]
    words = ppo.words(*WORDS, f"reward.sources=[{{{options}, url: '{server.url}'}}]")
    early = tmp_path / "early"
    late = tmp_path / "late"
    marker = str(tmp_path / "asked")
    run_on_ranks(num_ranks, f"{__name__}:run_until_asked", run_dir=str(early), words=words, marker=marker)
    asked_early = list(server.asked)
    server.asked.clear()
    run_on_ranks(num_ranks, f"{__name__}:run_late", run_dir=str(late), words=words)
    samples = rows(early / "samples" / "iteration_00000000.jsonl")
    assert max(row["tokens"] for row in samples) > 25
    assert len({row["score"] for row in samples}) > 1
    assert samples == rows(late / "samples" / "iteration_00000000.jsonl")
    if name == "http":
        assert sum(len(request["responses"]) for request in asked_early) == 16
    else:
        assert sorted(map(json.dumps, asked_early)) == sorted(map(json.dumps, server.asked))
        stats = [{k: v for k, v in lines(run)[0].items() if k.startswith("reward_stats/")} for run in (early, late)]
        assert stats[0] == stats[1]
    assert not (early / early_rewards.FOLDER).exists()


def test_the_replacement_of_a_discarded_response_gets_its_own_reward(ppo, tmp_path):
    server = Server()
    server.answers = [lengths]
    source = f"reward.sources=[{{type: http, url: '{server.url}'}}]"
    run_dir = tmp_path / "run"
    ppo.run(run_dir, *WORDS, source, "reward.rules=[{name: k, pattern: k, action: discard}]")
    assert lines(run_dir)[0]["rules/k_redrawn"] > 0
    samples = rows(run_dir / "samples" / "iteration_00000000.jsonl")
    assert [row["score"] for row in samples] == [len(row["response"]) for row in samples]
    assert not any("k" in response for request in server.asked for response in request["responses"])


def test_a_judge_that_never_gives_a_verdict_ends_the_run(ppo, tmp_path):
    server = Server()
    server.answers = [{"choices": [{"message": {"content": "no idea"}, "finish_reason": "stop"}]}]
    source = f"reward.sources=[{{type: judge, model: mock, url: '{server.url}'}}]"
    assert "gave no verdict" in ppo.run(tmp_path / "run", *WORDS, source, refused=True)


def test_a_judge_without_verdicts_is_not_paid_for_a_whole_batch():
    server = Server()
    server.answers = [completion("no idea")]
    (judge,) = open_reward(type="judge", model="mock", url=server.url).rewards.sources
    texts = [ScoredText("", str(i), source=f"rows:{i}") for i in range(MAX_FAILURES)]
    judge.score(texts[1:], lambda _: None, is_part=True)
    with pytest.raises(RunFailed, match=f"{MAX_FAILURES} questions"):
        judge.score(texts[:1], lambda _: None, is_part=True)


def test_a_judge_may_reject_the_first_groups_that_finish():
    server = Server()
    server.answers = [completion("no idea")]
    (judge,) = open_reward(type="judge", model="mock", url=server.url).rewards.sources
    texts = [ScoredText("", str(i), source=f"rows:{i % 2}") for i in range(2 * MAX_FAILURES)]
    for part in (texts[:1], texts[1:]):
        assert all(map(math.isnan, judge.score(part, lambda _: None, is_part=True)))


def test_the_lowest_part_goes_first_and_survives_the_failure_of_a_later_one():
    (source,) = open_reward(type="math").rewards.sources
    started = threading.Event()
    released = threading.Event()
    calls = []

    def score(texts, progress):
        started.set()
        assert released.wait(30)
        calls.append(texts)
        if "broken" in texts:
            raise RunFailed("broken")
        source.stats.count(texts=len(texts))
        return list(map(len, texts))

    scorer = BackgroundScorer(source, joins=True, score=score)
    scorer.add(1, {3: "ccc"})
    assert started.wait(30)
    for part, texts in ((1, {4: "broken"}), (0, {0: "a"}), (1, {5: "e"}), (0, {1: "bb"})):
        scorer.add(part, texts)
    released.set()
    scores, stats = scorer.finish(0, lambda _: None)
    assert (scores, stats.counts) == ({0: 1, 1: 2}, {"texts": 2})
    with pytest.raises(RunFailed):
        scorer.finish(1, lambda _: None)
    scorer.close()
    assert calls == [["ccc"], ["a", "bb"], ["broken", "e"]]


@pytest.mark.exhaustive
def test_raft_scores_while_it_generates_with_the_same_result(raft, run_on_ranks, tmp_path):
    """Also after a kill between two stored parts, when later ones have been scored already."""
    server = Server()
    server.answers = [lambda request: ((tmp_path / "asked").touch(), lengths(request))[1]]
    judge = Server()
    judge.answers = [grade]
    data = tmp_path / "sums.jsonl"
    write_rows(data, [{"prompt": f"{i} + 1", "answer": str(i + 1)} for i in range(8)])
    sources = f"{{type: http, url: '{server.url}'}}, {{type: math}}, {raft.letters}, {{path: {raft.reward}}}"
    sources += f", {{type: judge, model: mock, url: '{judge.url}'}}"
    options = [f"reward.sources=[{sources}]", f"data.path={data}", "data.validation_split_percentage=0"]
    options += ["raft.num_iterations=1", "raft.missing_eos=none", "generation.stop=[]", "generation.max_new_tokens=30"]
    options += ["generation.batch_size=2", "reward.batch_size=2"]
    case = {"words": raft.words(*options), "stage": "raft"}
    early, late, cut = (tmp_path / name for name in ("early", "late", "cut"))
    run_on_ranks(2, f"{__name__}:run_late", run_dir=str(late), **case)
    asked_late = sorted(map(json.dumps, server.asked))
    server.asked.clear()
    (tmp_path / "asked").unlink()
    marker = str(tmp_path / "asked")
    run_on_ranks(2, f"{__name__}:run_until_asked", run_dir=str(early), marker=marker, step=45, **case)
    assert Path(f"{marker}_in_time").exists()
    assert sorted(map(json.dumps, server.asked)) == asked_late
    assert_same_run(late, early, "model")
    for name in ("generated.jsonl", REWARD_STATS):
        assert len({(run / "samples/iteration_01" / name).read_text() for run in (late, early)}) == 1

    raft.run(cut, *options, ranks=2, phase="score", count=3, how="kill")
    raft.run(cut, *options, ranks=2)
    assert rows(cut / "samples/iteration_01/generated.jsonl") == rows(late / "samples/iteration_01/generated.jsonl")
    assert sum(lines(cut)[0][f"reward_stats/judge/{name}"] for name in ("requests", "cached")) == 16


def run_marking_passes(ranks, run_dir, words, marker):
    measure = ForwardPasses.measure

    def marking(passes, function, *args):
        if getattr(function, "func", None) is token_values:  # the critic runs after the reference
            Path(marker).touch()
        return measure(passes, function, *args)

    with mock.patch.object(ForwardPasses, "measure", marking):
        rl_cases.run(ranks, "ppo", run_dir, words)


@pytest.mark.exhaustive
def test_the_reference_and_the_critic_run_while_a_server_scores(ppo, run_on_ranks, tmp_path):
    marker = str(tmp_path / "measured")
    server = Server()
    server.answers = [lambda request: (wait_for(marker), lengths(request))[1]]
    source = f"reward.sources=[{{type: http, url: '{server.url}', retries: 0}}]"
    words = ppo.words(source, "ppo.num_iterations=2", "data.validation_split_percentage=0")
    run_on_ranks(2, f"{__name__}:run_marking_passes", run_dir=str(tmp_path / "early"), words=words, marker=marker)
    run_on_ranks(2, f"{__name__}:run_late", run_dir=str(tmp_path / "late"), words=words)
    assert_same_run(tmp_path / "late", tmp_path / "early", "model", "critic")


def test_the_groups_of_a_request_share_a_priority():
    rewards = open_reward(type="http", url=Server().url, batch_size=4).rewards
    models = mock.Mock(rewards=rewards, run=mock.Mock(ranks=Ranks(0, 1, 0, torch.device("cpu"))))
    early = early_rewards.EarlyRewards(models, [range(6), range(6, 12)], 2, None)
    assert [early.priorities[index] for index in range(12)] == [0, 0, 0, 0, 4, 4, 6, 6, 6, 6, 10, 10]

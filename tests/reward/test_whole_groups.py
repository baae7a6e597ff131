"""Functions and servers get the responses to a prompt together and in order, wherever they are scored."""

from unittest import mock

import pytest
import torch

from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.distributed import own_calls
from rlhf_cli.reward.dry_run import Workload, try_sources
from rlhf_cli.reward.model.source import ModelSource
from rlhf_cli.reward.source import ScoredText, pack_groups
from rlhf_cli.stages.raft.store import ResponseStore
from tests.support import rl_cases
from tests.support.http_server import Server
from tests.support.rl_cases import Runs, rows
from tests.support.stage_cases import run_stage, write_rows

# 10 times the size of a response's group in the call, plus its position in the group.
PLACES = """
def places(prompts, responses):
    return [10 * prompts.count(prompt) + prompts[:i].count(prompt) for i, prompt in enumerate(prompts)]
"""
NO_EVALUATION = "data.validation_split_percentage=0"


@pytest.fixture
def source(tmp_path):
    (tmp_path / "places.py").write_text(PLACES)
    return f"{{type: function, path: {tmp_path}/places.py, function: places}}"


@pytest.fixture
def server():
    defined = {}
    exec(PLACES, defined)
    server = Server()
    server.answers = [lambda request: {"rewards": defined["places"](request["prompts"], request["responses"])}]
    return f"{{type: http, url: '{server.url}'}}"


def test_only_a_strict_limit_splits_a_group():
    assert pack_groups([2, 2, 3, 6, 1], 4) == [slice(0, 4), slice(4, 7), slice(7, 13), slice(13, 14)]
    assert pack_groups([2, 2, 3, 6, 1], 4, is_strict=True) == [slice(0, 4), slice(4, 7), slice(7, 11), slice(11, 14)]


def calls_by_rank(function, **options):
    (source,) = open_reward(function, **options).rewards.sources
    texts = [ScoredText("", "", group=index // 2) for index in range(6)]
    return [own_calls(source, texts, list(range(6)), Ranks(rank, 2, rank, torch.device("cpu"))) for rank in range(2)]


def test_ranks_share_only_the_calls_of_a_function_that_cannot_compare():
    assert calls_by_rank(lambda completions: []) == [[[0, 1, 2, 3, 4, 5]], []]
    assert calls_by_rank(lambda solution_strs: []) == [[[0, 1, 2, 3, 4, 5]], []]
    assert calls_by_rank(lambda solution_str: 0) == [[[0, 2, 4]], [[1, 3, 5]]]


@pytest.mark.parametrize(("group_size", "expected"), [(4, "4"), (None, "2")])
def test_a_dry_run_tries_a_whole_group(group_size, expected):
    rewards = open_reward(lambda prompts, responses: [len(responses)] * len(responses)).rewards
    ((_, shown),) = try_sources(rewards, [ScoredText(prompt, "x") for prompt in "aab"], Workload(8, group_size))
    assert shown.split()[0] == expected


@pytest.mark.distributed
def test_score_ends_its_parts_between_groups(ranks, source, tmp_path):
    data = tmp_path / "rows.jsonl"
    if ranks.is_main:
        write_rows(data, [{"prompt": f"p{index // 3}", "response": f"r{index}"} for index in range(135)])
    run_stage("score", ranks, str(tmp_path / "run"), [f"data.path={data}", f"reward.sources=[{source}]"])
    if ranks.is_main:
        assert [row["score"] for row in rows(tmp_path / "run/scores.jsonl")] == [30, 31, 32] * 45


@pytest.mark.distributed
def test_grpo_with_lag_and_discarded_responses(run_on_ranks, source, server, tmp_path):
    words = ["method=grpo", "ppo.samples_per_prompt=3", "ppo.rollout_batch_size=12", "train.micro_batch_size=3"]
    words += ["ppo.lag=1", "ppo.num_iterations=2", "ppo.ppo_epochs=1", "generation.max_new_tokens=6", NO_EVALUATION]
    words += [f"reward.sources=[{source}, {server}]", "reward.batch_size=4", "logging.log_samples_every=1"]
    words += ["reward.rules=[{pattern: '[ae]', name: vowel, action: discard}]"]
    Runs("ppo", tmp_path, run_on_ranks).run(tmp_path / "run", *words, ranks=2)
    assert sum(line["rules/vowel_redrawn"] for line in rl_cases.lines(tmp_path / "run"))
    scores = [row["score"] for path in sorted(tmp_path.glob("run/samples/iteration_*")) for row in rows(path)]
    assert scores == [60, 62, 64] * 8


def run_with_split_parts(ranks, run_dir, words):
    """Start with the parts that earlier releases stored: PART responses, whatever the size of a group."""
    stored = {first: {"first": first, "reward": [0] * 4, "by_source": {"function": [0] * 4}} for first in (0, 4)}
    with mock.patch.object(ResponseStore, "scores", return_value=stored):
        rl_cases.run(ranks, "raft", run_dir, words)


def test_raft_scores_stored_parts_again_if_they_split_groups(run_on_ranks, source, tmp_path):
    words = ["raft.top_fraction=0.2", "raft.num_iterations=1", f"reward.sources=[{source}]", NO_EVALUATION]
    words = Runs("raft", tmp_path, run_on_ranks).words(*words)
    run_on_ranks(1, f"{__name__}:run_with_split_parts", run_dir=str(tmp_path / "run"), words=words)
    (generated,) = tmp_path.glob("run/samples/*/generated.jsonl")
    assert [row["reward"] for row in rows(generated)] == [50, 51, 52, 53, 54] * 4


def test_responses_per_call_spreads_whole_groups():
    assert calls_by_rank(lambda completions: [], responses_per_call=5) == [[[0, 1, 2, 3]], [[4, 5]]]
    assert calls_by_rank(lambda completions: [], responses_per_call=1) == [[[0, 1], [4, 5]], [[2, 3]]]
    reward = open_reward(lambda prompts, responses: [len(responses)] * len(responses), responses_per_call=3)
    assert reward.score(list("aabcc"), list("vwxyz")) == [3, 3, 3, 2, 2]


def test_ranks_get_whole_groups_with_as_many_tokens_for_a_reward_model():
    def calls(texts):
        ranks = [Ranks(rank, 2, rank, torch.device("cpu")) for rank in range(2)]
        return [own_calls(mock.Mock(ModelSource), texts, list(range(len(texts))), own) for own in ranks]

    rows = list(zip("aabbccdd", (2, 2, 9, 5, 1, 3, 2, 2), strict=True))
    from_file = [ScoredText(prompt, "x" * length) for prompt, length in rows]
    generated = [ScoredText(prompt, "", prompt_ids=[0], response_ids=[0] * length) for prompt, length in rows]
    assert calls(from_file) == calls(generated) == [[[2, 3]], [[0, 1, 4, 5, 6, 7]]]
    assert calls(from_file[:2]) == [[[0]], [[1]]]
    assert calls([]) == [[[]], [[]]]

"""A reward model computes a prompt once and skips padding, with the scores that each text gets alone."""

from contextlib import contextmanager
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch

from rlhf_cli.data.rows import Message
from rlhf_cli.distributed.frozen import load_frozen
from rlhf_cli.errors import DataError
from rlhf_cli.models.heads.reward_head import use_pooled_head
from rlhf_cli.models.layout.shared_prefix import PrefixLayout
from rlhf_cli.models.save import save_model
from rlhf_cli.options.schema import RewardConfig, build
from rlhf_cli.reward.distributed import score_on_all_ranks
from rlhf_cli.reward.model.flat_row import flat_row
from rlhf_cli.reward.model.inputs import Inputs
from rlhf_cli.reward.model.passes import pass_budget, plan_passes
from rlhf_cli.reward.model.source import ModelSource, load_classifier
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import ScoredText
from tests.support.data_tokenizers import byte_bpe
from tests.support.reward_models import write_adapter, write_decoder, write_policy

CPU = torch.device("cpu")
RESPONSES = {
    "Name a prime number, and say why it is one.": ["It is 7.", "It is 7, surely.", "", "It is 7.", "No"],
    "Hi": ["Hello there, how are you today?"],
    "What is the color of the sky on a clear day?": ["The sky is blue.", "The sky is red at night."],
}
TEXTS = [ScoredText((Message("user", prompt),), text) for prompt, texts in RESPONSES.items() for text in texts]


def config(path, batch_size=16, **options):
    source = {"path": str(path), "template": "chatml", **options}
    return build(RewardConfig, {"sources": [source], "batch_size": batch_size})


@contextmanager
def recorded_shapes(source):
    shapes = []

    def record(module, args, kwargs):
        shapes.append(tuple(kwargs["input_ids"].shape))

    with source.model.register_forward_pre_hook(record, with_kwargs=True):
        yield shapes


def alone(path, **options):
    return open_rewards(config(path, 1, **options), CPU).score(TEXTS).total.tolist()


def write_model(folder, kind):
    if kind == "adapter":
        write_adapter(folder / "rm", write_policy(folder / "base"))
    elif kind == "pooled":
        model = write_decoder(folder / "plain")
        use_pooled_head(model, 0)
        save_model(model.config, dict(model.state_dict()), folder / "rm", byte_bpe())
    else:
        write_decoder(folder / "rm", kind)
    return folder / "rm"


@pytest.mark.parametrize("options", [{}, {"max_length": 60}, {"sees": "response", "template": "auto"}], ids=str)
@pytest.mark.parametrize("kind", ["llama", "gpt2", "adapter", "pooled"])
@pytest.mark.exhaustive_cases("gpt2*")
def test_scores_are_those_of_each_text_alone(kind, options, tmp_path):
    path = write_model(tmp_path, kind)
    expected = alone(path, **options)
    assert abs(expected[0] - expected[1]) > 1e-4
    rewards = open_rewards(config(path, **options), CPU)
    scores = rewards.score(TEXTS).total.tolist()
    assert scores == pytest.approx(expected, abs=1e-5)
    (source,) = rewards.sources
    with recorded_shapes(source) as shapes:
        assert rewards.score(TEXTS).total.tolist() == scores
    ((num_rows, width),) = shapes
    assert num_rows == 1
    assert width < sum(map(len, source.reader.inputs(TEXTS).token_ids))
    source.batch_size = 3  # splits a group
    assert rewards.score(TEXTS).total.tolist() == pytest.approx(expected, abs=1e-5)


def test_a_model_that_fails_the_probe_gets_padded_rows(tmp_path):
    path = write_model(tmp_path, "llama")
    rewards = open_rewards(config(path), CPU)
    leaking = mock.patch.object(PrefixLayout, "attend", lambda layout, kernels, *states: kernels.rows(*states))
    with leaking, recorded_shapes(rewards.sources[0]) as shapes:
        assert rewards.score(TEXTS).total.tolist() == pytest.approx(alone(path), abs=1e-5)
    assert shapes[-1][0] == len(TEXTS)


def test_the_row_holds_the_common_start_and_equal_responses_once():
    inputs = Inputs([[1, 2, 3, 4, 9], [1, 2, 3, 9], [1, 2, 3, 4, 9], [5, 9]], None, 0)
    row = flat_row(inputs, [[0, 1, 2], [3]])
    assert row.token_ids == [1, 2, 3, 4, 9, 9, 5, 9]
    assert row.positions == [0, 1, 2, 3, 4, 3, 0, 1]
    assert row.last == {0: 4, 1: 5, 2: 4, 3: 7}
    assert flat_row(inputs._replace(response_lengths=(3, 2, 3, 1)), [[0, 1, 2]]).groups == [(2, [3, 2])]
    assert flat_row(inputs, [[0, 1]], image_token=4).groups == [(0, [5]), (0, [4])]
    assert flat_row(inputs, [[0], [2]]) is None


@pytest.mark.parametrize("shared", [[], [range(9), range(9, 10), range(10, 14)]])
@pytest.mark.parametrize(("longest", "max_tokens"), [(6, 24), (10, 40), (20, 20)])
def test_no_pass_exceeds_the_memory_of_a_padded_batch(shared, longest, max_tokens):
    """Four inputs of up to 10 tokens fit, or one of 20."""
    random = np.random.default_rng(0)
    for _ in range(20):
        lengths = random.permutation([longest, *random.integers(1, longest, 13)])
        inputs = Inputs([[row] * length for row, length in enumerate(lengths)], None, 0)
        passes = list(map(np.concatenate, plan_passes(inputs, pass_budget(inputs, 4, 10, on_cpu=False), shared)))
        assert sorted(np.concatenate(passes)) == list(range(14))
        for rows in passes:
            assert (sum(lengths[rows]) if shared else len(rows) * max(lengths[rows])) <= max_tokens


@pytest.mark.parametrize(("batch_size", "on_cpu", "num_passes"), [(2, False, 1), (2, True, 3), (1, False, 6)])
def test_short_inputs_fill_a_pass_on_a_gpu(batch_size, on_cpu, num_passes):
    inputs = Inputs([[0] * length for length in (10, 2, 2, 2, 2, 2)], None, 0)
    budget = pass_budget(inputs, batch_size, 10, on_cpu)
    assert len(plan_passes(inputs, budget, [[row] for row in range(6)])) == num_passes


def score_with_two_models(ranks, path):
    """Rank 0 gets two texts, which would fit one pass, and rank 1 four."""
    sources = [{"path": path, "template": "chatml", "name": name} for name in "ab"]
    rewards = open_rewards(build(RewardConfig, {"sources": sources, "batch_size": 2}), CPU)
    texts = [ScoredText(str(number), "x" * length) for number, length in enumerate((19, 6, 6, 6, 3, 3))]
    with pytest.raises(DataError, match="Unicode"):
        score_on_all_ranks(rewards, [*texts, ScoredText("", "\ud800")], ranks, lambda _: None)
    with pytest.raises(DataError, match="in a pass"):
        score_on_all_ranks(rewards, texts, ranks, mock.Mock(side_effect=DataError("in a pass") if ranks.rank else None))
    counts = []
    score_on_all_ranks(rewards, texts, ranks, counts.append)
    return len(counts), sum(counts)


@pytest.mark.distributed
def test_ranks_make_as_many_passes_and_share_their_errors(run_on_ranks, tmp_path):
    found = run_on_ranks(2, f"{__name__}:score_with_two_models", path=str(write_model(tmp_path, "llama")))
    assert list(map(tuple, found)) == [(4, 4), (4, 8)]


def score_in_parts(ranks, path):
    """The first part has four of the seven texts. An error in it keeps both ranks from the second."""
    rewards = open_rewards(config(path), CPU)
    texts = TEXTS[:7]
    whole = rewards.score(texts).total
    with mock.patch("rlhf_cli.reward.distributed.TEXTS_AT_ONCE", 2):
        with pytest.raises(DataError, match="in a pass"):
            score_on_all_ranks(
                rewards, texts, ranks, mock.Mock(side_effect=DataError("in a pass") if ranks.rank else None)
            )
        with mock.patch.object(ModelSource, "score", autospec=True, side_effect=ModelSource.score) as score:
            torch.testing.assert_close(
                score_on_all_ranks(rewards, texts, ranks, lambda _: None).total, whole, rtol=0, atol=1e-5
            )
    return [len(call.args[1]) for call in score.call_args_list]


@pytest.mark.distributed
def test_a_large_batch_reaches_the_model_in_parts(run_on_ranks, tmp_path):
    sizes = run_on_ranks(2, f"{__name__}:score_in_parts", path=str(write_model(tmp_path, "llama")))
    assert np.sum(sizes, 0).tolist() == [4, 3]


def score_unevenly(ranks, path, placement):
    """The ranks probe in different calls, and one has no text in the last."""
    frozen = []

    def load(source, info, device):
        frozen.append(load_frozen(lambda place: load_classifier(source, info, place), placement, ranks))
        return frozen[0].module

    rewards = open_rewards(replace(config(path), batch_size=3), CPU, load)
    with frozen[0].gathered():
        return [score_on_all_ranks(rewards, TEXTS[:end], ranks, lambda _: None).total.tolist() for end in (3, 7, 1)]


@pytest.mark.distributed
@pytest.mark.parametrize("placement", ["shard", "offload", "stream"])
def test_ranks_of_a_sharded_model_probe_at_different_times(placement, run_on_ranks, tmp_path):
    path = write_model(tmp_path, "llama")
    expected = alone(path)
    for found in run_on_ranks(2, f"{__name__}:score_unevenly", path=str(path), placement=placement):
        assert found == [pytest.approx(expected[:end], abs=1e-5) for end in (3, 7, 1)]

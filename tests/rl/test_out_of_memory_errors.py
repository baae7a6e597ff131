"""An out-of-memory error leaves its rank with its type, and without a collective in which the rank could block."""

from contextlib import ExitStack
from unittest import mock

import pytest
import torch

from rlhf_cli.errors import RunFailed
from rlhf_cli.runtime import distributed
from tests.support import rl_cases
from tests.support.family_runs import ZERO3
from tests.support.ppo_models import write_reward_run

PLACES = {
    "loading": "rlhf_cli.rl.models.load_classifier",
    "generation": "rlhf_cli.rollout.builtin.slots.Slots.collect",
    "reward_model": "transformers.models.gpt2.modeling_gpt2.GPT2MLP.forward",
    "function": "rlhf_cli.reward.function.source.await_all",
}


@pytest.fixture(scope="module")
def words(tmp_path_factory, run_on_ranks):
    root = tmp_path_factory.mktemp("out_of_memory")
    runs = rl_cases.Runs("ppo", root, run_on_ranks)
    model = write_reward_run(root / "gpt2", "gpt2")
    return runs.words(*ZERO3, "method=grpo", "ppo.frozen=shard", f"reward.sources=[{runs.letters}, {{path: {model}}}]")


def run_out_of_memory(ranks, place, run_dir, words):
    error = torch.OutOfMemoryError("injected")
    with ExitStack() as stack:

        def fail(*args, **kwargs):
            for name in ("all_reduce", "all_gather_object", "broadcast_object_list", "barrier"):
                stack.enter_context(mock.patch.object(torch.distributed, name, side_effect=AssertionError(name)))
            stack.enter_context(mock.patch.object(distributed._Rendezvous, "wait", side_effect=AssertionError))
            raise error

        with mock.patch(PLACES[place], fail), pytest.raises((torch.OutOfMemoryError, RunFailed)) as raised:
            rl_cases.run(ranks, "ppo", run_dir, words)
    assert (raised.value.__cause__ if place == "function" else raised.value) is error


@pytest.mark.distributed
@pytest.mark.parametrize("place", PLACES)
def test_no_collective_follows_the_error(place, words, run_on_ranks, tmp_path):
    num_ranks = 2 if place in ("generation", "reward_model") else 1  # where all ranks fail alike
    run_on_ranks(num_ranks, f"{__name__}:run_out_of_memory", place=place, run_dir=str(tmp_path / "run"), words=words)

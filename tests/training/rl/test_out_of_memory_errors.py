"""An out-of-memory error leaves its rank with its phase, and without a collective in which the rank could block."""

import json
import logging
import runpy
import sys
from contextlib import ExitStack
from unittest import mock

import pytest
import torch

from rlhf_cli.distributed import ranks as distributed
from rlhf_cli.errors import RlhfError, RunFailed
from rlhf_cli.rollout.vllm.client import LearnerClient
from rlhf_cli.rollout.vllm.process import SERVER, VllmProcess
from tests.support import rl_cases
from tests.support.family_runs import ZERO3
from tests.support.ppo_models import write_reward_run

PLACES = {
    "loading": ("rlhf_cli.training.rl.models.load_classifier", distributed.LOADING),
    "generation": ("rlhf_cli.rollout.builtin.slots.Slots.collect", distributed.GENERATION),
    "reward_model": ("transformers.models.gpt2.modeling_gpt2.GPT2MLP.forward", distributed.SCORING),
    "function": ("rlhf_cli.reward.function.calls.await_all", distributed.SCORING),
    "reference": ("rlhf_cli.distributed.frozen._Shards.gathered", distributed.REFERENCE),
    "checkpoint": ("rlhf_cli.distributed.checkpoint.rng_state", distributed.SAVING),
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

        target, phase = PLACES[place]
        with mock.patch(target, fail), pytest.raises((torch.OutOfMemoryError, RlhfError)) as raised:
            rl_cases.run(ranks, "ppo", run_dir, [*words, "train.save_every=1"])
    assert distributed.out_of_memory(raised.value) is error
    assert getattr(error, distributed.PHASE) == phase
    assert place == "function" or not isinstance(raised.value, RunFailed), "stages answer that with a collective"


def test_handing_over_to_vllm_counts_as_generation():
    client = mock.MagicMock(_is_awake=False)
    client._files.write.side_effect = client._make_room.side_effect = torch.OutOfMemoryError
    for call in (LearnerClient.sync_weights, lambda client: LearnerClient.awake(client).__enter__()):
        with pytest.raises(torch.OutOfMemoryError) as raised:
            call(client)
        assert getattr(raised.value, distributed.PHASE) == distributed.GENERATION


@pytest.mark.distributed
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.exhaustive_cases("reward_model", "function", "reference")
def test_no_collective_follows_the_error(place, words, run_on_ranks, tmp_path):
    if place == "reference":  # one that is named is probed before anything is scored
        words = [*words, *(word.replace("model.path", "ppo.ref") for word in words if word.startswith("model.path"))]
    num_ranks = 2 if place in ("generation", "reward_model") else 1  # where all ranks fail alike
    run_on_ranks(num_ranks, f"{__name__}:run_out_of_memory", place=place, run_dir=str(tmp_path / "run"), words=words)


@pytest.mark.parametrize(
    ("error", "is_out_of_memory"),
    [
        (torch.distributed.DistBackendError("NCCL error\nLast error:\nCuda failure 2 'out of memory'"), True),
        (torch.distributed.DistBackendError("NCCL error\nLast error:\nCuda failure 'out of memory'"), True),
        (torch.distributed.DistBackendError("Last error:\nFailed to CUDA calloc async 608 bytes"), True),
        # As torch 2.16 raises it in tests/cuda/test_runs.py.
        (
            RuntimeError(
                "NCCL AllReduce failed: unhandled cuda error\nNCCL Last Error: Cuda failure 2 'out of memory'"
            ),
            True,
        ),
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"), True),
        (RuntimeError("Triton Error [CUDA]: out of memory"), True),
        (torch.distributed.DistBackendError("NCCL error\nLast error:\nCuda failure 1 'invalid argument'"), False),
        (RuntimeError("CUDA error: CUBLAS_STATUS_EXECUTION_FAILED"), False),
        (RuntimeError("the graded program ran out of memory"), False),
        (RuntimeError("CUDA error: out of memory"), True),
        (RuntimeError("the server replied 500: CUDA out of memory"), False),
        (RuntimeError("the server replied 500: CUDA error: out of memory"), False),
        (RunFailed("the reward server answered: CUDA out of memory"), False),
    ],
)
def test_the_memory_errors_of_other_libraries_are_recognized(error, is_out_of_memory):
    assert (distributed.out_of_memory(error) is error) == is_out_of_memory


def error_of_split_start(text, monkeypatch):
    """Return the server's error if a worker fails as in vLLM 0.32's multiproc_executor.py."""
    logger = logging.getLogger("vllm.v1.executor.multiproc_executor")

    def start_workers(**arguments):
        logger.error("WorkerProc failed to start.", exc_info=RuntimeError(text))
        raise RuntimeError("WorkerProc initialization failed")

    monkeypatch.setattr(logger, "filters", [])
    vllm = mock.Mock(LLM=start_workers, DummyModelLoader=object)
    for name in ("vllm", "vllm.model_executor.model_loader"):
        monkeypatch.setitem(sys.modules, name, vllm)
    server = runpy.run_path(str(SERVER), run_name="__mp_main__")
    monkeypatch.setenv(server["WORKER_ERRORS"], "")
    with pytest.raises(RuntimeError) as raised:
        server["Server"]([]).start()
    return str(raised.value)


@pytest.mark.parametrize(
    ("text", "phase"),
    [
        ("RuntimeError: CUDA Error: out of memory at cumem_allocator.cpp:62", distributed.VLLM),
        ("OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB", distributed.VLLM),
        ("ValueError: No available memory for the cache blocks", distributed.GENERATION),
        ("KeyError: 'lm_head.weight'", None),
    ],
)
@pytest.mark.parametrize("is_split", [False, True])
def test_an_error_that_vllm_reports_names_the_side_that_has_to_shrink(text, phase, is_split, monkeypatch):
    if is_split:
        text = error_of_split_start(text, monkeypatch)
    process = VllmProcess.__new__(VllmProcess)
    process.first_rank = 0
    process._python = "python"
    process._unread = bytearray(json.dumps({"error": text}).encode() + b"\n")
    with pytest.raises(RlhfError) as raised, distributed.memory_phase(distributed.GENERATION):
        process.receive()
    assert getattr(distributed.out_of_memory(raised.value), distributed.PHASE, None) == phase
    assert isinstance(raised.value, RunFailed) == (phase is None)
    assert (raised.value.exit_code, process.has_failed) == (1, True)

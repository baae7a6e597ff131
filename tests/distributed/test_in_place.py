"""Training in fp32 without second copies gives bitwise the results of DeepSpeed's own step."""

from __future__ import annotations

import gc
from contextlib import nullcontext
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn

from rlhf_cli.distributed import engine as engines
from rlhf_cli.distributed import in_place
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.distributed.zero_state import MASTER, Ema, fragments
from rlhf_cli.options.schema import DeepspeedConfig
from tests.support.dist_cases import make, one_step, optim_config, tiny_llama, weights

pytestmark = pytest.mark.distributed


def train(ranks: Ranks, zero: dict[str, Any], offloads: bool) -> list[Any]:
    """Everything that five steps leave. One has a broken gradient, and two parameters never get any."""
    model = tiny_llama()
    model.unused = nn.ParameterList([torch.ones(4, 4), torch.ones(3)])
    deepspeed = DeepspeedConfig(json={"zero_optimization": zero})
    groups = engines.param_groups(model, 0.1)
    engine = engines.make_engine(model, groups, optim_config(), deepspeed, torch.float32, ranks)
    average = Ema(engine, 0.5)
    steps = []
    for step in range(5):
        with engines.offloaded(engine) if offloads else nullcontext():
            pass
        _, norm = one_step(engine, step, factor=float("nan") if step == 2 else 1.0)
        steps.append((norm, engine.skipped, engine.inner.global_steps))
        average.update()
    state = {name: (fragment.state, fragment.step) for name, fragment in fragments(engine).items()}
    found = [steps, weights(engine), state, average.weights()]
    engine.destroy()
    return found


@mock.patch.object(in_place, "NORM_CHUNK", 100)
def compare_with_deepspeed(ranks: Ranks, zero: dict[str, Any]) -> None:
    with (
        mock.patch.object(engines, "shares_master_weights", return_value=False),
        mock.patch.object(engines, "steps_in_place", return_value=False),
    ):
        expected = train(ranks, zero, False)
    assert [skipped for _, skipped, _ in expected[0]] == [False, False, True, False, False]
    for offloads in (False, True):
        torch.testing.assert_close(train(ranks, zero, offloads), expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("world_size", "zero"),
    [(1, {"stage": 1}), (1, {"stage": 1, "parameter_alignment": True}), (2, {"stage": 1}), (2, {"stage": 2})],
)
def test_results_are_deepspeeds(run_on_ranks: Any, world_size: int, zero: dict[str, Any]) -> None:
    run_on_ranks(world_size, f"{__name__}:compare_with_deepspeed", zero=zero)


def live_bytes() -> int:
    gc.collect()
    tensors = (found for found in gc.get_objects() if issubclass(type(found), torch.Tensor) and not found.is_meta)
    return sum({t.untyped_storage().data_ptr(): t.untyped_storage().nbytes() for t in tensors}.values())


@mock.patch.object(in_place, "NORM_CHUNK", 1000)
def count_copies(ranks: Ranks) -> None:
    before = live_bytes()
    engine = make(ranks, 2, model=nn.Linear(256, 256, bias=False))
    weight = engine.module.weight
    for _ in range(2):
        engine.backward(engine.forward(torch.ones(1, 256)).sum())
        with torch.profiler.profile(profile_memory=True) as profile:
            engine.step(1e-3)
    assert (live_bytes() - before) / weight.nbytes == pytest.approx(3, abs=0.1), "the weights and two moments"
    assert 0 < max(event.self_cpu_memory_usage for event in profile.events()) < weight.nbytes / 10
    with engines.offloaded(engine):
        pass
    assert fragments(engine)["weight"].state[MASTER].data_ptr() == weight.data_ptr()
    engine.destroy()


def test_there_are_no_second_copies(run_on_ranks: Any) -> None:
    run_on_ranks(1, f"{__name__}:count_copies")

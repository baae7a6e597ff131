"""Optimizer state by parameter name: written on one layout, read on another."""

from __future__ import annotations

import json
import random
import weakref
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from rlhf_cli.distributed import checkpoint, zero_state
from rlhf_cli.distributed import engine as engines
from rlhf_cli.distributed.checkpoint import CheckpointPart
from rlhf_cli.distributed.engine import offloaded
from rlhf_cli.distributed.ranks import Ranks, barrier, broadcast_object
from rlhf_cli.errors import CheckpointError
from rlhf_cli.training.run.saving.contents import engine_part
from tests.support.dist_cases import difference, first_moments, freeze, make, one_step, tiny_llama, train_plain, weights

pytestmark = pytest.mark.distributed
HERE = "tests.distributed.test_zero_state"


def draw() -> list[float]:
    """A random number of each generator; NumPy keeps a second normal one for the next call."""
    return [random.random(), np.random.standard_normal(), float(torch.rand(()))]


def train_on(ranks: Ranks, stage: int, dtype: str, run_dir: str, resume: bool) -> Any:
    """Two steps and a checkpoint, or the newest checkpoint in a model that starts with other weights; then two more
    steps: (their losses, weights, moving averages, a random number of each generator)."""
    model, steps, path = tiny_llama(), None, None
    checkpoint.seed_everything(5, ranks.rank)
    if resume:
        path = broadcast_object(checkpoint.newest_valid(Path(run_dir)) if ranks.is_main else None)
        steps = zero_state.saved_steps(path / "engine")
        for parameter in model.parameters():
            parameter.data.add_(1.0)
    engine = make(ranks, stage, dtype, model=model, steps=steps)
    ema = zero_state.Ema(engine, 0.2)
    average = CheckpointPart(ema.export_state, ema.import_state, ema.num_bytes)
    parts = {"engine": engine_part(engine), "average": average}
    if path is not None:
        checkpoint.load(path, parts, ranks, seed=5)
    else:
        expected = weights(engine)
        for step, decay in enumerate((2 / 11, 0.2)):  # the first less than its own
            one_step(engine, step)
            ema.update()
            expected = {n: decay * expected[n] + (1 - decay) * weight for n, weight in weights(engine).items()}
        averages = ema.weights()
        if ranks.is_main and dtype == "fp32":
            assert difference({n: t.numpy() for n, t in averages.items()}, expected) < 1e-6
        draw()
        checkpoint.save(Path(run_dir), 2, ranks, parts, {}, keep=2)
    losses = []
    for step in range(2, 4):
        losses.append(one_step(engine, step)[0])
        ema.update()
    averages = {name: tensor.float().numpy() for name, tensor in ema.weights().items()}
    result = losses, weights(engine), averages, draw()
    engine.destroy()
    return result


@pytest.mark.parametrize(
    ("dtype", "saved", "resumed"),  # on (number of ranks, ZeRO stage)
    [
        ("bf16", (2, 1), (2, 1)),
        ("bf16", (2, 3), (2, 3)),
        ("fp32", (2, 3), (1, 3)),
        ("fp32", (1, 0), (2, 3)),
    ],
)
def test_resume(
    run_on_ranks: Any, tmp_path: Path, dtype: str, saved: tuple[int, int], resumed: tuple[int, int]
) -> None:
    first, second = (
        run_on_ranks(world, f"{HERE}:train_on", stage=stage, dtype=dtype, run_dir=str(tmp_path), resume=resume)
        for (world, stage), resume in ((saved, False), (resumed, True))
    )
    rounding = 0.0 if saved == resumed else 1e-5  # bitwise on the same layout
    assert np.allclose(first[0][0], second[0][0], rtol=0, atol=rounding)
    for one, other in zip(first[0][1:3], second[0][1:3], strict=True):
        assert difference(one, other) <= rounding
    if len(first) == len(second):
        assert [result[3] for result in first] == [result[3] for result in second]  # random numbers go on


@pytest.mark.parametrize("stage", [2, 3])
def test_files(ranks: Ranks, tmp_path: Path, stage: int) -> None:
    """An engine that has trained on gets its state back, from small files, and takes the same step again."""
    engine, tokens = make(ranks, stage), torch.arange(6)[None]
    one_step(engine, 0)
    is_whole = [p.ds_status.name == "AVAILABLE" for p in engine.module.parameters() if stage == 3]
    assert any(is_whole) == (stage == 3), "no small parameter stays whole"
    usual, zero_state.FILE_BYTES = zero_state.FILE_BYTES, 20_000
    zero_state.export_state(engine, tmp_path)
    zero_state.FILE_BYTES = usual
    barrier()
    found = []
    for _ in range(2):  # nothing may gather the weights in between: that would let go of stale ones
        zero_state.import_state(engine, tmp_path)
        with torch.no_grad():
            before = engine.forward(input_ids=tokens).logits
        done = one_step(engine, 1)
        with torch.no_grad():
            found.append([before, torch.tensor(done), engine.forward(input_ids=tokens).logits])
    engine.destroy()
    assert all(map(torch.equal, *found, strict=True))

    index = json.loads((tmp_path / "index.json").read_text())
    assert index["loss_scaler"] == {}
    # Embedding and head have 33 * 15 * 12 bytes = 5940 each, a block's MLP 3 * 25 * 15 * 12 = 13500: 57 kB in all.
    files = {f"state-{rank:05d}-{number:03d}.safetensors" for rank in (0, 1) for number in (0, 1)}
    assert files <= {path.name for path in tmp_path.iterdir()}
    for name, parameter in tiny_llama().named_parameters():
        stored = index["parameters"].pop(name)
        assert (stored["shape"], stored["step"]) == (list(parameter.shape), 1)
        tensors = load_file(tmp_path / stored["file"])
        found = {tensors[f"{kind}/{name}"].shape for kind in ("master", "exp_avg", "exp_avg_sq")}
        assert found == {(parameter.numel(),)}
    assert not index["parameters"]


@pytest.mark.parametrize("stage", [1, 3])
def test_state_held_over_a_change_of_trainable_parameters(ranks: Ranks, stage: int) -> None:
    """Two steps on everything but block 1, then two on everything but block 0, as LISA does."""
    model = tiny_llama()
    freeze(model, "layers.1.")
    first = make(ranks, stage, model=model)
    count_hooks = lambda: sum(len(m._forward_hooks) + len(m._forward_pre_hooks) for m in model.modules())
    num_hooks = count_hooks()
    for step in range(2):
        one_step(first, step)
    inner, held = weakref.ref(first.inner), zero_state.hold_state(first)
    first.destroy()  # and `first` stays, as it does in the loop's callers
    freeze(model, "layers.0.")
    engine = make(ranks, stage, model=model, steps=held.steps)
    zero_state.restore_state(engine, held)
    for step in range(2, 4):
        one_step(engine, step)
    assert inner() is None, "the first engine's memory is held"
    assert count_hooks() == num_hooks, "DeepSpeed left hooks on the model"
    found = weights(engine)
    if ranks.is_main:
        plain = train_plain(4, frozen=["layers.1.", "layers.1.", "layers.0.", "layers.0."])[1]
        assert difference(found, plain) < 1e-5
    engine.destroy()


def test_refusals_name_the_parameter(ranks: Ranks, tmp_path: Path) -> None:
    """Weights that left the optimizer; then a model with other trainable parameters."""
    engine = make(ranks, 2, "bf16")  # in fp32 they may be the master weights themselves
    zero_state.export_state(engine, tmp_path)
    engine.module.model.norm.weight.data.add_(1.0)
    with pytest.raises(AssertionError, match=r"weights differ from .*: (\['model.norm.weight'\]|on another rank)"):
        zero_state.export_state(engine, tmp_path)
    engine.destroy()
    model = tiny_llama()
    freeze(model, "layers.1.mlp")
    engine = make(ranks, 2, model=model)
    missing = r"3 differ, .* model.layers.1.mlp.down_proj.weight \(shape stored: \[15, 25\], in the model: none\)"
    with pytest.raises(CheckpointError, match=missing):
        zero_state.import_state(engine, tmp_path)
    engine.destroy()


def test_the_loss_scaler_goes_on(ranks: Ranks, tmp_path: Path) -> None:
    """Two steps of infinite loss, two good ones, and a fresh engine that goes on from there.

    DeepSpeed refuses fp16 on a CPU because it is slow there; the arithmetic works.
    """
    engines.get_accelerator().is_fp16_supported = lambda: True
    scaler = lambda engine: (engine.inner.optimizer.loss_scaler.cur_scale, engine.inner.optimizer.loss_scaler.cur_iter)
    engine = make(ranks, 2, "fp16")
    for step in range(4):
        one_step(engine, step, factor=float("inf") if step < 2 else 0.01)
        assert engine.skipped == (step < 2)
    # The scale starts at 2^16; the first overflow uses up the hysteresis of 2, the second halves the scale.
    assert scaler(engine) == (32768, 4)
    zero_state.export_state(engine, tmp_path)
    barrier()  # rank 0 writes the index
    engine.destroy()
    engine = make(ranks, 2, "fp16", steps=zero_state.saved_steps(tmp_path))
    assert scaler(engine) == (65536, 0)
    zero_state.import_state(engine, tmp_path)
    assert scaler(engine) == (32768, 4)
    engine.destroy()


@pytest.mark.parametrize(("stage", "dtype"), [(2, "fp32"), (2, "bf16"), (3, "bf16")])
def test_offloading_between_steps_changes_nothing(ranks: Ranks, stage: int, dtype: str) -> None:
    def train(offloads: bool) -> tuple[Any, ...]:
        engine = make(ranks, stage, dtype)
        average = zero_state.Ema(engine, 0.5)
        steps = []
        for step in range(3):
            with offloaded(engine) if offloads else nullcontext():
                pass
            steps.append(one_step(engine, step))
            average.update()
        found = (steps, weights(engine), first_moments(engine), average.weights())
        engine.destroy()
        return found

    torch.testing.assert_close(train(offloads=True), train(offloads=False), rtol=0, atol=0)

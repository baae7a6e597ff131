"""model.tiled_mlp gives the gradients of the untiled model, and keeps none of an MLP's inner activations."""

from functools import partial
from unittest import mock

import pytest
import torch
from deepspeed.runtime.sequence_parallel.ulysses_sp import TiledMLP
from deepspeed.runtime.zero.partitioned_param_coordinator import PartitionedParameterCoordinator

from rlhf_cli.distributed.tiled_mlp import enable_tiled_mlp
from rlhf_cli.errors import ModelError
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.dense_mlps import NUM_TILES, dense_mlps
from rlhf_cli.models.lora import add_lora
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.models.trainable import apply_trainable
from rlhf_cli.options.schema import LoraConfig, TrainableConfig
from tests.support.dist_cases import difference, make, rows, token_loss_sum
from tests.support.families import FAMILIES, family_model
from tests.support.gradient_cases import assert_same_gradients, engine_gradients, own_rows, plain_gradients
from tests.support.ppo_models import open_train_read, ppo_config, write_adapter_run, write_policy_run
from tests.support.stage_cases import rm_words, run_rm, run_sft, words
from tests.support.tiny_models import noisy, tiny_model

WITHOUT_DENSE_MLP = ("opt", "qwen3_moe", "mixtral", "gpt_oss")


def build(name="llama", targets=None, tiled=True, dropout=0.0, **changes):
    model = family_model(name, use_cache=False, **changes)
    if targets:
        model = noisy(add_lora(model, LoraConfig(enabled=True, r=2, target_modules=targets, dropout=dropout)))
    else:
        apply_trainable(model, TrainableConfig())
    if tiled:
        enable_tiled_mlp(model)
    return model.train()


def gradients(module):
    return {name: p.grad for name, p in module.named_parameters() if p.grad is not None}


def test_an_mlp_that_blocks_share_is_not_tiled():
    model = build("llama", tiled=False)
    first, second = model.model.layers
    second.mlp.up_proj.weight = first.mlp.up_proj.weight
    with pytest.raises(ModelError, match=r"model\.tiled_mlp"):
        enable_tiled_mlp(model)


@pytest.mark.parametrize("name", FAMILIES)
def test_every_family_matches_or_is_rejected(name):
    model = build(name, tiled=False)
    if name in WITHOUT_DENSE_MLP:
        with pytest.raises(ModelError, match=rf"model\.tiled_mlp: {FAMILIES[name].architecture}"):
            enable_tiled_mlp(model)
        return
    token_loss_sum(model, rows(0)[:2]).backward()
    expected = gradients(model)
    model.zero_grad()
    enable_tiled_mlp(model)
    token_loss_sum(model, rows(0)[:2]).backward()
    assert_same_gradients(gradients(model), expected)


def compare_under_zero(ranks, name, stage, targets, checkpointing):
    model = build(name, targets)
    if checkpointing:
        enable_gradient_checkpointing(plain_model(model))
    expected = plain_gradients(ranks, build(name, targets, tiled=False))
    assert_same_gradients(engine_gradients(ranks, stage, model), expected)


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("world_size", "name", "stage", "targets", "checkpointing"),
    [
        (1, "llama", 2, None, True),  # steps in place
        (2, "llama", 1, "all-linear", False),
        (2, "llama", 2, None, False),
        (2, "llama", 3, None, True),
        (2, "llama", 3, "up_proj", False),  # the first MLP's input needs no gradient
        (2, "glm4_moe", 3, "all-linear", False),  # adapted as parameters, beside routed experts
    ],
)
def test_gradients_under_zero(run_on_ranks, world_size, name, stage, targets, checkpointing):
    case = {"name": name, "stage": stage, "targets": targets, "checkpointing": checkpointing}
    run_on_ranks(world_size, f"{__name__}:compare_under_zero", **case)


@pytest.mark.parametrize("num_tokens", [0, 1, NUM_TILES + 1, 2 * NUM_TILES])
def test_any_length_takes_the_same_number_of_tiles(num_tokens):
    mlp = dense_mlps(build())[0]
    sizes = []
    mlp.up_proj.register_forward_pre_hook(lambda _, inputs: sizes.append(inputs[0].shape[:-1].numel()))
    hidden = torch.randn(1, num_tokens, 32)
    output = mlp(hidden)
    output.sum().backward()
    assert sizes == [-(-num_tokens // NUM_TILES)] * 2 * NUM_TILES
    assert all(parameter.ds_grad_is_ready for parameter in mlp.parameters())
    sizes.clear()
    with torch.no_grad():
        torch.testing.assert_close(mlp(hidden), output)
    assert sizes == [num_tokens], "a pass without gradients is not tiled"


@pytest.mark.parametrize(
    ("name", "options"), [("llama", {"targets": "all-linear", "dropout": 0.5}), ("gpt2", {"resid_pdrop": 0.5})]
)
def test_the_backward_pass_repeats_the_dropout(name, options):
    """The reference computes the same tiles with plain autograd, so it draws the same random numbers."""
    hidden = torch.randn(2, NUM_TILES, 32)
    results = []
    for tiled in (True, False):
        mlp = dense_mlps(build(name, tiled=tiled, **options))[0]
        torch.manual_seed(0)
        output = mlp(hidden) if tiled else torch.cat([mlp(tile) for tile in hidden.flatten(0, 1).chunk(NUM_TILES)])
        between = torch.rand(1)
        output.square().sum().backward()
        results.append(gradients(mlp) | {"random numbers": torch.cat([between, torch.rand(1)])})
    assert_same_gradients(*results)


@pytest.mark.distributed
def test_zero3_gathers_an_mlp_once_for_all_tiles(ranks):
    name = "_PartitionedParameterCoordinator__all_gather_params"
    gather = getattr(PartitionedParameterCoordinator, name)
    engine = make(ranks, 3, model=build())
    weight = dense_mlps(engine.module)[0].up_proj.weight
    with mock.patch.object(PartitionedParameterCoordinator, name, autospec=True, side_effect=gather) as calls:
        engine.backward(token_loss_sum(engine.forward, own_rows(ranks, 0)))
    is_released = weight.numel() == 0
    engine.destroy()
    assert sum(any(p is weight for p in call.args[1]) for call in calls.call_args_list) == 2
    assert is_released


def count_tiled_mlps(work):
    """The result of `work()`, and how many different MLPs it differentiated in tiles."""
    with mock.patch.object(TiledMLP, "backward", side_effect=TiledMLP.backward) as calls:
        result = work()
    return result, len({id(call.args[0].self) for call in calls.call_args_list})


def train_supervised(ranks, stage, pairs, folder):
    run, make_words = {"sft": (run_sft, words), "rm": (run_rm, rm_words)}[stage]
    results = []
    for tiled in (False, True):
        given = make_words(pairs, model__tiled_mlp=tiled, train__max_steps=2, data__validation_split_percentage=5)
        results.append(count_tiled_mlps(partial(run, ranks, str(folder / str(tiled)), given)))
    (expected, none), (found, count) = results
    assert (none, count) == (0, 2), "one MLP in each block"
    assert found["eval_loss"] == pytest.approx(expected["eval_loss"], abs=1e-4)


@pytest.mark.distributed
@pytest.mark.parametrize("stage", ["sft", "rm"])
@pytest.mark.exhaustive_cases("rm")
def test_supervised_stages_train_alike(run_on_ranks, stage, pairs, tmp_path):
    run_on_ranks(1, f"{__name__}:train_supervised", stage=stage, pairs=pairs, folder=tmp_path)


def train_policy_and_critic(ranks, folder):
    write_adapter_run(folder / "rm", write_policy_run(folder / "sft", tiny_model(layers=1)))
    results = []
    for tiled in (False, True):
        config = ppo_config(folder / "sft", [{"path": str(folder / "rm")}], model={"tiled_mlp": tiled})
        (_, trained, _), count = count_tiled_mlps(partial(open_train_read, ranks, str(folder / str(tiled)), config, 1))
        results.append((trained["policy"], trained["critic"], count))
    expected, found = results
    assert (expected[2], found[2]) == (0, 2)
    assert max(difference(expected[0], found[0]), difference(expected[1], found[1])) < 1e-4


@pytest.mark.distributed
def test_policy_and_critic_train_alike(run_on_ranks, tmp_path):
    run_on_ranks(1, f"{__name__}:train_policy_and_critic", folder=tmp_path)

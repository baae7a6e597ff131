"""No copy of the experts outlives its block's forward pass, and the gradients are those of PEFT and transformers."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from peft.tuners.lora import ParamWrapper
from torch.multiprocessing.reductions import StorageWeakRef

from rlhf_cli.common.notices import was_raised
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.expert_weights import ExpertWeights
from rlhf_cli.models.lora import add_lora, experts, merged_copies, shared_copy
from rlhf_cli.models.lora.plan import expert_parameters
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.models.trainable import apply_trainable
from rlhf_cli.options.schema import LoraConfig, ModelConfig, TrainableConfig
from rlhf_cli.training.run.model.expert_adapters import prepare_expert_adapters, why_not_factored
from tests.support.dist_cases import make, rows, token_loss_sum
from tests.support.families import family_model
from tests.support.gradient_cases import assert_same_gradients, engine_gradients, own_rows, plain_gradients
from tests.support.launch_case import until
from tests.support.tiny_models import noisy

MIXTURES = [
    *("qwen3_moe", "mixtral", "gpt_oss", "glm4_moe", "deepseek_v3"),
    *("qwen3_5_moe", "llama4", "qwen3_next", "granitemoehybrid", "nemotron_h"),
]


def mixture(name, lora):
    model = family_model(name, use_cache=False)
    if lora:
        return noisy(add_lora(model, LoraConfig(enabled=True, r=2)))
    apply_trainable(model, TrainableConfig())
    return model


def with_pefts_forward(model):
    for module in model.modules():
        if isinstance(module, ParamWrapper):
            del module.forward
    return model


def watch_experts(model):
    """A list that gets a weak reference to the memory of each stack of experts that a forward pass multiplies with."""
    used = []
    for name in expert_parameters(dict(model.named_modules())):
        parent, _, leaf = name.rpartition(".")

        def note(module, _, leaf=leaf):
            used.append(StorageWeakRef(getattr(module, leaf).untyped_storage()))

        model.get_submodule(parent).register_forward_pre_hook(note)
    return used


@pytest.mark.parametrize(("name", "kernel"), [*((name, None) for name in MIXTURES), ("qwen3_moe", "eager")])
@pytest.mark.exhaustive_cases("llama4*", "qwen3_next*", "granite*", "qwen3_5*")
def test_adapted_experts_are_rebuilt(name, kernel):
    model = mixture(name, lora=True).train()
    if kernel:
        plain_model(model).set_experts_implementation(kernel)
    used = watch_experts(model)
    with ExpertWeights(model).saving_references():
        loss = token_loss_sum(model, rows(0)[:2])
    assert used
    assert all(weight.expired() for weight in used)
    loss.backward()
    reference = with_pefts_forward(mixture(name, lora=True)).train()
    token_loss_sum(reference, rows(0)[:2]).backward()
    found, expected = ({n: p.grad for n, p in m.named_parameters() if p.requires_grad} for m in (model, reference))
    assert_same_gradients(found, expected)


def start_of_run(ranks=None, factored_experts=True, dtype="fp32"):
    """What `prepare_expert_adapters` reads of a run."""
    config = SimpleNamespace(model=ModelConfig(dtype=dtype), lora=LoraConfig(factored_experts=factored_experts))
    return mock.Mock(config=config, ranks=ranks or Ranks(0, 1, 0, torch.device("cpu")))


def factored(model):
    for wrapper in experts.adapted_experts(model):
        experts.use_factors(wrapper)
    return model


@pytest.mark.parametrize("name", MIXTURES)
@pytest.mark.exhaustive_cases("qwen3_next", "granite*", "qwen3_5*", "glm4*")
def test_factored_adapters_compute_what_peft_does(name):
    model = mixture(name, lora=True).train()
    assert any(experts.adapted_experts(model)) == (name != "llama4"), "which does not use the experts interface"
    assert why_not_factored(model, start_of_run(dtype="bf16")) is None
    models = (factored(model), with_pefts_forward(mixture(name, lora=True)).train())
    losses = [token_loss_sum(one, rows(0)[:2]) for one in models]
    assert losses[0].item() == pytest.approx(losses[1].item(), rel=1e-5)
    sum(losses).backward()
    found, expected = ({n: p.grad for n, p in m.named_parameters() if p.requires_grad} for m in models)
    for key, gradient in expected.items():
        assert (found[key] - gradient).norm() <= 1e-5 * gradient.norm(), key


@pytest.mark.parametrize(("targets", "rank"), [("all-linear", 8), (["down_proj"], 3)])
@torch.no_grad()
def test_factored_adapters_can_be_disabled_and_merged(targets, rank):
    def loss(model):
        return token_loss_sum(model, rows(0)[:2]).item()

    model = noisy(add_lora(family_model("qwen3_moe"), LoraConfig(enabled=True, r=rank, target_modules=targets)))
    adapted = loss(model)
    with model.disable_adapter():
        base = loss(model)
    assert adapted != pytest.approx(base, rel=1e-3)
    factored(model)
    with mock.patch.object(ParamWrapper, "get_delta_weight", side_effect=AssertionError):
        assert loss(shared_copy(model)) == pytest.approx(adapted, rel=1e-5)
        with model.disable_adapter():
            assert loss(model) == base
    with merged_copies(model):
        assert loss(model) == pytest.approx(adapted, rel=1e-5)
    assert loss(model.merge_and_unload()) == pytest.approx(adapted, rel=1e-5)


def with_half_the_gradient(wrapper, factors=experts._factors):
    first, second = factors(wrapper)
    return experts.Factors((first + first.detach()) / 2, second)


@pytest.mark.distributed
@pytest.mark.parametrize("fault", ["none", "gradient", "error", "switched off"])
def test_all_ranks_keep_pefts_formula_if_the_probe_fails_on_one(ranks, fault):
    model = mixture("qwen3_moe", lora=True)
    run = start_of_run(ranks, factored_experts=fault != "switched off")
    faults = {"gradient": with_half_the_gradient, "error": mock.Mock(side_effect=RuntimeError("no kernel"))}
    random_state = torch.get_rng_state()
    with mock.patch.object(experts, "_factors", faults[fault]) if ranks.rank and fault in faults else nullcontext():
        prepare_expert_adapters(model, run)
    assert torch.equal(torch.get_rng_state(), random_state)
    assert any(hasattr(module, experts.FACTORS) for module in model.modules()) == (fault == "none")
    assert was_raised("slow_path") == (fault in faults)


@pytest.mark.distributed
@pytest.mark.parametrize(("name", "fraction"), [("qwen3_moe", 0.5), ("gpt_oss", 0.0)])
@pytest.mark.exhaustive_cases("gpt_oss*")
def test_factored_adapters_under_zero3(ranks, name, fraction):
    model = factored(mixture(name, lora=True))
    enable_gradient_checkpointing(plain_model(model), fraction)
    expected = plain_gradients(ranks, with_pefts_forward(mixture(name, lora=True)))
    assert_same_gradients(engine_gradients(ranks, 3, model), expected)


def test_a_change_in_place_is_still_detected():
    with ExpertWeights(mixture("qwen3_moe", lora=True)).saving_references():
        result = torch.ones(2, requires_grad=True).exp()
    with pytest.raises(AssertionError):
        result.add_(1).sum().backward()


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("name", "stage", "lora", "checkpointing"),
    [
        ("qwen3_moe", 2, True, False),
        ("qwen3_moe", 3, True, True),
        ("qwen3_moe", 3, False, False),
        ("deepseek_v3", 3, True, False),
        ("gpt_oss", 3, False, False),
        ("llama4", 3, False, True),
    ],
)
@pytest.mark.exhaustive_cases("deepseek*", "gpt_oss*", "llama4*", "qwen3_moe-3-False*")
def test_gradients_under_zero(ranks, name, stage, lora, checkpointing):
    model = mixture(name, lora)
    if checkpointing:
        enable_gradient_checkpointing(plain_model(model))
    expected = plain_gradients(ranks, with_pefts_forward(mixture(name, lora)))
    assert_same_gradients(engine_gradients(ranks, stage, model), expected)


@pytest.mark.distributed
@pytest.mark.parametrize("lora", [False, True, "factored"])
def test_zero3_frees_the_weights_of_a_finished_block(ranks, lora):
    model = mixture("qwen3_moe", lora).train()
    engine = make(ranks, 3, model=factored(model) if lora == "factored" else model)
    used = watch_experts(engine.module)

    def note(layer, _):
        used.append(StorageWeakRef(layer.weight.untyped_storage()))

    for module in engine.module.modules():
        if type(module) is torch.nn.Linear:
            module.register_forward_pre_hook(note)
    loss = token_loss_sum(engine.forward, own_rows(ranks, 0))
    assert used
    # gloo's thread reports an all-gather as complete before it releases the result. A saved weight would never expire.
    until(lambda: all(weight.expired() for weight in used), seconds=20.0)
    engine.backward(loss)
    engine.destroy()

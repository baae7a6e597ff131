"""No copy of the experts outlives its block's forward pass, and the gradients are those of PEFT and transformers."""

import pytest
import torch
from peft.tuners.lora import ParamWrapper
from torch.multiprocessing.reductions import StorageWeakRef

from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.expert_weights import ExpertWeights
from rlhf_cli.models.load import enable_gradient_checkpointing
from rlhf_cli.models.lora import add_lora
from rlhf_cli.models.lora.plan import expert_parameters
from rlhf_cli.models.trainable import apply_trainable
from rlhf_cli.schema import LoraConfig, TrainableConfig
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
def test_gradients_under_zero(ranks, name, stage, lora, checkpointing):
    model = mixture(name, lora)
    if checkpointing:
        enable_gradient_checkpointing(plain_model(model))
    expected = plain_gradients(ranks, with_pefts_forward(mixture(name, lora)))
    assert_same_gradients(engine_gradients(ranks, stage, model), expected)


@pytest.mark.distributed
@pytest.mark.parametrize("lora", [False, True])
def test_zero3_frees_the_weights_of_a_finished_block(ranks, lora):
    engine = make(ranks, 3, model=mixture("qwen3_moe", lora).train())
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

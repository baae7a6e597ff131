"""An offloaded optimizer takes the planned CPU memory, and keeps training after an overflow in fp16."""

import weakref
from unittest import mock

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from rlhf_cli.distributed import engine as engines
from rlhf_cli.distributed import zero_state
from rlhf_cli.distributed.ranks import barrier
from rlhf_cli.launch import agent
from rlhf_cli.models.load import DTYPES
from rlhf_cli.models.memory import pinned
from rlhf_cli.models.memory.estimate import TrainingMemory
from rlhf_cli.options.schema import LoraConfig, ModelConfig
from tests.support.dist_cases import make, one_step, tiny_llama, zero_config


@pytest.mark.distributed
@pytest.mark.parametrize("stage", [2, 3])
def test_only_the_steps_that_overflow_are_skipped(ranks, stage):
    """Each of the 64 weights gets a gradient of 1/256 from two passes on each of two ranks, so the norm is 8/64."""
    engines.get_accelerator().is_fp16_supported = lambda: True
    engines.get_accelerator().supported_dtypes = lambda: list(DTYPES.values())
    engine = make(ranks, stage, "fp16", torch.nn.Sequential(torch.nn.Linear(8, 8, bias=False)), offload=True)
    norms = []
    for step in range(6):
        overflows = step in (0, 3) and ranks.is_main
        for factor in (1e6 if overflows else 1 / 256, 1 / 256):
            engine.backward(factor * engine.forward(torch.ones(1, 8).half()).float().sum())
        norms.append(engine.step(1e-3).item())
    assert norms == pytest.approx([float("inf"), 0.125, 0.125] * 2)


@pytest.mark.distributed
@pytest.mark.parametrize(("stage", "dtype"), [(1, "bf16"), (2, "bf16"), (2, "fp32"), (3, "bf16")])
def test_the_estimate_is_what_deepspeed_allocates(ranks, stage, dtype):
    """DeepSpeed pins every buffer that it offloads, except for Adam's moments."""
    sizes = {"hidden_size": 128, "intermediate_size": 320, "num_hidden_layers": 3, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=300, **sizes)
    storages = []

    def pin(tensor, **_):
        storages.append(weakref.ref(tensor.untyped_storage()))
        return tensor

    with mock.patch.object(engines.get_accelerator(), "pin_memory", pin):
        engine = make(ranks, stage, dtype, LlamaForCausalLM(config), offload=True)
        one_step(engine, 0)
    buffers = [storage().nbytes() for storage in storages if storage() is not None]
    states = engine.inner.optimizer.optimizer.state.values()
    moments = sum(tensor.nbytes for state in states for tensor in state.values())
    settings = (ModelConfig(), LoraConfig(), zero_config(stage, offload=True), DTYPES[dtype])
    planned = TrainingMemory(config, *settings, ranks.world_size, 8, on_cpu=False).estimate(1, 0).host
    assert planned == pytest.approx(moments + sum(buffers), rel=0.01), buffers


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        (None, "expandable_segments:True,pinned_max_cached_size_mb:4"),
        ("max_split_size_mb:64", "max_split_size_mb:64,pinned_max_cached_size_mb:4"),
        ("", "pinned_max_cached_size_mb:4"),
        ("pinned_max_cached_size_mb:512", "pinned_max_cached_size_mb:512"),
    ],
)
def test_ranks_pin_exact_sizes(monkeypatch, tmp_path, own, expected):
    monkeypatch.setattr(agent, "visible_gpus", lambda: 1)
    for name in pinned.VARIABLES:
        monkeypatch.delenv(name, raising=False)
    if own is not None:
        monkeypatch.setenv("PYTORCH_ALLOC_CONF", own)
    environment = agent.rank_environment(agent.NodeJob(str(tmp_path), "", [1], 0, 1.0), {})
    assert [value for name, value in environment.items() if name.endswith("ALLOC_CONF")] == [expected]


def llama_with_fp32_weight():
    """ZeRO-3 keeps the weights that a model lists in fp32, such as the routers of ERNIE 4.5."""
    model = tiny_llama()
    model._keep_in_fp32_modules_strict = ["factor"]
    block = model.model.layers[0]
    block.factor = torch.nn.Parameter(torch.ones(4))
    block.register_forward_hook(lambda module, inputs, output: output * module.factor.mean().to(output.dtype))
    return model


@pytest.mark.distributed
@pytest.mark.parametrize("offload", [False, True])
def test_an_unsharded_model_never_moves_at_once_and_keeps_its_precisions(ranks, offload):
    model = llama_with_fp32_weight()
    factor = model.model.layers[0].factor
    factor.data.fill_(1.001)  # 1 in bf16
    with mock.patch.object(model, "to", side_effect=AssertionError("all weights would be on one GPU")):
        engine = make(ranks, 3, "bf16", model, offload=offload)
    with engines.gathered([factor]):
        assert factor.tolist() == pytest.approx([1 if offload else 1.001] * 4)
    one_step(engine, 0)


@pytest.mark.distributed
def test_a_model_with_two_precisions_resumes_and_makes_room_for_vllm(ranks, tmp_path):
    engine = make(ranks, 3, "bf16", llama_with_fp32_weight())
    assert {parameter.dtype for parameter in engine.module.parameters()} == {torch.float32, torch.bfloat16}
    one_step(engine, 0)
    zero_state.export_state(engine, tmp_path)
    barrier()
    expected = [one_step(engine, step) for step in (1, 2)]
    resumed = make(ranks, 3, "bf16", llama_with_fp32_weight(), zero_state.saved_steps(tmp_path))
    zero_state.import_state(resumed, tmp_path)
    with engines.offloaded(resumed):
        pass
    assert [one_step(resumed, step) for step in (1, 2)] == expected

"""vLLM receives the policy's weights: merged, under checkpoint names, and all of them.

The tests with the real vLLM run only if RLHF_VLLM names its environment (`rlhf install-vllm`).
"""

import os
import sys
from contextlib import closing
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from rlhf_cli.distributed import engine as engines
from rlhf_cli.errors import RunFailed
from rlhf_cli.models.architecture import is_wrapper
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.load import load_policy
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.options.schema import DeepspeedConfig, LoraConfig, OptimConfig, ReadModelConfig, RolloutConfig
from rlhf_cli.options.schema.generation import RolloutVllmConfig
from rlhf_cli.rollout.request import Request
from rlhf_cli.rollout.vllm.client import LearnerClient, VllmClient
from rlhf_cli.rollout.vllm.server import load_in_worker
from rlhf_cli.rollout.vllm.weights import WeightFiles, served_model, tied_head_name, weight_files
from tests.support.families import write_family
from tests.support.generation import generate_all
from tests.support.installed_vllm import REAL_VLLM
from tests.support.tiny_models import noisy, tiny_tokenizer
from tests.support.vllm_cases import python as python
from tests.support.vllm_cases import sent_weights

# vLLM's CPU kernels need heads of at least this width.
SHAPE = {
    "hidden_size": 128,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 64,
    "max_position_embeddings": 128,
}
FAMILIES = {
    "llama": {"tie_word_embeddings": True},
    "gemma2": {},  # vLLM's class has no head
    "gemma4_text": {  # has constants in buffers
        "layer_types": ["sliding_attention", "full_attention"],
        "global_head_dim": 64,
        "vocab_size_per_layer_input": 64,
        "hidden_size_per_layer_input": 8,
    },
    "mixtral": {"num_local_experts": 4},  # transformers renames and fuses the experts
    "qwen3_moe": {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 128},
    "glm4_moe": {"n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 128},  # has a router buffer
    "gpt_oss": {"num_local_experts": 4, "num_experts_per_tok": 2},  # vLLM copies its experts and sinks directly
}


def write_model(family, directory):
    tokenizer = tiny_tokenizer()
    tokens = {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id, "pad_token_id": None}
    config = transformers.AutoConfig.for_model(family, **SHAPE, **tokens, **FAMILIES[family])
    torch.manual_seed(0)
    model = noisy(transformers.AutoModelForCausalLM.from_config(config), scale=0.15)
    model.get_input_embeddings().weight.data *= 0.1  # with a tied head it would only repeat the last token
    model.save_pretrained(directory)
    return directory


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("with_adapter", [False, True])
def test_the_weights_are_those_of_a_saved_checkpoint(family, with_adapter, tmp_path):
    model = load_policy(ReadModelConfig(), write_model(family, tmp_path / "base"), torch.float32)
    if with_adapter:
        model = noisy(add_lora(model, LoraConfig(enabled=True, r=4)), seed=1)
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    sent = sent_weights(model, num_parts=3)
    torch.testing.assert_close(dict(model.state_dict()), before, rtol=0, atol=0)

    if tied_head := tied_head_name(model):
        assert torch.equal(sent.pop(tied_head), sent["model.embed_tokens.weight"])
    (model.merge_and_unload() if with_adapter else model).save_pretrained(tmp_path / "saved")
    torch.testing.assert_close(sent, load_file(tmp_path / "saved" / "model.safetensors"))


@pytest.mark.parametrize("family", ["qwen3_5", "qwen3_5_moe", "gemma3", "gemma4", "mistral3", "llama4"])
def test_of_a_wrapper_the_language_model_is_sent(family, tmp_path):
    wrapper = load_policy(ReadModelConfig(), write_family(tmp_path / "wrapper", family), torch.float32)
    model = noisy(add_lora(wrapper, LoraConfig(enabled=True, r=4)), seed=1)
    config = served_model(model).config
    config.tie_word_embeddings = False
    config.save_pretrained(tmp_path)
    save_file(sent_weights(model), tmp_path / "model.safetensors")
    served, report = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, output_loading_info=True)
    assert not any(report.values())
    assert not is_wrapper(served)
    tokens = torch.arange(5, 25)[None]
    torch.testing.assert_close(served(input_ids=tokens).logits, model(input_ids=tokens).logits, rtol=0, atol=1e-4)


def test_an_adapter_on_a_tied_head_leaves_the_embeddings_alone(tmp_path):
    base = load_policy(ReadModelConfig(), write_model("llama", tmp_path), torch.float32)
    model = noisy(add_lora(base, LoraConfig(enabled=True, r=4, target_modules=["lm_head"])), seed=1)
    sent = sent_weights(model)
    assert tied_head_name(model) is None
    assert torch.equal(sent["model.embed_tokens.weight"], model.get_input_embeddings().weight)
    hidden = torch.randn(3, SHAPE["hidden_size"])
    torch.testing.assert_close(hidden @ sent["lm_head.weight"].T, model.get_output_embeddings()(hidden))


def test_later_weights_replace_the_earlier_ones_in_the_same_files(tmp_path):
    """The model has two dtypes, and an odd number of narrow elements before a wide one."""
    model = load_policy(ReadModelConfig(), write_model("gemma2", tmp_path), torch.bfloat16)
    model.model.norm.register_buffer("a", torch.ones(3, dtype=torch.bfloat16))
    model.model.norm.register_buffer("b", torch.tensor(2.0))
    open_before = set(os.listdir("/proc/self/fd"))
    with closing(WeightFiles()) as files:
        paths = files.write_part(model, 0, 1)
        inodes = [os.stat(path).st_ino for path in paths]
        noisy(model, seed=1)
        assert [os.stat(path).st_ino for path in files.write_part(model, 0, 1)] == inodes
        sent = {name: tensor.clone() for path in paths for name, tensor in load_file(path).items()}
    torch.testing.assert_close(sent, dict(model.state_dict()), rtol=0, atol=0)
    assert set(os.listdir("/proc/self/fd")) <= open_before


def load_without_last_block(ranks, path, python):
    model = load_policy(ReadModelConfig(), path, torch.float32)
    config = RolloutConfig(vllm=RolloutVllmConfig(python=python))
    client = VllmClient(model, tiny_tokenizer(), config, ranks, Path(path, "vllm"), 64, [0])
    with closing(client), weight_files(model, ranks) as files, pytest.raises(RunFailed) as raised:
        client.load_weights(files[:2] + files[3:])
    return str(raised.value)


@pytest.mark.distributed
def test_weights_that_do_not_arrive_end_the_run(run_on_ranks, python, tmp_path):
    path = write_model("llama", tmp_path / "model")
    (error,) = run_on_ranks(1, f"{__name__}:load_without_last_block", path=str(path), python=python)
    assert "received no weights: model.layers.1." in error


def test_weights_that_a_model_reports_but_the_reload_loses_are_missing(monkeypatch):
    """The first layer is complete, the second waits for its padding, and the third has received nothing."""
    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2, False, device) for device in ("cpu", "meta", "meta")))
    model.load_weights = lambda _: {"0.weight", "1.weight", "2.weight"}
    layerwise = mock.Mock(get_layerwise_info=lambda layer: mock.Mock(load_numel=3 * (layer is model[1])))
    monkeypatch.setitem(sys.modules, "vllm.model_executor.model_loader.reload.layerwise", layerwise)
    worker = mock.Mock(get_model=lambda: model, reload_weights=lambda weights_iterator: model.load_weights([]))
    assert load_in_worker(worker, [], "head") == ["2.weight"]


def greedy_after_updates(ranks, path, zero_stage, with_adapter, tensor_parallel):
    """After each of three updates: vLLM's greedy tokens, transformers' tokens, and the largest log-probability gap."""
    deepspeed = DeepspeedConfig(json={"zero_optimization": {"stage": zero_stage}})
    with engines.sharded_loading(deepspeed, torch.float32):
        model = load_policy(ReadModelConfig(), path, torch.float32)
    if with_adapter:
        model = add_lora(model, LoraConfig(enabled=True, r=4))
    enable_loss(model)
    groups = engines.param_groups(model, 0.0)
    policy = engines.make_engine(model, groups, OptimConfig(), deepspeed, torch.float32, ranks)
    config = RolloutConfig(temperature=0, vllm=RolloutVllmConfig(tensor_parallel=tensor_parallel))
    requests = [Request(np.arange(10, 16 + ranks.rank + 2 * i, dtype=np.int32), i, 12) for i in range(3)]
    text = torch.arange(10, 30)[None]
    results = []
    with closing(LearnerClient(policy, tiny_tokenizer(), config, Path(path, "vllm"), 64, [0])) as client:
        for _ in range(3):
            policy.backward(policy.forward(input_ids=text, targets=text))
            policy.step(0.005)
            client.sync_weights()
            responses = generate_all(client, requests, config, [])
            with engines.gathered_for_generation(policy) as module, torch.no_grad():
                results.append([compare(module, *pair) for pair in zip(requests, responses, strict=True)])
    return results


def compare(model, request, response):
    tokens = torch.from_numpy(np.concatenate([request.prompt, response.token_ids])).long()
    best = model(input_ids=tokens[None, :-1]).logits[0, len(request.prompt) - 1 :].log_softmax(-1).max(-1)
    return (
        response.token_ids.tolist(),
        best.indices.tolist(),
        float(np.abs(best.values.numpy() - response.logprobs).max()),
    )


@pytest.mark.distributed
@pytest.mark.vllm
@pytest.mark.skipif(not REAL_VLLM, reason="RLHF_VLLM does not name an environment with vLLM")
@pytest.mark.parametrize(
    ("family", "zero_stage", "with_adapter", "tensor_parallel"),
    [
        ("llama", 3, False, 2),
        ("gemma2", 2, False, 1),
        ("gemma4_text", 2, False, 2),
        ("mixtral", 2, False, 1),
        ("qwen3_moe", 3, True, 2),
        ("gpt_oss", 2, False, 2),
    ],
)
def test_vllm_generates_the_greedy_text_of_the_policy(
    family, zero_stage, with_adapter, tensor_parallel, run_on_ranks, tmp_path
):
    case = {"zero_stage": zero_stage, "with_adapter": with_adapter, "tensor_parallel": tensor_parallel}
    path = str(write_model(family, tmp_path))
    for updates in run_on_ranks(tensor_parallel, f"{__name__}:greedy_after_updates", path=path, **case):
        for responses in updates:
            for generated, expected, gap in responses:
                assert generated == expected
                assert gap < 1e-4
        texts = [[generated for generated, _, _ in responses] for responses in updates]
        assert texts[0] != texts[-1], "the updates must change the text"

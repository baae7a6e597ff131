"""The built-in engine with real graph capture, and the fallbacks when a capture fails."""

import copy
import gc
import weakref
from unittest import mock

import numpy as np
import pytest
import torch

from rlhf_cli.common import notices
from rlhf_cli.distributed.device import open_device
from rlhf_cli.models.compiled import probe
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.ops.sampling import COMPILED
from rlhf_cli.options.schema import LoraConfig, RolloutConfig
from rlhf_cli.rollout.builtin import graphs, kernels, sampler
from rlhf_cli.rollout.generation import Demand
from rlhf_cli.rollout.request import Request
from tests.support import rollout_cases
from tests.support.families import FAMILIES, family_model, with_long_memory
from tests.support.null_cuda.node import GIB
from tests.support.null_runs import call
from tests.support.rollout_cases import ids, requests
from tests.support.tiny_models import noisy, tiny_model

FAULTS = ("none", "no room to merge", "waits", "waits in the capture", "wrong logits")


def generate_with_faults():
    """A policy with adapters generates on the CPU, and then twice on the GPU with each fault."""
    model = noisy(add_lora(tiny_model(), LoraConfig(enabled=True, r=4), seed=0))
    expected = ids(rollout_cases.run(model, requests(12)))
    model.to(open_device())
    layer = model.get_submodule("base_model.model.model.layers.0.self_attn.q_proj")

    def weights():
        return {name: (id(p), p.data_ptr(), p.sum().item()) for name, p in model.named_parameters()}

    def before_forward(*_):
        merged.add(layer.merged)
        if fault == "waits" or (fault == "waits in the capture" and torch.cuda.is_current_stream_capturing()):
            layer.base_layer.weight.sum().item()

    def replay(graph, real=torch.cuda.CUDAGraph.replay):
        replayed.add(graph)
        if fault == "wrong logits":
            graph.steps.clear()
        real(graph)

    def copy_bytes(model, real=kernels.merged_copy_bytes):
        return 80 * GIB if fault == "no room to merge" else real(model)

    model.get_submodule("base_model.model.model").register_forward_pre_hook(before_forward)
    initial = weights()
    found = {}
    for fault in FAULTS:
        merged = set()
        replayed = set()
        notices.install(notices.Handler())
        vars(model.get_base_model()).pop(graphs.CHECKED, None)
        with (
            mock.patch("torch.cuda.CUDAGraph.replay", replay),
            mock.patch.object(kernels, "merged_copy_bytes", copy_bytes),
        ):
            is_right = [ids(rollout_cases.run(model, requests(12))) == expected for _ in range(2)]
        found[fault] = {
            "is_right": is_right,
            "keeps_weights": weights() == initial and not layer.merged,
            "merged": list(merged),
            "num_graphs": len(replayed),
            "warnings": [notice.name for notice in notices.handler.notices],
        }
    return found


def generate_with_compiled_sampling():
    model = noisy(tiny_model())
    expected = [ids(rollout_cases.run(model, requests(7), top_p=top_p)) for top_p in (1.0, 0.7)]
    notices.install(notices.Handler())
    device = open_device()
    probe.compile_sampling(model.to(device), device)
    found = [ids(rollout_cases.run(model, requests(7), top_p=top_p)) for top_p in (1.0, 0.7)]
    return {
        "is_compiled": hasattr(model, COMPILED),
        "is_right": found == expected,
        "warnings": notices.handler.notices,
    }


def test_graphs_sample_with_the_compiled_kernels(node):
    assert call(node, generate_with_compiled_sampling) == {"is_compiled": True, "is_right": True, "warnings": []}
    assert {"graph", "compiled"} <= set(node.events.read_text().split())


def test_responses_are_those_of_the_cpu_whether_or_not_graphs_work(node):
    results = call(node, generate_with_faults)
    assert tuple(results) == FAULTS
    for fault, found in results.items():
        assert found["is_right"] == [True, True], fault
        assert found["keeps_weights"], fault
        assert found["merged"] == [fault != "no room to merge"], fault
        if fault in ("none", "no room to merge"):
            assert 2 < found["num_graphs"] < 16, "a few for each call"
            assert found["warnings"] == []
        else:
            assert found["warnings"] == ["slow_path"] * (fault != "waits"), fault


def decode_with_drafts():
    """Generate in bf16, with windows, sinks and experts."""
    model = family_model("gpt_oss", head_dim=64).eval()
    asked = [Request(np.arange(3, 20 + key, dtype=np.int32), key, 40 + 9 * key) for key in range(3)]
    on_gpu = copy.deepcopy(model).to(open_device(), torch.bfloat16)
    notices.install(notices.Handler())
    gc.disable()
    responses = {}
    sampling = RolloutConfig(temperature=0, min_new_tokens=60)
    with sampler.open_slots(on_gpu, rollout_cases.TOKENIZER, sampling, (), 0, Demand(asked, version=0)) as slots:
        slots.rows.rule.min_rows = 1
        slots.submit(dict(enumerate(asked)))
        while slots.is_busy:
            # The first round checks the graph. Waiting for an event is not counted.
            torch.cuda.set_sync_debug_mode("error" if slots.num_rounds and len(slots.rows) > 1 else "default")
            responses.update(slots.collect())
        torch.cuda.set_sync_debug_mode("default")
        cache = weakref.ref(slots.decoder.cache.layers[0].keys)
    tokens = responses[2].token_ids
    with torch.no_grad():
        logits = model(input_ids=torch.tensor([[*asked[2].prompt, *tokens[:-1]]])).logits[0, -len(tokens) :]
    expected = logits.log_softmax(-1).numpy()[range(len(tokens)), tokens]
    return {
        "error": np.abs(responses[2].logprobs - expected).mean().item(),
        "is_freed": cache() is None,
        "tokens_per_step": slots.counts.sampled / slots.counts.sampling_slots,
        "num_builds": torch._dynamo.utils.counters["stats"]["unique_graphs"],
        "warnings": notices.handler.notices,
    }


def test_steps_with_drafts_are_graphs_that_never_wait_for_the_gpu(node):
    found = call(node, decode_with_drafts)
    assert found["error"] < 0.02
    assert found["tokens_per_step"] > 1.2
    assert found["num_builds"] == 3, "the attention of one row, of few and of many"
    assert found["is_freed"]
    assert found["warnings"] == []
    assert "graph" in node.events.read_text().split()


def decode_a_hybrid_with_faults():
    """Return, for each fault, whether the responses are those of the CPU, and whether graphs stayed in use."""
    model = with_long_memory(family_model("qwen3_5")).eval()
    expected = ids(rollout_cases.run(model, requests(5)))
    model.to(open_device())

    def after_the_states(*_):
        if fault == "waits" or (fault == "waits in the capture" and torch.cuda.is_current_stream_capturing()):
            model.lm_head.weight.sum().item()

    def replay(graph, real=torch.cuda.CUDAGraph.replay):
        if fault == "wrong logits":
            graph.steps.clear()
        real(graph)

    model.lm_head.register_forward_pre_hook(after_the_states)
    found = {}
    for fault in ("none", "waits", "waits in the capture", "wrong logits"):
        vars(model).pop(graphs.CHECKED, None)
        with mock.patch("torch.cuda.CUDAGraph.replay", replay):
            is_right = ids(rollout_cases.run(model, requests(5))) == expected
        found[fault] = is_right, bool(getattr(model, graphs.CHECKED))
    return found


def test_a_step_advances_recurrent_states_once_whether_or_not_graphs_work(node):
    for fault, (is_right, has_graphs) in call(node, decode_a_hybrid_with_faults).items():
        assert is_right, fault
        assert has_graphs == (fault == "none")


def capture_each_family():
    """Return the families that generate without a graph, and those whose tokens differ from the CPU's."""
    found = {"uncaptured": [], "wrong": []}
    asked = [Request(np.arange(3, 12 + key, dtype=np.int32), key, 4) for key in range(2)]
    for name in FAMILIES:
        model = with_long_memory(family_model(name)).eval()
        expected = ids(rollout_cases.run(model, asked))
        if ids(rollout_cases.run(model.to(open_device()), asked)) != expected:
            found["wrong"].append(name)
        if not getattr(model, graphs.CHECKED, None):
            found["uncaptured"].append(name)
    return found


@pytest.mark.timeout(1800)
def test_every_family_is_captured_but_for_those_in_the_manual(node):
    assert call(node, capture_each_family) == {"uncaptured": ["llama4", "deepseek_v3"], "wrong": []}

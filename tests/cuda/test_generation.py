"""The built-in engine with real graph capture, and the fallbacks when a capture fails."""

from unittest import mock

import numpy as np
import pytest
import torch

from rlhf_cli.common import notices
from rlhf_cli.distributed.compiled import probe
from rlhf_cli.distributed.device import open_device
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.ops.sampling import COMPILED
from rlhf_cli.options.schema import LoraConfig
from rlhf_cli.rollout.builtin import decoder, kernels
from rlhf_cli.rollout.builtin.decoder import GraphDecoder
from tests.support import rollout_cases
from tests.support.families import family_model, with_long_memory
from tests.support.null_cuda.node import GIB
from tests.support.null_runs import call
from tests.support.rollout_cases import ids, requests
from tests.support.tiny_models import noisy, tiny_model

FAULTS = ("none", "no room to merge", "waits", "waits in the capture", "wrong logits")


def generate_with_faults():
    """A policy with adapters generates on the CPU, and then twice on the GPU with each fault."""
    decoder.GRAPH_COLUMNS = 8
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
        graphs.add(graph)
        if fault == "wrong logits":
            del graph.steps[-1:]  # the copy into the logits
        real(graph)

    def copy_bytes(model, real=kernels.merged_copy_bytes):
        return 80 * GIB if fault == "no room to merge" else real(model)

    model.get_submodule("base_model.model.model").register_forward_pre_hook(before_forward)
    initial = weights()
    found = {}
    for fault in FAULTS:
        merged = set()
        graphs = set()
        notices.install(notices.Handler())
        GraphDecoder.without_graphs.clear()
        GraphDecoder.checked.clear()
        with (
            mock.patch("torch.cuda.CUDAGraph.replay", replay),
            mock.patch.object(kernels, "merged_copy_bytes", copy_bytes),
        ):
            is_right = [ids(rollout_cases.run(model, requests(12))) == expected for _ in range(2)]
        found[fault] = {
            "is_right": is_right,
            "keeps_weights": weights() == initial and not layer.merged,
            "merged": list(merged),
            "num_graphs": len(graphs),
            "warnings": [notice.name for notice in notices.handler.notices],
        }
    return found


def generate_with_compiled_sampling():
    model = noisy(tiny_model())
    expected = ids(rollout_cases.run(model, requests(7)))
    device = open_device()
    with mock.patch.object(probe, "gather_objects", lambda value: [value]):
        probe.compile_sampling(model.to(device), device)
    return {
        "is_compiled": hasattr(model, COMPILED),
        "is_right": ids(rollout_cases.run(model, requests(7))) == expected,
        "num_builds": torch._dynamo.utils.counters["stats"]["unique_graphs"],
    }


def test_sampling_between_graphs_needs_only_the_kernels_of_its_probe(node):
    assert call(node, generate_with_compiled_sampling) == {"is_compiled": True, "is_right": True, "num_builds": 2}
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


@torch.no_grad()
def decode_without_waiting():
    """Return the largest difference from the logits of the CPU, relative to the largest logit."""
    model = tiny_model().eval()
    tokens = torch.arange(3, 43).view(2, 20)
    expected = model(input_ids=tokens).logits[:, -1]
    opened = decoder.open_decoder(model.to(open_device(), torch.bfloat16), 2, 40)
    opened.prefill(list(tokens[:, :12].numpy().astype(np.int32)))
    on_gpu = tokens.cuda()
    for column in range(11, 20):
        # The first two steps check the attention kernel and the graph.
        torch.cuda.set_sync_debug_mode("error" if column > 12 else "default")
        found = opened.step(on_gpu[:, column])
    torch.cuda.set_sync_debug_mode("default")
    return ((found.cpu() - expected).abs().max() / expected.abs().max()).item()


def test_steps_of_a_graph_never_wait_for_the_gpu(node):
    assert call(node, decode_without_waiting) == pytest.approx(0, abs=0.05)
    assert {"graph", "_varlen_attn"} <= set(node.events.read_text().split())


@torch.no_grad()
def decode_a_hybrid_with_faults():
    """Return, for each fault, the largest difference from the logits of the CPU, and whether graphs stayed in use."""
    model = with_long_memory(family_model("qwen3_5")).eval()
    tokens = torch.arange(3, 19).view(2, 8)
    expected = model(input_ids=tokens).logits[:, 4:]
    model.to(open_device())

    def after_the_states(*_):
        if fault == "waits" or (fault == "waits in the capture" and torch.cuda.is_current_stream_capturing()):
            model.lm_head.weight.sum().item()

    def replay(graph, real=torch.cuda.CUDAGraph.replay):
        if fault == "wrong logits":
            del graph.steps[-1:]
        real(graph)

    model.lm_head.register_forward_pre_hook(after_the_states)
    found = {}
    for fault in ("none", "waits", "waits in the capture", "wrong logits"):
        GraphDecoder.without_graphs.clear()
        GraphDecoder.checked.clear()
        opened = decoder.open_decoder(model, 2, 16)
        opened.prefill(list(tokens[:, :5].numpy()))
        with mock.patch("torch.cuda.CUDAGraph.replay", replay):
            logits = torch.stack([opened.step(column.cuda()).cpu() for column in tokens.T[4:]], 1)
        found[fault] = (logits - expected).abs().max().item(), type(model) in GraphDecoder.checked
    return found


def test_a_step_advances_recurrent_states_once_whether_or_not_graphs_work(node):
    for fault, (error, has_graphs) in call(node, decode_a_hybrid_with_faults).items():
        assert error < 1e-4, fault
        assert has_graphs == (fault == "none")

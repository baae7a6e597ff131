"""Hybrid models compute packed documents as transformers computes separate rows."""

import sys
from itertools import pairwise
from types import ModuleType

import pytest
import torch
import torch.nn.functional as F
from transformers import AttentionInterface, JambaConfig, Qwen3_5ForCausalLM
from transformers.models.qwen3_5 import modeling_qwen3_5 as qwen

from rlhf_cli.data.batches import IGNORED
from rlhf_cli.models.compiled import probe
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.layout.documents import use_documents
from rlhf_cli.models.layout.recurrent import why_no_borders
from rlhf_cli.models.layout.row_layout import enable_layouts
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.lora import add_lora
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.ops import compiler
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.options.schema import LoraConfig
from tests.support.dist_cases import first_moments, make
from tests.support.families import HYBRIDS, family_config, family_model, with_long_memory
from tests.support.notices import record_notices
from tests.support.tiny_models import noisy

ROWS = [(9, 1, 2, 12), (17, 7)]  # the lengths of their documents


def build(name, has_lora=False, has_layout=True):
    torch.manual_seed(0)
    if name == "qwen3_5_text":
        model = noisy(Qwen3_5ForCausalLM(family_config("qwen3_5").text_config), scale=0.1)
    else:
        model = family_model(name)
    enable_gradient_checkpointing(model)
    if has_lora:
        model = noisy(add_lora(model, LoraConfig(enabled=True, r=2, dropout=0.0), seed=0), scale=0.1)
    enable_loss(model)
    if has_layout:
        enable_layouts(model)
        use_documents(model, 0)
    return with_long_memory(model).train()


def document(length):
    return torch.randint(20, 50, (length,), generator=torch.Generator().manual_seed(length))


def separate_loss(model, rows):
    documents = [document(length) for row in rows for length in row]
    return sum(F.cross_entropy(model(ids[None]).logits[0, :-1], ids[1:], reduction="sum") for ids in documents) / 40


def packed_loss(forward, rows):
    def joined(make_part):
        return torch.stack([torch.cat([make_part(length) for length in row]) for row in rows])

    targets = joined(lambda length: F.pad(document(length)[1:], (0, 1), value=IGNORED))
    return forward(input_ids=joined(document), position_ids=joined(torch.arange), targets=targets) / 40


def with_gradients(model, loss):
    model.zero_grad()
    loss.backward()
    return {"loss": loss.detach()} | {name: p.grad for name, p in model.named_parameters() if p.grad is not None}


def assert_packs(model, expected, atol=2e-5):
    torch.testing.assert_close(with_gradients(model, packed_loss(model, ROWS)), expected, atol=atol, rtol=1e-4)


@pytest.mark.parametrize("has_lora", [False, True], ids=["full", "lora"])
@pytest.mark.parametrize("name", [*HYBRIDS, "qwen3_5_text"])
@pytest.mark.exhaustive_cases("qwen3_5_*", "qwen3_5-full", "*_h-lora", "granite*-full", "qwen3_next-lora", "lfm2-lora")
def test_losses_and_gradients_with_recomputation(name, has_lora):
    model = build(name, has_lora)
    # These gradients reach 5, and transformers' own differ from those in fp64 by more than the usual tolerance.
    atol = 1e-4 if has_lora and name in ("qwen3_5_moe", "qwen3_next") else 2e-5
    assert_packs(model, with_gradients(model, separate_loss(model, ROWS)), atol)


def flash_stand_in(module, query, key, value, attention_mask, position_ids, scaling, **_):
    """It gets no mask, and finds the documents by their positions."""
    assert attention_mask is None
    documents = (position_ids == 0).cumsum(1)
    mask = (documents[:, None, :, None] == documents[:, None, None]).tril()
    output = F.scaled_dot_product_attention(query, key, value, mask, scale=scaling, enable_gqa=True)
    return output.transpose(1, 2), None


@pytest.mark.parametrize("kernel", ["sdpa", "eager", "flash_attention_2"])
@pytest.mark.parametrize("name", ["qwen3_5", "qwen3_next"])
@pytest.mark.exhaustive_cases("qwen3_next*")
def test_the_borders_need_no_layout_for_attention(name, kernel, monkeypatch):
    monkeypatch.setitem(AttentionInterface._global_mapping, "flash_attention_2", flash_stand_in)
    model = build(name, has_layout=False)
    model.config.get_text_config()._attn_implementation_internal = kernel
    assert_packs(model, with_gradients(model, separate_loss(model, ROWS)))


def test_losses_and_gradients_with_the_formulas_of_compiled_modules(monkeypatch):
    model = build("qwen3_5")
    expected = with_gradients(model, separate_loss(model, ROWS))
    monkeypatch.setattr(compiler, "compile_function", lambda function: function)
    monkeypatch.setattr(compiler, "_compiled", {})
    lines = []
    probe.compile_model(model, model, torch.device("cpu"), lines.append)
    assert "norms" in lines[0]
    assert_packs(model, expected)


@pytest.mark.parametrize("has_lora", [False, True], ids=["full", "lora"])
@pytest.mark.parametrize("name", ["qwen3_5_text", "qwen3_next", "granitemoehybrid", "nemotron_h", "falcon_h1", "lfm2"])
@pytest.mark.exhaustive_cases("qwen3_next*", "granite*", "nemotron*", "falcon*", "lfm2*", "*-lora")
def test_zero3_ranks_may_have_different_numbers_of_documents(ranks, name, has_lora):
    rows = [(9, 1, 2, 12), (17,)]
    plain = build(name, has_lora)
    expected = with_gradients(plain, separate_loss(plain, rows))
    engine = make(ranks, 3, model=build(name, has_lora), max_grad_norm=1e9, betas=[0.0, 0.9])
    for step in range(2):  # the second one prefetches parameters in the order of the first
        own = [rows[(ranks.rank + step) % 2]]
        loss = packed_loss(engine.forward, own)
        assert loss.item() == pytest.approx(separate_loss(plain, own).item(), rel=1e-5)
        engine.backward(loss)
        engine.step(0.0)
        found = first_moments(engine)
        for key in expected.keys() - {"loss"}:
            torch.testing.assert_close(found[key], expected[key], atol=2e-5, rtol=1e-4)


@pytest.mark.parametrize("fault", ["none", "fast_paths=false", "causal_conv1d", "fla", "fails"])
def test_kernels_take_all_documents_at_once_if_they_keep_them_apart(fault, monkeypatch):
    """The stand-ins have the constraints of the real kernels. A fault that names one makes it ignore the borders."""
    calls = []
    plain_delta_rule = qwen.torch_chunk_gated_delta_rule

    def convolve(states, weight, bias, seq_idx=None, **_):
        calls.append("causal_conv1d")
        if seq_idx is None or fault == "causal_conv1d":
            seq_idx = torch.zeros_like(states[:, 0], dtype=torch.int32)
        assert (states.stride(1), seq_idx.dtype, seq_idx.shape) == (1, torch.int32, states[:, 0].shape)
        width = weight.shape[1]
        is_own = F.pad(seq_idx, (width - 1, 0)).unfold(1, width, 1) == seq_idx[..., None]
        return F.silu((F.pad(states, (width - 1, 0)).unfold(2, width, 1) * is_own * weight[:, None]).sum(-1))

    def delta_rule(query, key, value, g, beta, cu_seqlens=None, **options):
        calls.append("fla")
        assert len(query) == 1
        assert cu_seqlens is None or fault != "fails"
        starts = [0, None] if cu_seqlens is None or fault == "fla" else cu_seqlens.tolist()
        parts = [[states[:, a:b] for states in (query, key, value, g, beta)] for a, b in pairwise(starts)]
        return torch.cat([plain_delta_rule(*part, **options)[0] for part in parts], 1), None

    model = build("qwen3_5_text")
    expected = with_gradients(model, separate_loss(model, ROWS))
    monkeypatch.setattr(qwen, "causal_conv1d_fn", convolve)
    monkeypatch.setattr(qwen, "torch_chunk_gated_delta_rule", delta_rule)
    monkeypatch.setattr(fast_paths, "are_on", fault != "fast_paths=false")
    for package in ("causal_conv1d", "fla"):
        monkeypatch.setitem(sys.modules, package, ModuleType(package))
    warnings = record_notices()
    assert_packs(model, expected)
    calls.clear()
    packed_loss(model, ROWS)
    assert calls.count("causal_conv1d") == (6 if fault in ("fast_paths=false", "causal_conv1d") else 1)
    assert calls.count("fla") == (1 if fault in ("none", "causal_conv1d") else 6)
    assert len(warnings) == (fault not in ("none", "fast_paths=false"))


def test_an_unknown_recurrence_cannot_restart():
    assert "recurrent" in why_no_borders(meta_model(JambaConfig(num_hidden_layers=5)))

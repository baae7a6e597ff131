"""Decoding through oneDNN gives the logits of transformers, and leaves the model as it was."""

from unittest import mock

import pytest
import torch

from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.ops import onednn
from rlhf_cli.rollout.builtin.cpu_products import fast_decoding_products
from tests.support.tiny_models import tiny_model


@pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="torch has no oneDNN")
@pytest.mark.parametrize(("kind", "layers_per_block"), [("llama", 7), ("gpt2", 4)])
def test_a_decoding_step_through_onednn(kind, layers_per_block, monkeypatch):
    monkeypatch.setattr(onednn, "_amd_vectors", lambda: "AVX2")
    monkeypatch.setattr(onednn, "MIN_WIDTH", 1)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 2)
    model = tiny_model(kind).eval()
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.2)  # biases too
    tokens = torch.tensor([[3], [5], [8]])
    expected = model(input_ids=tokens).logits
    enable_loss(model)
    with mock.patch.object(onednn, "product", wraps=onednn.product) as product:
        with torch.no_grad(), fast_decoding_products(model):
            torch.testing.assert_close(model(input_ids=tokens).logits, expected)
        model(input_ids=tokens).logits.sum().backward()
    assert product.call_count == model.config.num_hidden_layers * layers_per_block + 1
    assert all(parameter.grad is not None for parameter in model.parameters())

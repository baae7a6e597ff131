"""Attention over a shared prefix uses the model's own scale, which need not be 1 / sqrt(head size)."""

import pytest
import torch
from transformers import AutoModelForCausalLM

from rlhf_cli.models.layout.row_layout import enable_layouts
from rlhf_cli.models.layout.shared_prefix import PrefixLayout
from tests.support.tiny_models import noisy, small_config


@pytest.mark.parametrize("prefix_length", [2, 9])  # a prefix that is longer than its suffixes takes another path
def test_shared_prefixes_keep_the_attention_multiplier_of_granite(prefix_length):
    torch.manual_seed(0)
    config = small_config("granite", attention_multiplier=2.0)
    model = noisy(AutoModelForCausalLM.from_config(config, attn_implementation="sdpa"), scale=0.1).eval()
    prefix = torch.arange(3, 3 + prefix_length)
    suffixes = [torch.tensor([15, 4, 9]), torch.tensor([7, 18])]
    expected = [model(torch.cat([prefix, suffix])[None]).logits[0, prefix_length:] for suffix in suffixes]

    enable_layouts(model)
    layout = PrefixLayout([(prefix_length, [3, 2])], torch.device("cpu"))
    input_ids = torch.cat([prefix, *suffixes])[None]
    positions = torch.cat([torch.arange(prefix_length), *(prefix_length + torch.arange(len(s)) for s in suffixes)])
    inputs = layout.model_inputs(input_ids.device)
    found = model(input_ids, position_ids=positions[None], use_cache=False, **inputs).logits

    assert layout.num_calls == config.num_hidden_layers
    torch.testing.assert_close(found[0, prefix_length:], torch.cat(expected))

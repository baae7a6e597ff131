"""A bf16 model's attention runs in fp32 on CPUs without AMX."""

from unittest import mock

import pytest
import torch
import torch.nn.functional as F

from rlhf_cli.models.layout import cpu_precision
from rlhf_cli.models.layout.kernel_checks import fast_kernels
from rlhf_cli.models.layout.row_layout import enable_layouts
from tests.support.families import family_model

TOKENS = torch.arange(5, 23).view(2, 9)
PADDED = torch.arange(9) >= torch.tensor([[0], [3]])
ADDITIVE = torch.full((2, 1, 9, 9), -1e4, dtype=torch.bfloat16).triu(1)


@pytest.mark.parametrize(
    ("lacks_amx", "is_allowed", "mask", "dtype"),
    [
        (True, True, None, torch.float32),
        (True, True, PADDED, torch.float32),
        (True, True, ADDITIVE, torch.bfloat16),
        (True, False, None, torch.bfloat16),
        (False, True, None, torch.bfloat16),
    ],
)
def test_the_kernels_dtype_and_the_result(lacks_amx, is_allowed, mask, dtype, monkeypatch):
    monkeypatch.setattr(cpu_precision, "_is_x86_without_amx", lambda: lacks_amx)
    monkeypatch.setattr(fast_kernels, "are_allowed", is_allowed)
    model = family_model("llama")
    expected = model(TOKENS, attention_mask=mask.float() if mask is ADDITIVE else mask).logits[PADDED]
    enable_layouts(model.bfloat16())
    with mock.patch.object(F, "scaled_dot_product_attention", wraps=F.scaled_dot_product_attention) as kernel:
        found = model(TOKENS, attention_mask=mask).logits[PADDED]
    assert {call.args[0].dtype for call in kernel.call_args_list} == {dtype}
    assert found.dtype == torch.bfloat16
    assert (found - expected).norm() < 0.03 * expected.norm()

"""Attention without dense masks equals attention with them."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils._python_dispatch import TorchDispatchMode

from rlhf_cli.models.layout.causal_attention import causal_attention, lower_right
from tests.support.saved_bytes import saved_bytes


def by_formula(query, key, value, window):
    key, value = (states.repeat_interleave(query.shape[1] // key.shape[1], 1) for states in (key, value))
    back = torch.arange(key.shape[2])[-query.shape[2] :, None] - torch.arange(key.shape[2])
    scores = (0.3 * query @ key.mT).masked_fill((back < 0) | (back >= (window or key.shape[2])), -torch.inf)
    return (scores.softmax(-1) @ value).transpose(1, 2)


def states(num_queries, num_keys):
    torch.manual_seed(0)
    shapes = [(2, 4, num_queries, 8), (2, 2, num_keys, 8), (2, 2, num_keys, 8)]
    return [torch.randn(shape, requires_grad=True) for shape in shapes]


@given(st.integers(1, 20), st.integers(0, 9), st.none() | st.integers(1, 12))
def test_outputs_and_gradients_follow_the_formula(num_queries, num_earlier, window):
    inputs = states(num_queries, num_queries + num_earlier)
    found = causal_attention(*inputs, window, scale=0.3)
    expected = by_formula(*inputs, window)
    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(*(torch.autograd.grad(output.square().sum(), inputs) for output in (found, expected)))


def test_a_window_that_is_longer_than_a_block(monkeypatch):
    monkeypatch.setattr("rlhf_cli.models.layout.causal_attention.MAX_BLOCK", 5)
    inputs = states(60, 63)
    outputs = causal_attention(*inputs, 13, scale=0.3), by_formula(*inputs, 13)
    torch.testing.assert_close(*outputs)
    torch.testing.assert_close(*(torch.autograd.grad(output.square().sum(), inputs) for output in outputs))


def test_the_backward_pass_of_a_window_grows_linearly():
    class Written(TorchDispatchMode):
        num_elements = 0

        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            result = function(*args, **kwargs or {})
            self.num_elements += result.numel() if isinstance(result, torch.Tensor) else 0
            return result

    def written(length):
        loss = causal_attention(*states(length, length), 16).sum()
        with Written() as counter:
            loss.backward()
        return counter.num_elements

    assert written(1024) <= 2.1 * written(512)


def test_the_bias_for_gpus_aligns_with_the_last_key():
    inputs = states(3, 7)
    found = torch.nn.functional.scaled_dot_product_attention(*inputs, lower_right(3, 7), scale=0.3, enable_gqa=True)
    torch.testing.assert_close(found.transpose(1, 2), by_formula(*inputs, None))
    assert lower_right(2**17, 2**18).untyped_storage().nbytes() < 100


@pytest.mark.parametrize(("keys_per_query", "window"), [(2, None), (1, 16)])
def test_what_is_saved_grows_linearly(keys_per_query, window):
    def saved(length):
        with saved_bytes() as sizes:
            output = causal_attention(*states(length, keys_per_query * length), window)
        assert output.requires_grad
        return sum(sizes.values())

    assert saved(512) <= 2.05 * saved(256)

"""The head's fast paths against autograd through all logits in fp64."""

from unittest import mock

import pytest
import torch

from rlhf_cli.ops import compiler, logprobs
from rlhf_cli.ops.logprobs import HeadKernels, LogitTransform, ReplacedRows, linear_cross_entropy, linear_logprobs

COMPILED = HeadKernels(compiled=True)
IDS = torch.tensor([2, 17])
TARGETS = torch.tensor([2, 0, 5, 17, 22, 9, 9])


@pytest.fixture(autouse=True)
def without_building(monkeypatch):
    monkeypatch.setattr(compiler, "compile_function", lambda function: function)
    monkeypatch.setattr(compiler, "_compiled", {})


def leaves(dtype):
    """Hidden states, weight, bias and replaced rows."""
    generator = torch.Generator().manual_seed(0)
    shapes = ((7, 8), (23, 8), (23,), (2, 8))
    return [torch.randn(shape, generator=generator).bfloat16().to(dtype).requires_grad_() for shape in shapes]


def direct(hidden, weight, bias, values, transform):
    logits = (hidden @ weight.index_copy(0, IDS, values).T + bias) * transform.scale
    if transform.softcap:
        logits = transform.softcap * torch.tanh(logits / transform.softcap)
    suppressed = torch.tensor(transform.suppressed, dtype=torch.int64)
    distribution = torch.distributions.Categorical(
        logits=logits.index_fill(1, suppressed, -1e9) / transform.temperature
    )
    return distribution.log_prob(TARGETS), distribution.entropy()


def assert_same(found, of_found, expected, of_expected, tolerance):
    results = [found, *torch.autograd.grad(found, of_found)]
    for result, right in zip(results, [expected, *torch.autograd.grad(expected, of_expected)], strict=True):
        assert (result - right).norm() <= tolerance * right.norm()


@pytest.mark.parametrize("transform", [LogitTransform(), LogitTransform(0.5, 3.0, 0.7, (1, 4))])
@pytest.mark.parametrize("output", ["loss", "logprobs", "with_entropy"])
def test_results_and_gradients(transform, output):
    hidden, weight, bias, values = ours = leaves(torch.float32)
    exact = leaves(torch.float64)
    picked, entropy = direct(*exact, transform)
    arguments = (hidden, weight, bias, TARGETS, 3, transform, ReplacedRows(IDS, values))
    if output == "loss":
        assert_same(linear_cross_entropy(*arguments, kernels=COMPILED), ours, -picked.sum(), exact, 1e-5)
        return
    found = linear_logprobs(*arguments, entropy_gradient=output == "with_entropy", kernels=COMPILED)
    entropy = entropy if output == "with_entropy" else entropy.detach()
    weights = torch.linspace(-1, 2, len(TARGETS))
    expected = (weights * picked + weights.flip(0) * entropy).sum()
    assert_same((weights * found[0] + weights.flip(0) * found[1]).sum(), ours, expected, exact, 1e-5)


def test_a_bf16_gradient_is_summed_over_chunks():
    hidden, weight, bias, values = ours = leaves(torch.bfloat16)
    exact = leaves(torch.float64)
    found = linear_cross_entropy(hidden, weight, bias, TARGETS, 3, replaced=ReplacedRows(IDS, values))
    assert_same(found, ours, -direct(*exact, LogitTransform())[0].sum(), exact, 0.02)


@pytest.mark.parametrize("kernels", [HeadKernels(), COMPILED])
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-5), (torch.bfloat16, 0.02)])
@pytest.mark.parametrize(("softcap", "num_products"), [(None, 3), (3.0, 6)])
def test_a_frozen_head_computes_its_logits_once(kernels, dtype, tolerance, softcap, num_products):
    transform = LogitTransform(0.5, softcap, 0.7, (1, 4))
    hidden, *head = leaves(dtype)
    weight, bias, values = (part.detach() for part in head)
    exact = leaves(torch.float64)
    picked, entropy = direct(*exact, transform)
    weights = torch.linspace(-1, 2, len(TARGETS))
    with mock.patch.object(logprobs, "chunk_logits", wraps=logprobs.chunk_logits) as products:
        ours = linear_logprobs(hidden, weight, bias, TARGETS, 3, transform, ReplacedRows(IDS, values), kernels=kernels)
        assert_same((weights * ours[0]).sum(), [hidden], (weights * picked).sum(), exact[:1], tolerance)
    assert products.call_count == num_products
    assert (ours[1] - entropy).norm() <= tolerance * entropy.norm()
    with torch.no_grad():
        old = linear_logprobs(hidden, weight, bias, TARGETS, 3, transform, ReplacedRows(IDS, values), kernels=kernels)
    assert torch.equal(ours[0], old[0]), "equal weights must give a KL of exactly zero"

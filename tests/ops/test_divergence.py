"""Divergences between two heads: worked numbers, a dense computation, and where training on them converges."""

from __future__ import annotations

import math
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from peft import LoraConfig, get_peft_model

from rlhf_cli.data.batches import IGNORED
from rlhf_cli.models.architecture import backbone, head
from rlhf_cli.models.heads.divergence_head import TeacherHead
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.token_rows import replace_rows
from rlhf_cli.ops import logprobs
from rlhf_cli.ops.divergence import FORWARD_KL, REVERSE_KL, Target, linear_divergence, prefer_token
from tests.support.dense_divergence import dense_divergence
from tests.support.families import family_model
from tests.support.tiny_models import noisy

BETAS = (FORWARD_KL, 0.3, REVERSE_KL)


def of_logits(logits, probabilities, beta):
    """The divergence at one position, from a head whose weights are the logits."""
    target = Target(lambda chunk: torch.tensor([probabilities]).log(), beta)
    return linear_divergence(torch.ones(1, 1), logits[:, None], None, target)


def test_the_divergences_by_hand():
    log = math.log
    reverse = 0.5 * log(0.5 / 0.9) + 0.5 * log(0.5 / 0.1)
    forward = 0.9 * log(0.9 / 0.5) + 0.1 * log(0.1 / 0.5)
    # The mixture is 0.25 (0.9, 0.1) + 0.75 (0.5, 0.5) = (0.6, 0.4).
    jsd = 0.25 * (0.9 * log(0.9 / 0.6) + 0.1 * log(0.1 / 0.4)) + 0.75 * (0.5 * log(0.5 / 0.6) + 0.5 * log(0.5 / 0.4))
    for beta, expected in ((REVERSE_KL, reverse), (FORWARD_KL, forward), (0.25, jsd)):
        found = of_logits(torch.zeros(2), [0.9, 0.1], beta)
        assert [value.item() for value in found] == pytest.approx([expected, expected, reverse, log(2)], abs=1e-6)


@pytest.mark.parametrize(("beta", "expected"), [(REVERSE_KL, 0.1556), (FORWARD_KL, 0.2200)])
def test_a_student_with_tied_logits_converges_to_the_mean_that_its_divergence_implies(beta, expected):
    """Tokens 0 and 5 get the arithmetic mean of 0.4 and 0.04, or the geometric mean 0.1265 / (0.56 + 2 x 0.1265)."""
    tied = torch.tensor([0, 1, 2, 3, 4, 0])
    logits = torch.zeros(5, requires_grad=True)
    for _ in range(300):
        loss = of_logits(logits[tied], [0.4, 0.25, 0.15, 0.1, 0.06, 0.04], beta).total
        logits.data -= 2 * torch.autograd.grad(loss, logits)[0]
    assert logits[tied].softmax(0)[0].item() == pytest.approx(expected, abs=5e-5)


def test_the_preferred_token_gets_the_largest_logit_of_its_group():
    logits = torch.tensor([[0.0, 1.0, 5.0, 3.0], [9.0, 4.0, 2.0, 3.0]])
    assert prefer_token(logits, 1, (2, 3)).tolist() == [[0, 5, 1, 3], [9, 4, 2, 3]]


def with_head_adapter(model):
    return noisy(get_peft_model(model, LoraConfig(r=2, target_modules=["q_proj", "lm_head"])), scale=0.02)


def with_trained_rows(model):
    replace_rows([head(model.requires_grad_(False))], [3, 7], torch.linspace(-1, 1, 64).view(2, 32))
    return model


def with_bias(model):
    head(model).bias = torch.nn.Parameter(torch.linspace(-1, 1, head(model).out_features))
    return model


def compare(student, teacher, beta, temperature=1.0, num_targets=11, merged=()):
    """The divergence in chunks of four positions and the dense one, each with the student's gradient."""
    input_ids = torch.randint(3, 50, (2, 7), generator=torch.Generator().manual_seed(0))
    kept = (torch.arange(14) >= 14 - num_targets).view(2, 7)
    trained = [parameter for parameter in student.parameters() if parameter.requires_grad]

    def with_gradient(loss):
        gradients = torch.autograd.grad(0.5 * loss, trained, materialize_grads=True)
        return loss, torch.cat([gradient.flatten() for gradient in gradients]).float()

    logits = [model(input_ids=input_ids).logits[kept].float() / temperature for model in (student, teacher)]
    expected = with_gradient(dense_divergence(logits[0], logits[1].detach(), beta, merged).sum())
    enable_loss(student)
    transform = enable_loss(teacher).transform._replace(temperature=temperature)
    teacher_head = TeacherHead(head(teacher), transform, min(values.shape[-1] for values in logits), merged)
    hidden = backbone(teacher)(input_ids=input_ids).last_hidden_state[kept].detach()
    with mock.patch("rlhf_cli.ops.divergence.chunk_rows", return_value=8):
        target = teacher_head.target(hidden, beta)
        targets = input_ids.where(kept, IGNORED)
        found = student(input_ids=input_ids, targets=targets, teacher=target, temperature=temperature)
        return with_gradient(found.total), expected


PAIRS = {
    "softcap_from_scale": lambda: (family_model("gemma2", final_logit_softcapping=1.0), family_model("granite")),
    "scale_from_softcap": lambda: (family_model("granite"), family_model("gemma2", final_logit_softcapping=1.0)),
    "padded_student": lambda: (family_model("qwen3", vocab_size=64), family_model("llama", hidden_size=48)),
    "padded_teacher": lambda: (family_model("llama"), family_model("qwen3", vocab_size=64)),
    "biases": lambda: (with_bias(family_model("llama")), with_bias(family_model("gpt_neox"))),
    "head_adapter": lambda: (with_head_adapter(family_model("granite", vocab_size=64)), family_model("llama")),
    "trained_rows": lambda: (with_trained_rows(family_model("llama")), with_trained_rows(family_model("qwen3"))),
    "multimodal": lambda: (family_model("gemma3"), family_model("gemma4")),
}


@pytest.mark.parametrize("beta", BETAS)
@pytest.mark.parametrize("pair", PAIRS)
def test_loss_and_gradient_equal_those_of_the_models_own_logits(pair, beta):
    (loss, gradient), (expected_loss, expected_gradient) = compare(*PAIRS[pair](), beta, temperature=0.7)
    assert loss.item() == pytest.approx(expected_loss.item(), rel=1e-4)
    assert (gradient - expected_gradient).norm() < 1e-4 * expected_gradient.norm()


@pytest.mark.parametrize("beta", BETAS)
@pytest.mark.parametrize("pair", ["softcap_from_scale", "head_adapter", "trained_rows"])
def test_merged_tokens_are_one_outcome(pair, beta):
    (loss, gradient), (expected_loss, expected_gradient) = compare(*PAIRS[pair](), beta, 0.7, merged=(7, 1, 40))
    assert loss.item() == pytest.approx(expected_loss.item(), rel=1e-4)
    assert (gradient - expected_gradient).norm() < 1e-4 * expected_gradient.norm()


def test_bf16_heads_are_compared_in_fp32():
    student, teacher = (family_model(name).bfloat16() for name in ("llama", "qwen3"))
    (loss, gradient), (expected_loss, expected_gradient) = compare(student, teacher, REVERSE_KL)
    assert loss.item() == pytest.approx(expected_loss.item(), rel=1e-3)
    assert (gradient - expected_gradient).norm() < 0.02 * expected_gradient.norm()


@pytest.mark.parametrize("beta", BETAS)
def test_a_teacher_that_equals_the_student_gives_no_gradient(beta):
    (loss, gradient), _ = compare(family_model("gemma2"), family_model("gemma2"), beta, temperature=2.0)
    tolerance = 0 if beta in (FORWARD_KL, REVERSE_KL) else 1e-6  # the mixture is rounded
    assert abs(loss.item()) <= tolerance
    assert gradient.abs().max() <= tolerance


@pytest.mark.parametrize("pair", ["biases", "head_adapter"])
def test_a_batch_without_targets_has_a_gradient_of_zeros(pair):
    (loss, gradient), _ = compare(*PAIRS[pair](), REVERSE_KL, num_targets=0, merged=(1, 2))
    assert loss.item() == 0
    assert not gradient.any()


def test_logits_exist_for_one_chunk_at_a_time():
    weight = torch.randn(50, 4, requires_grad=True)
    hidden = torch.randn(1000, 4)
    sizes = []

    def teacher(chunk):
        sizes.append(len(hidden[chunk]))
        return F.log_softmax(torch.zeros(sizes[-1], 50), -1)

    saved = []
    with (
        mock.patch.object(logprobs, "MIB", 256),  # chunks of 81 positions for the cross-entropy
        torch.autograd.graph.saved_tensors_hooks(saved.append, lambda tensor: tensor),
    ):
        linear_divergence(hidden, weight, None, Target(teacher, REVERSE_KL)).total.backward()
    assert sizes == [40] * 25
    assert not saved

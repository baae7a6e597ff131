"""model(targets=...): losses and log-probabilities against the model's own logits, for many architectures."""

from __future__ import annotations

import copy
from collections.abc import Callable

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import PreTrainedModel

from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models.heads.lm_head import IGNORED, enable_loss
from rlhf_cli.models.load import new_model
from rlhf_cli.models.lora.adapter import add_lora, plain_model
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.ops.logprobs import IDENTITY, LogitTransform, linear_logprobs
from rlhf_cli.options.schema import LoraConfig
from tests.support.dist_cases import first_moments
from tests.support.dist_cases import make as make_engine
from tests.support.tiny_models import ARCHS, noisy, small_config, tiny_model

SOFTCAP, SCALED = LogitTransform(softcap=30.0), LogitTransform(scale=0.25)


def make(kind: str, tie: bool = True) -> PreTrainedModel:
    return noisy(new_model(small_config(kind, tie_word_embeddings=tie), torch.float32, 0))


def odd() -> PreTrainedModel:
    """A model that does something unknown to its logits."""
    model = tiny_model()
    original = type(model).forward

    class Odd(type(model)):  # type: ignore[misc]
        def forward(self, *args: object, **kwargs: object) -> object:
            out = original(self, *args, **kwargs)
            out.logits = out.logits.abs()
            return out

    model.__class__ = Odd
    return model


class LogitsWatch(TorchDispatchMode):
    """Notes the most rows of logits that any operation makes; the head's weight (V, H) has V rows, not columns."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.vocab, self.largest = model.config.vocab_size, 0
        self.widths = {model.config.hidden_size, getattr(model.config, "word_embed_proj_dim", 0)}

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):  # type: ignore[no-untyped-def]
        out = func(*args, **(kwargs or {}))
        if isinstance(out, Tensor) and out.shape[-1:] == (self.vocab,) and out.shape[0] not in self.widths:
            self.largest = max(self.largest, out.numel() // self.vocab)
        return out


def partly(trained: str) -> PreTrainedModel:
    model = tiny_model()
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name.startswith(trained))
    return model


def adapted(model: nn.Module, targets: str | list[str] = "all-linear", train_embeddings: bool = False) -> nn.Module:
    """With a LoRA adapter whose B is not zero, so that A has a gradient."""
    lora = LoraConfig(enabled=True, r=4, target_modules=targets)  # type: ignore[arg-type]
    return noisy(add_lora(model, lora, train_embeddings=train_embeddings))  # type: ignore[arg-type]


HEAD = ["q_proj", "lm_head"]
CASES: dict[str, tuple[Callable[[], nn.Module], str, LogitTransform]] = {
    **{arch: (lambda a=arch: tiny_model(a), "fused", IDENTITY) for arch in ARCHS},
    "tied": (lambda: tiny_model(tie=True), "fused", IDENTITY),
    "gemma2": (lambda: make("gemma2"), "fused", SOFTCAP),
    "granite": (lambda: make("granite"), "fused", SCALED),
    "gptj, a head with a bias": (lambda: make("gptj", tie=False), "fused", IDENTITY),
    "opt": (lambda: make("opt"), "fused", IDENTITY),
    "only the head": (lambda: partly("lm_head"), "fused", IDENTITY),
    "only below the head": (lambda: partly("model.layers.1"), "fused", IDENTITY),
    "lora": (lambda: adapted(tiny_model()), "fused", IDENTITY),
    "lora, tied": (lambda: adapted(tiny_model("gpt2", tie=True), train_embeddings=True), "fused", IDENTITY),
    "lora on the head": (lambda: adapted(tiny_model(), HEAD), "module", IDENTITY),
    "lora on gemma2's head": (lambda: adapted(make("gemma2", tie=False), HEAD), "module", SOFTCAP),
    "lora on granite's head": (lambda: adapted(make("granite", tie=False), HEAD), "module", SCALED),
    "unknown work on the logits": (odd, "logits", IDENTITY),
}


def micro_batches(rank: int, vocab: int) -> list[tuple[Tensor, Tensor]]:
    """Two (ids, targets) per rank, of other lengths on each rank; rank 1's second one trains nothing."""
    generator = torch.Generator().manual_seed(10 + rank)
    batches = []
    for i in range(2):
        ids = torch.randint(3, vocab, (2, 6 + 3 * rank + i), generator=generator)
        targets = torch.where(torch.rand(ids[:, 1:].shape, generator=generator) < 0.6, ids[:, 1:], IGNORED)
        if (rank, i) == (1, 1):
            targets = torch.full_like(targets, IGNORED)
        batches.append((ids[:, :-1], targets))
    return batches


def from_logits(model: nn.Module, ids: Tensor, targets: Tensor, temperature: float) -> tuple[Tensor, Tensor]:
    """(log-probabilities, entropies) (N,) of the positions with a target, from the model's own logits."""
    kept = targets != IGNORED
    log_p = torch.log_softmax(model(input_ids=ids, use_cache=False).logits.float()[kept] / temperature, -1)
    return log_p.gather(-1, targets[kept][:, None]).squeeze(-1), -(log_p.exp() * log_p).sum(-1).detach()


def coefficients(count: int) -> Tensor:
    """(N,): upstream gradients of log-probabilities, of both signs."""
    return torch.linspace(-1, 2, max(count, 1))[:count]


def grads(model: nn.Module, loss: Tensor) -> dict[str, Tensor]:
    model.zero_grad()
    loss.backward()
    return {n: p.grad.clone() for n, p in model.named_parameters() if p.grad is not None}


@pytest.mark.parametrize("name", CASES)
def test_losses_logprobs_and_gradients_are_those_of_the_logits(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("models.heads.lm_head", "ops.logprobs"):
        monkeypatch.setattr(f"rlhf_cli.{module}.chunk_rows", lambda *_: 3)  # several chunks
    build, path, transform = CASES[name]
    model = build().eval()
    ids, targets = micro_batches(1, model.config.vocab_size)[0]
    logits = model(input_ids=ids, use_cache=False).logits
    loss = F.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="sum")
    logprobs, entropy = from_logits(model, ids, targets, 0.7)
    upstream = coefficients(len(logprobs))
    expected = grads(model, loss), grads(model, (logprobs * upstream).sum())
    assert set(expected[0]) == {n for n, p in model.named_parameters() if p.requires_grad}

    assert enable_loss(model) == (path, transform)
    assert torch.equal(model(input_ids=ids, use_cache=False).logits, logits)
    with LogitsWatch(model) as watch:
        found = model(input_ids=ids, targets=targets)
        out = model(input_ids=ids, targets=targets, logprobs=True, temperature=0.7)
        found_grads = grads(model, found), grads(model, (out.logprobs * upstream).sum())
    assert (watch.largest <= 4) == (path != "logits"), "three at a time; an adapter on the head has four rows"
    torch.testing.assert_close(found, loss)
    torch.testing.assert_close(found_grads, expected, atol=1e-5, rtol=1e-4)
    assert out.logprobs.dtype == out.entropy.dtype == torch.float32
    assert not out.entropy.requires_grad
    torch.testing.assert_close(out, type(out)(logprobs, entropy), atol=2e-6, rtol=1e-6)
    with torch.no_grad():
        again = model(input_ids=ids, targets=targets, logprobs=True, temperature=0.7)
    assert torch.equal(again.logprobs, out.logprobs)

    none = torch.full_like(targets, IGNORED)  # every trained parameter takes part without a target, too
    for nothing in (model(input_ids=ids, targets=none), model(input_ids=ids, targets=none, logprobs=True)[0].sum()):
        assert nothing == 0
        assert set(grads(model, nothing)) == set(expected[0])


@pytest.mark.parametrize("name", CASES)
def test_the_entropy_has_the_gradient_of_the_logits_on_request(name, monkeypatch):
    for module in ("models.heads.lm_head", "ops.logprobs"):
        monkeypatch.setattr(f"rlhf_cli.{module}.chunk_rows", lambda *_: 3)
    model = CASES[name][0]().eval()
    ids, targets = micro_batches(1, model.config.vocab_size)[0]
    kept = targets != IGNORED
    distribution = torch.distributions.Categorical(logits=model(input_ids=ids, use_cache=False).logits[kept] / 0.7)
    upstream = coefficients(int(kept.sum()))
    expected = grads(model, (distribution.log_prob(targets[kept]) + upstream * distribution.entropy()).sum())
    enable_loss(model)
    output = model(input_ids=ids, targets=targets, logprobs=True, temperature=0.7, entropy_gradient=True)
    gradients = grads(model, (output.logprobs + upstream * output.entropy).sum())
    torch.testing.assert_close(gradients, expected, atol=1e-5, rtol=1e-4)


def test_a_suppressed_token_does_not_reach_the_gradient_of_the_entropy():
    hidden = torch.tensor([[1.0, -2.0]], requires_grad=True)
    weight = torch.tensor([[0.5, 1.0], [-1.0, 0.3], [2.0, 2.0]])
    transform = LogitTransform(suppressed=(2,))
    _, entropy = linear_logprobs(hidden, weight, None, torch.tensor([0]), transform=transform, entropy_gradient=True)
    expected = torch.distributions.Categorical(logits=hidden @ weight[:2].T).entropy()
    torch.testing.assert_close(torch.autograd.grad(entropy, hidden), torch.autograd.grad(expected, hidden))


def test_a_deep_copy_uses_its_own_weights() -> None:
    model = tiny_model()
    enable_loss(model)
    ids, targets = micro_batches(1, model.config.vocab_size)[0]
    before = model(input_ids=ids, targets=targets)
    other = copy.deepcopy(model)
    nn.init.zeros_(other.lm_head.weight)
    out = other(input_ids=ids, targets=targets, logprobs=True, temperature=3.0)
    uniform = torch.tensor(float(model.config.vocab_size)).log()  # a zero head predicts all tokens alike
    torch.testing.assert_close(out.logprobs, (-uniform).expand_as(out.logprobs))
    assert torch.equal(model(input_ids=ids, targets=targets), before)


# --- on two ranks


@pytest.mark.distributed
@pytest.mark.parametrize("name", ["tied", "lora, tied", "lora on the head"])
@pytest.mark.exhaustive_cases("lora*")
def test_under_zero_3(ranks: Ranks, name: str) -> None:
    """Σ loss − Σ coefficient · log p at temperature 0.7 over the micro-batches of all ranks, and its gradient.

    The ranks' rows have other lengths, one micro-batch has no target; blocks are computed again in the backward.
    """
    reference, model = (CASES[name][0]().train() for _ in range(2))
    enable_gradient_checkpointing(plain_model(model))
    enable_loss(model)
    engine = make_engine(ranks, 3, model=model, max_grad_norm=0.0)
    for rank in range(ranks.world_size):
        for ids, targets in micro_batches(rank, plain_model(reference).config.vocab_size):
            loss = -from_logits(reference, ids, targets, 1.0)[0].sum()
            expected = from_logits(reference, ids, targets, 0.7)
            upstream = coefficients(len(expected[0]))
            (loss - (expected[0] * upstream).sum()).backward()
            if rank == ranks.rank:
                found = engine.forward(input_ids=ids, targets=targets)
                engine.backward(found)
                out = engine.forward(input_ids=ids, targets=targets, logprobs=True, temperature=0.7)
                engine.backward(-(out.logprobs * upstream).sum())
                torch.testing.assert_close((found, *out), (loss, *expected), atol=2e-5, rtol=0)
    engine.step(1e-3)
    gradient = {n: p.grad for n, p in reference.named_parameters() if p.grad is not None}
    moments = first_moments(engine)  # after one step (1 − 0.9) times the gradient
    assert moments.keys() == gradient.keys()
    largest = max(g.norm() for g in gradient.values())
    assert all((10 * moments[n].view_as(g) - g).norm() < 1e-6 * largest for n, g in gradient.items())
    engine.destroy()


@pytest.mark.parametrize("kind", ["llama", "phi"])
@torch.no_grad()
def test_a_decode_step_gives_the_models_own_logits(kind: str) -> None:
    """Phi's head has a bias."""
    model = make(kind, tie=False)
    tokens = torch.tensor([[3], [5]])
    expected = model(input_ids=tokens).logits
    enable_loss(model)
    torch.testing.assert_close(model(input_ids=tokens).logits, expected)

"""Token losses and log-probabilities of a causal LM without a (B, T, V) tensor of logits.

`enable_loss(model)` adds four calls to a model's forward, and leaves every other as it was:

    loss_sum = model(input_ids=..., position_ids=..., attention_mask=..., targets=...)
    logprobs, entropy = model(input_ids=..., position_ids=..., targets=..., logprobs=True, temperature=τ)
    table = model(input_ids=..., position_ids=..., targets=..., alternatives=(K token ids), temperature=τ)
    divergence = model(input_ids=..., position_ids=..., targets=..., teacher=Target(...), temperature=τ)

Shapes: B sequences, T positions, N positions with a target, H width, V vocabulary. targets (B, T) are shifted already:
targets[b, t] is the token that position t must predict, IGNORED where none is. loss_sum: of all tokens, fp32 scalar.
table (N, 1 + K): the log-probability of each target and, where it is one of the alternatives, of all of them (else 0).
With `sequence_group=`, the ranks of that group divide the positions (models/layout/sequence_shard.py). For `images=`,
see models/vision/inputs.py. Pass `targets` and `position_ids` on the CPU: the host reads the targets' places and the
documents' borders from them, and would otherwise wait for the GPU.

All are computed in the head module's own call, so that hooks which gather its weights (ZeRO-3) run as for logits. New
forwards are bound methods of instances: a deep copy of the model gets its own.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import MethodType
from typing import Any, Literal, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from transformers.modeling_outputs import BaseModelOutputWithPast

from rlhf_cli.data.batches import IGNORED
from rlhf_cli.models import long_rope
from rlhf_cli.models.architecture import backbone, plain_model, text_config, vocab_size
from rlhf_cli.models.heads.divergence_head import module_divergence
from rlhf_cli.models.layout.documents import with_documents
from rlhf_cli.models.layout.sequence_shard import SequenceGroup, own_columns
from rlhf_cli.models.lora import wrapped_copies
from rlhf_cli.models.router import record_router_loss, router_arguments
from rlhf_cli.models.token_rows import head_logits, rows_of
from rlhf_cli.models.vision.inputs import taking_images, vision_of
from rlhf_cli.ops.divergence import Divergence, Target, linear_divergence
from rlhf_cli.ops.logprobs import (
    IDENTITY,
    PLAIN,
    HeadKernels,
    LogitTransform,
    chunk_rows,
    entropy_of,
    linear_cross_entropy,
    linear_logprobs,
)
from rlhf_cli.ops.masks import kept_indices

KERNELS = "loss_kernels"  # the attribute of a head that has its HeadKernels

log = logging.getLogger(__name__)


class LogprobOutput(NamedTuple):
    """logprobs: log softmax(logits/τ)[target], with gradient; entropy: of softmax(logits/τ) in nats, with one only
    if it was asked for (`entropy_gradient=True`).

    Each (N,) fp32, for the positions with a target, row by row.
    """

    logprobs: Tensor
    entropy: Tensor


class LossPath(NamedTuple):
    """How a model's loss and log-probabilities are computed; transform: what the model does after its head.

    fused: from hidden states and the head's weight, by ops.logprobs. module: through the head's own forward (it carries
    an adapter), chunk by chunk, recomputed in the backward. logits: through the model's own forward, which does
    something unknown to the logits; holds (B, T, V).
    """

    path: Literal["fused", "module", "logits"]
    transform: LogitTransform


def enable_loss(model: nn.Module) -> LossPath:
    """Add the calls with `targets` to a causal LM (plain or PEFT-wrapped). Returns how they will be computed."""
    base = plain_model(model)
    head = base.get_output_embeddings()
    transform = logit_transform(base)
    if transform is None:
        how = LossPath("logits", IDENTITY)
        name = type(base).__name__
        log.info("%s computes its logits in an unknown way; the loss will hold all logits in memory", name)
    # Not isinstance: quantised and adapted layers derive from Linear and compute something else.
    elif all(type(m).forward is nn.Linear.forward for m in wrapped_copies(head)):
        how = LossPath("fused", transform)
        for linear in wrapped_copies(head):
            linear.forward = MethodType(_linear_forward, linear)
    else:
        how = LossPath("module", transform)
    model.forward = MethodType(_forward_with_targets(type(model).forward, how), model)
    return how


def logit_transform(model: Any) -> LogitTransform | None:
    """What a plain model, also one on the meta device, does after its head. None if its loss holds all logits."""
    head = model.get_output_embeddings()
    return _find_transform(model, head) if head is not None and backbone(model) is not model else None


def fused_heads(model: nn.Module) -> list[Any]:
    """The copies of a model's head that compute its loss through ops.logprobs, after `enable_loss`."""
    return [module for module in model.modules() if getattr(module.forward, "__func__", None) is _linear_forward]


def use_head_kernels(model: nn.Module, kernels: HeadKernels) -> None:
    for linear in fused_heads(model):
        setattr(linear, KERNELS, kernels)


def _forward_with_targets(original: Callable[..., Any], how: LossPath) -> Callable[..., Any]:
    # wraps: generate() reads the signature to see which inputs a model takes.
    @functools.wraps(original)
    def forward(
        self: nn.Module,
        *args: Any,
        targets: Tensor | None = None,
        logprobs: bool = False,
        temperature: float = 1.0,
        teacher: Target | None = None,
        sequence_group: SequenceGroup | None = None,
        entropy_gradient: bool = False,
        alternatives: tuple[int, ...] = (),
        **kwargs: Any,
    ) -> Any:
        if targets is None:
            return original(self, *args, **kwargs)
        assert temperature > 0, temperature
        transform = how.transform._replace(temperature=temperature)
        if (vision := vision_of(self)) is not None:
            transform = transform._replace(suppressed=vision.suppressed)
        base = plain_model(self)
        # use_cache=False is part of the maths: with a cache, packed documents attend to each other.
        router = router_arguments(base)
        device = kwargs["input_ids"].device
        all_kept = targets != IGNORED
        is_read = all_kept.to(device, non_blocking=True)
        own_frequencies = long_rope.by_document(base, kwargs.get("position_ids"), is_read, predicts=True)
        with taking_images(self, kwargs) as inputs, own_frequencies:
            columns = own_columns(sequence_group, with_documents(self, inputs))
            targets = columns.cut(targets, IGNORED)
            kept = kept_indices(targets != IGNORED, device)
            targets = targets.to(device, non_blocking=True).flatten().index_select(0, kept)
            if how.path == "logits":
                output = original(self, *args, **columns.inputs, **router, use_cache=False)
                head, hidden = nn.Identity(), output.logits
            else:
                output = backbone(base)(*args, **columns.inputs, **router, use_cache=False)
                head, hidden = base.get_output_embeddings(), output.last_hidden_state
        hidden = hidden.flatten(0, 1).index_select(0, kept)
        if router:
            is_target = F.pad(is_read[:, :-1], (1, 0))
            record_router_loss(base, output, kwargs.get("position_ids"), is_read | is_target, columns)
        if teacher is not None:
            assert sequence_group is None, "the teacher's positions are not split"
            if how.path == "fused":
                return Divergence(*head(hidden, teacher=teacher, transform=transform))
            return module_divergence(head, hidden, teacher, transform, vocab_size(base))

        def predict(states: Tensor, tokens: Tensor, logprobs: bool = True) -> Any:
            if how.path != "fused":
                return _through_module(head, states, tokens, transform, logprobs, vocab_size(base), entropy_gradient)
            return head(
                states, targets=tokens, transform=transform, logprobs=logprobs, entropy_gradient=entropy_gradient
            )

        if alternatives:
            table = _with_alternatives(predict, hidden, targets, alternatives)
            return torch.stack([columns.join_marked(part, all_kept) for part in table.unbind(1)], 1)
        out = predict(hidden, targets, logprobs)
        return LogprobOutput(*(columns.join_marked(part, all_kept) for part in out)) if logprobs else columns.sum(out)

    return forward


def _with_alternatives(
    predict: Callable[[Tensor, Tensor], Any], hidden: Tensor, targets: Tensor, alternatives: tuple[int, ...]
) -> Tensor:
    """The table (N, 1 + K) of hidden (N, H) and targets (N,), from one call of the head with some rows repeated."""
    ids = targets.new_tensor(alternatives)
    (rows,) = torch.isin(targets, ids).nonzero(as_tuple=True)
    repeated = hidden[rows.repeat_interleave(len(ids))]
    logprobs, _ = predict(torch.cat([hidden, repeated]), torch.cat([targets, ids.repeat(len(rows))]))
    table = F.pad(logprobs[: len(targets), None], (0, len(ids)))
    table[rows, 1:] = logprobs[len(targets) :].view(len(rows), len(ids))
    return table


def _linear_forward(
    self: nn.Linear,
    hidden: Tensor,
    targets: Tensor | None = None,
    transform: LogitTransform = IDENTITY,
    logprobs: bool = False,
    teacher: Target | None = None,
    entropy_gradient: bool = False,
) -> Tensor | tuple[Tensor, ...]:
    """A head's forward: logits (..., V) of hidden (..., H).

    With targets (N,) the summed loss of hidden (N, H), or log-probabilities and entropies, (N,) each. With a teacher,
    the fields of `Divergence`.
    """
    if teacher is not None:
        found = linear_divergence(hidden, self.weight, self.bias, teacher, transform=transform, replaced=rows_of(self))
        return tuple(found)
    if targets is None:
        return head_logits(self, hidden)
    compute = (
        functools.partial(linear_logprobs, entropy_gradient=entropy_gradient) if logprobs else linear_cross_entropy
    )
    kernels = getattr(self, KERNELS, PLAIN)
    return compute(
        hidden, self.weight, self.bias, targets, transform=transform, replaced=rows_of(self), kernels=kernels
    )


def _through_module(
    head: nn.Module,
    hidden: Tensor,
    targets: Tensor,
    transform: LogitTransform,
    logprobs: bool,
    num_logits: int,
    entropy_gradient: bool = False,
) -> Tensor | tuple[Tensor, Tensor]:
    """What _linear_forward gives, through any head module: one chunk's logits at a time, recomputed in the backward."""

    def of_chunk(h: Tensor, t: Tensor) -> Tensor | tuple[Tensor, Tensor]:
        logits = head(h).float() * transform.scale
        if transform.softcap is not None:
            logits = torch.tanh(logits / transform.softcap) * transform.softcap
        if transform.temperature != 1.0:
            logits = logits / transform.temperature
        for token in transform.suppressed:
            logits[:, token] = float("-inf")
        if not logprobs:
            return F.cross_entropy(logits, t, reduction="none").sum()
        log_p = torch.log_softmax(logits, -1)
        if entropy_gradient:
            entropy = -(log_p.exp() * log_p.masked_fill(log_p.isinf(), 0.0)).sum(-1)  # 0 · log 0 = 0
        else:
            entropy = entropy_of(log_p.detach().clone())
        return log_p.gather(-1, t[:, None]).squeeze(-1), entropy

    # Sharded weights are gathered by all ranks together at each call: the number of calls may not depend on N.
    sharded = any(hasattr(p, "ds_id") for p in head.parameters())
    size = max(1, len(hidden)) if sharded else chunk_rows(num_logits, hidden.device.type == "cpu")
    parts: list[Any] = [  # at least one, of no rows
        checkpoint(of_chunk, hidden[start : start + size], targets[start : start + size], use_reentrant=False)
        for start in range(0, max(1, len(hidden)), size)
    ]
    if not logprobs:
        return torch.stack(parts).sum()
    chosen, entropies = zip(*parts, strict=True)
    return torch.cat(chosen), torch.cat(entropies)


# --- what a model's own forward does around its head


def _find_transform(base: Any, head: Any) -> LogitTransform | None:
    """What the model does to hidden states before the head and to logits after it (Gemma, Cohere, Granite ...).

    Found by probe_head, since configs say it in many ways. None: neither nothing, nor a factor, nor the config's
    softcap.
    """
    hidden, raw = torch.linspace(-3, 3, 8).view(1, 2, 4), torch.linspace(-40, 40, 10).view(1, 2, 5)
    found = probe_head(base, backbone(base), head, hidden, raw)
    if found is None or found[0].shape != hidden.shape or found[1].shape != raw.shape:
        return None
    given, logits = found
    before, after = _factor(hidden, given), _factor(raw, logits)
    if before is None or (before != 1.0 and getattr(head, "bias", None) is not None):
        return None
    if after is not None:
        return LogitTransform(scale=before * after)
    cap = getattr(text_config(base), "final_logit_softcapping", None)
    if cap and torch.allclose(cap * torch.tanh(raw / cap), logits, atol=1e-5):
        return LogitTransform(scale=before, softcap=float(cap))
    return None


def _factor(x: Tensor, y: Tensor) -> float | None:
    """The f with y = f·x, or None. 1.0 exactly when they agree."""
    if torch.allclose(x, y, rtol=1e-6, atol=0):
        return 1.0
    factor = float(y.flatten()[-1] / x.flatten()[-1])
    return factor if torch.allclose(x * factor, y, rtol=1e-5, atol=1e-6) else None


def probe_head(
    model: Any, body: nn.Module, head: nn.Module, hidden: Tensor, output: Tensor
) -> tuple[Tensor, Tensor] | None:
    """(the head's input, the model's logits) in a call of the model's forward where its backbone `body` returns
    `hidden` (1, T, H) and the head `output` (1, T, V). None where forward does not call the head once, or fails.

    No weight is used: they may be sharded, or on the meta device.
    """
    given: list[Tensor] = []

    def backbone_forward(*_: Any, **__: Any) -> _BackboneOutput:
        return _BackboneOutput(last_hidden_state=hidden.clone())

    def head_forward(x: Tensor) -> Tensor:
        given.append(x.float().cpu())
        return output.clone()

    # Classifiers look for padding.
    ids = torch.full(hidden.shape[:2], int(getattr(model.config.get_text_config(), "pad_token_id", None) == 0))
    with torch.no_grad(), forward_replaced(body, backbone_forward), forward_replaced(head, head_forward):
        try:
            logits = type(model).forward(model, input_ids=ids, use_cache=False).logits.float().cpu()
        except AttributeError, TypeError, RuntimeError, LookupError:
            return None
    return (given[0], logits) if len(given) == 1 else None


class _BackboneOutput(BaseModelOutputWithPast):
    """Has every field that some backbone adds (router_logits, cross_attentions ...), as None."""

    def __getattr__(self, name: str) -> None:
        return None


@contextmanager
def forward_replaced(module: nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    own = module.__dict__.get("forward")  # enable_loss may have been here before
    module.forward = forward
    try:
        yield
    finally:
        del module.forward
        if own is not None:
            module.forward = own

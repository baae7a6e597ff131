"""Losses and log-probabilities from hidden states and the head's weight; logits exist for one chunk of rows at a time.

Shapes: B sequences, T positions, N rows (any choice of positions), C rows of one chunk, H width, V vocabulary.
Row i predicts targets[i]; the caller does the shift by one.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from rlhf_cli.ops.fused_softmax import RowWeights, logit_gradient, softmax_statistics

MIB = 1 << 20


class LogitTransform(NamedTuple):
    """What a model does after its head: logits = cap·tanh(s·(h·Wᵀ + b)/cap)/τ.

    scale: s, Cohere's logit_scale or 1 / Granite's logits_scaling; softcap: cap, Gemma 2's final_logit_softcapping,
    None for none; temperature: τ; suppressed: tokens whose probability is zero.
    """

    scale: float = 1.0
    softcap: float | None = None
    temperature: float = 1.0
    suppressed: tuple[int, ...] = ()


IDENTITY = LogitTransform()


class HeadKernels(NamedTuple):
    """The fast paths that models/compiled/ has checked on the device.

    compiled: the softmax work runs in ops/fused_softmax.py. wide_products: CUDA's low-precision products return fp32,
    so that logits are not rounded and the weight's gradient is summed by the product itself.
    """

    compiled: bool = False
    wide_products: bool = False


PLAIN = HeadKernels()


class ReplacedRows(NamedTuple):
    """values (K, H) are used in place of the rows ids (K,) of the head's weight, and get their gradient."""

    ids: Tensor
    values: Tensor


def chunk_rows(vocab_size: int, on_cpu: bool) -> int:
    """Rows per chunk (C).

    Measured on CPU: a chunk of fp32 logits that stays near the cache is fastest (16 MiB: V=4096, C=1024), but below
    some 500 rows the pass over the (V, H) weight gradient costs more than the product (V=32000). 64 MiB is the limit.
    A GPU needs larger chunks to be busy.
    """
    if on_cpu:
        row = 4 * vocab_size
        return max(1, 16 * MIB // row, min(512, 64 * MIB // row))
    return max(1, 512 * MIB // (4 * vocab_size))


def linear_cross_entropy(
    hidden: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    targets: Tensor,
    chunk_size: int | None = None,
    transform: LogitTransform = IDENTITY,
    replaced: ReplacedRows | None = None,
    kernels: HeadKernels = PLAIN,
) -> Tensor:
    """Σ_i −log softmax(hidden_i · Wᵀ + b)[targets_i], a scalar in fp32.

    hidden (N, H), weight (V, H), bias (V,) or None, targets (N,) in [0, V).
    The gradient is computed in the forward pass, while the chunk's logits exist, and only scaled in the backward: this
    saves two matrix products (Liger-Kernel, arXiv 2410.10989, section 3.2). So there is one backward per forward.
    The weight's gradient is summed in fp32. N may be 0: the loss is then a zero with a gradient of zeros.
    """
    assert hidden.dim() == 2, hidden.shape
    assert targets.shape == hidden.shape[:1], (hidden.shape, targets.shape)
    rows = chunk_size or chunk_rows(weight.shape[0], hidden.device.type == "cpu")
    ids, values = replaced or (None, None)
    grad_enabled = torch.is_grad_enabled()
    return _CrossEntropy.apply(hidden, weight, bias, values, ids, targets, rows, transform, grad_enabled, kernels)


def linear_logprobs(
    hidden: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    targets: Tensor,
    chunk_size: int | None = None,
    transform: LogitTransform = IDENTITY,
    replaced: ReplacedRows | None = None,
    entropy_gradient: bool = False,
    kernels: HeadKernels = PLAIN,
) -> tuple[Tensor, Tensor]:
    """(log softmax(logits)[targets], entropy of softmax(logits) in nats), each (N,) fp32.

    hidden (N, H), weight (V, H), bias (V,) or None, targets (N,) in [0, V); N may be 0. The backward computes each
    chunk's logits again from hidden and the saved log-normaliser, unless the head is frozen. The entropy has a gradient
    only with `entropy_gradient`.
    """
    assert targets.shape == hidden.shape[:1], (hidden.shape, targets.shape)
    rows = chunk_size or chunk_rows(weight.shape[0], hidden.device.type == "cpu")
    ids, values = replaced or (None, None)
    is_frozen = not any(part.requires_grad for part in (weight, bias, values) if part is not None)
    # In fp16, small probabilities would vanish without the loss scale, which only the backward pass knows.
    needs_logits_again = entropy_gradient or transform.softcap is not None or weight.dtype == torch.float16
    if torch.is_grad_enabled() and hidden.requires_grad and is_frozen and not needs_logits_again:
        return _FrozenHeadLogprobs.apply(hidden, weight, bias, replaced, targets, rows, transform, kernels)
    return _Logprobs.apply(hidden, weight, bias, values, ids, targets, rows, transform, entropy_gradient, kernels)


def entropy_of(log_p: Tensor) -> Tensor:
    """-Σ p log p of log-probabilities (C, V) -> (C,); it replaces -inf in log_p with the lowest finite number."""
    p = log_p.exp()
    # 0 · log 0 = 0: a logit of -inf, from a model that masks part of its vocabulary. torch.special.entr says the same,
    # but takes the logarithms again, which is three times slower.
    return p.mul_(log_p.clamp_(min=torch.finfo(log_p.dtype).min)).sum(-1).neg_()


def entropy_backward(log_p: Tensor, entropy: Tensor, upstream: Tensor) -> Tensor:
    """The gradient of the logits, −p (log p + H) x upstream, (C, V). entropy H and upstream: (C,)."""
    finite_log_p = log_p.clamp(min=torch.finfo(log_p.dtype).min)  # 0 · log 0 = 0
    return finite_log_p.add_(entropy[:, None]).mul_(log_p.exp()).mul_(-upstream[:, None])


class _CrossEntropy(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        values: Tensor | None,
        ids: Tensor | None,
        targets: Tensor,
        rows: int,
        transform: LogitTransform,
        grad_enabled: bool,
        kernels: HeadKernels,
    ) -> Tensor:
        wide = softmax_dtype(hidden.dtype)
        replaced = replaced_rows(ids, values)
        loss = torch.zeros((), dtype=wide, device=hidden.device)
        needs = ctx.needs_input_grad[:4] if grad_enabled else (False,) * 4  # they are True under no_grad, too
        ctx.grads = grads = HeadGradients(hidden, weight, bias, replaced, needs, kernels)
        for start in range(0, len(hidden), rows):
            chunk = slice(start, start + rows)
            logits = chunk_logits(hidden[chunk], weight, bias, replaced, transform, kernels)
            if kernels.compiled:
                picked, normaliser, entropy = softmax_statistics(logits, targets[chunk])
                loss -= picked.sum()
                if any(needs):
                    weights = RowWeights(torch.full_like(picked, -1.0), torch.zeros_like(picked))
                    grad = _fused_gradient(
                        logits, targets[chunk], normaliser, entropy, weights, transform, weight.dtype
                    )
                    grads.add(grad, start, hidden, weight, replaced)
                continue
            log_p = torch.log_softmax(logits, -1, dtype=wide)
            index = targets[chunk, None]
            loss -= log_p.gather(-1, index).sum()
            if any(needs):
                # d loss / d logits = p − onehot
                grad = log_p.exp_().scatter_add_(-1, index, log_p.new_full(index.shape, -1.0))
                grads.add(transform_backward(grad, logits, transform), start, hidden, weight, replaced)
        return loss

    @staticmethod
    def backward(ctx: Any, *upstream: Tensor) -> Any:
        grads, ctx.grads = ctx.grads, None
        assert grads is not None, "linear_cross_entropy keeps its gradients for one backward only"
        # In place: these can be the largest tensors of the step.
        return *(None if g is None else g.mul_(upstream[0]) for g in grads.sums), *(None,) * 6


class _Logprobs(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        values: Tensor | None,
        ids: Tensor | None,
        targets: Tensor,
        rows: int,
        transform: LogitTransform,
        entropy_gradient: bool,
        kernels: HeadKernels,
    ) -> tuple[Tensor, Tensor]:
        wide = softmax_dtype(hidden.dtype)
        replaced = replaced_rows(ids, values)
        picked, normaliser, entropy = (torch.empty(len(hidden), dtype=wide, device=hidden.device) for _ in range(3))
        for start in range(0, len(hidden), rows):
            chunk = slice(start, start + rows)
            logits = chunk_logits(hidden[chunk], weight, bias, replaced, transform, kernels)
            if kernels.compiled:
                picked[chunk], normaliser[chunk], entropy[chunk] = softmax_statistics(logits, targets[chunk])
                continue
            index = targets[chunk, None]
            # From log_softmax, not from logit − logsumexp: the smaller rounding error of the two.
            log_p = torch.log_softmax(logits, -1, dtype=wide)
            picked[chunk] = log_p.gather(-1, index).squeeze(-1)
            normaliser[chunk] = logits.gather(-1, index).squeeze(-1).to(wide) - picked[chunk]
            del logits  # so that two tensors (C, V) exist at a time, not three
            entropy[chunk] = entropy_of(log_p)
            del log_p
        ctx.save_for_backward(
            hidden, weight, bias, values, ids, targets, normaliser, entropy if entropy_gradient else None
        )
        ctx.rows, ctx.transform = rows, transform
        ctx.kernels = kernels
        if not entropy_gradient:
            ctx.mark_non_differentiable(entropy)
        return picked, entropy

    @staticmethod
    def backward(ctx: Any, *upstream: Tensor) -> Any:
        hidden, weight, bias, values, ids, targets, normaliser, entropy = ctx.saved_tensors
        uses_entropy = entropy is not None and bool(upstream[1].any())
        replaced = replaced_rows(ids, values)
        grads = HeadGradients(hidden, weight, bias, replaced, ctx.needs_input_grad[:4], ctx.kernels)
        for start in range(0, len(hidden), ctx.rows):
            chunk = slice(start, start + ctx.rows)
            logits = chunk_logits(hidden[chunk], weight, bias, replaced, ctx.transform, ctx.kernels)
            if ctx.kernels.compiled:
                zeros = torch.zeros_like(normaliser[chunk])
                weights = RowWeights(upstream[0][chunk], upstream[1][chunk] if uses_entropy else zeros)
                statistics = (normaliser[chunk], entropy[chunk] if uses_entropy else zeros)
                grad = _fused_gradient(logits, targets[chunk], *statistics, weights, ctx.transform, weight.dtype)
                grads.add(grad, start, hidden, weight, replaced)
                continue
            # d log p[target] / d logits = onehot − p
            grad = logits.to(normaliser.dtype, copy=ctx.transform.softcap is not None)  # a softcap reads them again
            grad.sub_(normaliser[chunk, None])
            of_entropy = entropy_backward(grad, entropy[chunk], upstream[1][chunk]) if uses_entropy else None
            grad.exp_().neg_()
            index = targets[chunk, None]
            grad.scatter_add_(-1, index, grad.new_ones(index.shape)).mul_(upstream[0][chunk, None])
            if of_entropy is not None:
                grad.add_(of_entropy)
            grads.add(transform_backward(grad, logits, ctx.transform), start, hidden, weight, replaced)
        return *grads.sums, *(None,) * 6


class _FrozenHeadLogprobs(torch.autograd.Function):
    """As `_Logprobs`, with two matrix products instead of three, if only the hidden states need a gradient.

    A log-probability depends on its own row alone. Its gradient (H,) is thus computed while the logits exist, and the
    backward pass only scales it.
    """

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        replaced: ReplacedRows | None,
        targets: Tensor,
        rows: int,
        transform: LogitTransform,
        kernels: HeadKernels,
    ) -> tuple[Tensor, Tensor]:
        picked = hidden.new_empty(len(hidden), dtype=softmax_dtype(hidden.dtype))
        entropy = torch.empty_like(picked)
        grads = HeadGradients(hidden, weight, bias, replaced, (True, False, False, False), kernels)
        for start in range(0, len(hidden), rows):
            chunk = slice(start, start + rows)
            logits = chunk_logits(hidden[chunk], weight, bias, replaced, transform, kernels)
            if kernels.compiled:
                picked[chunk], normaliser, chunk_entropy = softmax_statistics(logits, targets[chunk])
                entropy[chunk] = chunk_entropy
                weights = RowWeights(torch.ones_like(normaliser), torch.zeros_like(normaliser))
                statistics = (normaliser, chunk_entropy)
                grad = _fused_gradient(logits, targets[chunk], *statistics, weights, transform, weight.dtype)
            else:
                index = targets[chunk, None]
                logits = torch.log_softmax(logits, -1, dtype=picked.dtype)
                picked[chunk] = logits.gather(-1, index).squeeze(-1)
                entropy[chunk] = entropy_of(logits)
                # d log p[target] / d logits = onehot − p
                grad = logits.exp_().scatter_add_(-1, index, logits.new_full(index.shape, -1.0))
                grad.mul_(-transform.scale / transform.temperature)
            grads.add(grad, start, hidden, weight, replaced)
            del logits, grad  # so that two tensors (C, V) exist at a time
        ctx.save_for_backward(grads.sums[0])
        ctx.mark_non_differentiable(entropy)
        return picked, entropy

    @staticmethod
    def backward(ctx: Any, *upstream: Tensor) -> Any:
        (of_hidden,) = ctx.saved_tensors
        return torch.mul(of_hidden, upstream[0][:, None], out=torch.empty_like(of_hidden)), *(None,) * 7


def _fused_gradient(
    logits: Tensor,
    targets: Tensor,
    normaliser: Tensor,
    entropy: Tensor,
    weights: RowWeights,
    transform: LogitTransform,
    dtype: torch.dtype,
) -> Tensor:
    """The gradient (C, V) of the head's raw output, given the transformed logits."""
    factor = transform.scale / transform.temperature
    weights = RowWeights(weights.of_picked * factor, weights.of_entropy * factor)
    inverse_cap = 0.0 if transform.softcap is None else transform.temperature / transform.softcap
    return logit_gradient(logits, targets, normaliser, entropy, weights, inverse_cap, dtype)


class HeadGradients:
    """Sums over chunks of the gradients of (hidden, weight, bias, replaced rows), None where not in `needs`. Those of
    parameters are at least fp32; autograd casts them to the parameters' dtype."""

    def __init__(
        self,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        replaced: ReplacedRows | None,
        needs: tuple[bool, ...],
        kernels: HeadKernels = PLAIN,
    ):
        self.kernels = kernels
        self.sums = (
            torch.empty_like(hidden) if needs[0] else None,
            torch.zeros_like(weight, dtype=softmax_dtype(weight.dtype)) if needs[1] else None,
            torch.zeros_like(bias, dtype=softmax_dtype(bias.dtype)) if needs[2] and bias is not None else None,
            torch.zeros_like(replaced.values, dtype=softmax_dtype(weight.dtype)) if needs[3] and replaced else None,
        )

    def add(self, grad: Tensor, start: int, hidden: Tensor, weight: Tensor, replaced: ReplacedRows | None) -> None:
        """grad (C, V) of the raw logits of rows start..start+C of hidden (N, H); it may be overwritten."""
        chunk = slice(start, start + len(grad))
        of_hidden, of_weight, of_bias, of_values = self.sums
        if of_bias is not None:
            of_bias += grad.sum(0, dtype=of_bias.dtype)
        grad = grad.to(weight.dtype)
        if replaced is not None:
            of_replaced = grad[:, replaced.ids]
            grad.index_fill_(1, replaced.ids, 0.0)
            if of_values is not None:
                of_values += of_replaced.T @ hidden[chunk]
        if of_hidden is not None:
            of_hidden[chunk] = grad @ weight
            if replaced is not None:
                of_hidden[chunk] += of_replaced @ replaced.values
        if of_weight is not None:
            self._add_product(of_weight, grad.T, hidden[chunk])

    def _add_product(self, total: Tensor, grad: Tensor, hidden: Tensor) -> None:
        """total (V, H) += grad (V, C) @ hidden (C, H)."""
        if total.dtype == grad.dtype:
            total.addmm_(grad, hidden)
        elif self.kernels.wide_products:
            torch.addmm(total, grad, hidden, out_dtype=total.dtype, out=total)
        else:
            total += grad @ hidden


def replaced_rows(ids: Tensor | None, values: Tensor | None) -> ReplacedRows | None:
    """Autograd sees only tensors that are arguments of their own."""
    return None if ids is None or values is None else ReplacedRows(ids, values)


def softmax_dtype(dtype: torch.dtype) -> torch.dtype:
    """The softmax's type: fp32, but fp64 stays (gradient checks)."""
    return torch.promote_types(dtype, torch.float32)


def chunk_logits(
    hidden: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    replaced: ReplacedRows | None,
    transform: LogitTransform,
    kernels: HeadKernels = PLAIN,
) -> Tensor:
    """(C, H) -> (C, V) logits after the transform: in the weights' type, or fp32 if widened or transformed."""
    if kernels.wide_products:
        logits = torch.mm(hidden, weight.T, out_dtype=torch.float32)
        logits = logits if bias is None else logits.add_(bias)
    else:
        logits = hidden @ weight.T if bias is None else torch.addmm(bias, hidden, weight.T)
    if replaced is not None:
        own = hidden.to(logits.dtype) @ replaced.values.T.to(logits.dtype)
        logits[:, replaced.ids] = own if bias is None else own + bias[replaced.ids]
    if transform == IDENTITY:
        return logits
    logits = logits.to(softmax_dtype(logits.dtype))
    if transform.scale != 1.0:
        logits = logits.mul_(transform.scale)
    if transform.softcap is not None:
        logits = logits.div_(transform.softcap).tanh_().mul_(transform.softcap)
    if transform.temperature != 1.0:
        logits = logits.div_(transform.temperature)
    for token in transform.suppressed:
        logits[:, token] = float("-inf")
    return logits


def transform_backward(grad: Tensor, logits: Tensor, transform: LogitTransform) -> Tensor:
    """Gradient of the transformed logits -> of the head's raw output, in place; both (C, V)."""
    if transform.softcap is not None:
        # d(cap·tanh(x/cap))/dx = 1 − tanh², and tanh = logits·τ/cap
        grad.mul_(1 - (logits * (transform.temperature / transform.softcap)).square_())
        for token in transform.suppressed:  # 0 · inf
            grad[:, token] = 0.0
    factor = transform.scale / transform.temperature
    return grad if factor == 1.0 else grad.mul_(factor)

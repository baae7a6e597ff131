"""Compute a CUDA operation on the CPU. Most have a CPU kernel; this file has the exceptions."""

from itertools import pairwise

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

# CUDA takes more dtypes for these, or mixed ones. A CPU without bf16 instructions is also far faster in fp32.
IN_FP32 = {"mm", "addmm", "bmm", "histc", "native_layer_norm", "native_layer_norm_backward"}


def compute(operation, args, kwargs):
    """Return the results of an operation on CPU tensors. Their dtypes may be wider than CUDA's."""
    name = operation._opname
    if name.startswith(("_varlen_attn", "_scaled_dot_product")):
        names = (argument.name.rstrip("_") for argument in operation._schema.arguments)
        named = dict(zip(names, args, strict=False)) | kwargs
        return varlen_attention(named) if "varlen" in name else dense_attention(named)
    if name in ("mm", "addmm") and "dtype" in operation._overloadname:  # the last argument is the result's dtype
        return getattr(torch, name)(*widened(args[:-1]), **kwargs)
    if name in ("_softmax", "_log_softmax") and args[2]:  # half_to_float
        return operation(args[0].float(), args[1], False)
    if name.endswith("softmax_backward_data"):
        return operation(*args[:3], args[0].dtype)
    if name == "log_sigmoid_forward":  # CUDA's keeps no buffer for the backward pass
        return operation(*args)[0]
    if name == "log_sigmoid_backward":
        return args[0] * (-args[1]).sigmoid()
    if name == "embedding_dense_backward":  # CUDA adds up a token's gradients in fp32, and the CPU in their own dtype
        return operation(widened(args[0]), *args[1:])
    if name in IN_FP32 and "out" not in kwargs:
        args = widened(args)
    return operation(*args, **kwargs)


def widened(args):
    return tree_map_only(Tensor, lambda tensor: tensor if tensor.dtype == torch.float64 else tensor.float(), args)


def dense_attention(named):
    tensors = named["query"], named["key"], named["value"], named.get("grad_out")
    results = attention(*tensors, named.get("scale"), named.get("is_causal"), bias=named.get("attn_bias"))
    return results if "grad_out" in named else results[:1]


def varlen_attention(named):
    """As `attention`, for the sequences in tensors (tokens, heads, width). Asserts the kernel's bounds."""
    num_earlier, num_later = named.get("window_size") or (-1, -1)
    query_spans = pairwise(named["cu_seq_q"].tolist())
    key_spans = list(pairwise(named["cu_seq_k"].tolist()))
    results = []
    for (query_start, query_end), (key_start, key_end) in zip(query_spans, key_spans, strict=True):
        assert query_end - query_start <= named["max_q"], "a sequence has more queries than announced"
        assert 0 < key_end - key_start <= named["max_k"], "a sequence has no keys, or more than announced"
        assert key_end <= len(named["key"]), "the kernel would read out of bounds"
        query = named["query"][query_start:query_end].transpose(0, 1)
        key = named["key"][key_start:key_end].transpose(0, 1)
        value = named["value"][key_start:key_end].transpose(0, 1)
        upstream = named["grad_out"][query_start:query_end].transpose(0, 1) if "grad_out" in named else None
        saved = None
        if upstream is not None:
            saved = named["out"][query_start:query_end].transpose(0, 1), named["lse"][:, query_start:query_end]
        settings = named.get("scale"), num_later == 0, num_earlier
        results.append(attention(query, key, value, upstream, *settings, saved=saved))
    joined = [torch.cat(parts, 1) for parts in zip(*results, strict=True)]
    return [part.transpose(0, 1) if part.dim() == 3 else part for part in joined]


def attention(query, key, value, upstream, scale, is_causal, num_earlier=-1, bias=None, saved=None):
    """Return the output and log-sum-exp, or with an upstream gradient those of the states (..., heads, T, D).

    Args:
        is_causal: The queries belong to the last keys, as in flash attention.
        num_earlier: The window, not counting a query's own key; -1 for none.
        saved: The output and log-sum-exp that the backward pass is given, and that flash attention relies on.
    """
    group_size = query.shape[-3] // key.shape[-3]
    scale = scale or query.shape[-1] ** -0.5
    query = query.float()
    key = key.float().repeat_interleave(group_size, -3)
    value = value.float().repeat_interleave(group_size, -3)
    scores = query @ key.mT * scale
    if bias is not None:
        scores += bias
    if is_causal:
        positions = torch.arange(key.shape[-2], device="cpu")
        distances = positions[-query.shape[-2] :, None] - positions
        scores.masked_fill_(distances < 0, -torch.inf)
        if num_earlier >= 0:
            scores.masked_fill_(distances > num_earlier, -torch.inf)
    weights = torch.ops.aten._safe_softmax(scores, -1)
    if upstream is None:
        return [weights @ value, scores.logsumexp(-1)]
    output = weights @ value
    if saved is not None:
        output, log_sums = saved
        weights = (scores - log_sums[..., None]).exp()
    upstream = upstream.float()
    of_weights = upstream @ value.mT
    of_scores = scale * weights * (of_weights - (upstream * output).sum(-1, keepdim=True))
    of_copies = of_scores.mT @ query, weights.mT @ upstream
    return [of_scores @ key, *(gradient.unflatten(-3, (-1, group_size)).sum(-3) for gradient in of_copies)]

"""Drawing tokens: temperature, filters, and Gumbel noise that is a function of (seed, sample, position, token).

The argmax of logits + Gumbel noise is an exact sample of their softmax. The noise is a hash and needs no generator, so
a text does not depend on the other rows of the batch, on their order, or on the number of ranks.

Shapes: B rows, V vocabulary.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.ops.compiler import run_compiled
from rlhf_cli.options.schema import SamplingConfig

# Steele, Lea, Flood: Fast splittable pseudorandom number generators (2014): splitmix64.
GOLDEN_64 = np.uint64(0x9E3779B97F4A7C15)
MIX_64 = (np.uint64(0xBF58476D1CE4E5B9), np.uint64(0x94D049BB133111EB))
# lowbias32 of Chris Wellons' hash prospector (github.com/skeeto/hash-prospector), as signed 32-bit numbers.
MIX_32 = (0x7FEB352D, 0x846CA68B - (1 << 32))
GOLDEN_32 = 0x9E3779B9 - (1 << 32)

# 31 random bits k become (k + 1/2)·2⁻³¹ in (0, 1), times a factor that keeps the largest from rounding to 1 in fp32.
UNIT = 2.0**-31 * (1 - 2.0**-24)
MISS_CHANCE = 1e-12  # that top_p takes the likeliest token for want of another candidate
COMPILED = "samples_compiled"  # a model has this attribute once models/compiled/ has checked the kernels


def row_keys(seed: int, samples: np.ndarray, positions: np.ndarray) -> np.ndarray:
    """Hash keys (B, 2) int32 of the noise of rows.

    samples (B,): 64-bit numbers, one for each response; positions (B,): index of the token within the response.
    """
    with np.errstate(over="ignore"):  # wrapping is the point
        keys = mix_64(np.full(len(samples), seed & ((1 << 64) - 1), np.uint64) + GOLDEN_64)
        keys = mix_64((keys ^ samples.astype(np.uint64)) + GOLDEN_64)
        keys = mix_64((keys ^ positions.astype(np.uint64)) + GOLDEN_64)
    return keys.astype("<u8").view("<i4").reshape(-1, 2)


def token_hashes(vocab_size: int, device: torch.device) -> Tensor:
    """Hash of each token, to be mixed with a row's key: (V,) int32, all different."""
    return _mix_32(torch.arange(vocab_size, dtype=torch.int32, device=device) * GOLDEN_32)


def gumbel_noise(keys: Tensor, tokens: Tensor) -> Tensor:
    """Gumbel noise (B, V) fp32, finite: between -2.9 and 22.2.

    keys (B, 2) int32: see row_keys; tokens (V,) int32: see token_hashes.
    """
    bits = _mix_32((tokens ^ keys[:, :1]).mul_(keys[:, 1:] | 1))
    unit = bits.bitwise_and_(0x7FFFFFFF).float().add_(0.5).mul_(-UNIT)
    # -log1p(-u) is exponential; small u, where fp32 is finest, make the large noise that lets rare tokens win.
    return unit.log1p_().neg_().log_().neg_()


def draw_tokens(
    logits: Tensor, keys: Tensor, tokens: Tensor, sampling: SamplingConfig, compiled: bool = False
) -> Tensor:
    """One token for each row of logits (B, V) fp32, which are divided by the temperature in place -> (B,) int64.

    keys (B, 2) and tokens (V,) as for gumbel_noise. Of equal logits the lowest token wins at temperature 0.
    top_k: the k largest stay, and all that equal the k-th. top_p: of those, the likeliest stay whose probabilities
    together first reach top_p, the one that crosses it included; of equal ones the lower token comes first
    (Holtzman et al., arXiv 1904.09751). compiled: one kernel reads the logits once, and stores no noise.
    """
    if sampling.temperature == 0:
        return logits.argmax(-1)
    if sampling.temperature != 1:
        logits.div_(sampling.temperature)
    if 0 < sampling.top_k < logits.shape[-1]:
        logits = logits.masked_fill(logits < logits.topk(sampling.top_k).values[:, -1:], -torch.inf)
    run: Callable[..., Tensor] = run_compiled if compiled else operator.call
    if sampling.top_p == 1:
        return run(_noisy_argmax, logits, keys, tokens)
    return _best_in_nucleus(logits, run(_noisy, logits, keys, tokens), sampling.top_p, run)


def log_partition(logits: Tensor, temperature: float, compiled: bool = False) -> Tensor:
    """The log of the softmax's denominator, (B,), for logits (B, V) fp32. Temperature 0 counts as 1."""
    if temperature not in (0, 1):
        logits = logits / temperature
    return run_compiled(_logsumexp, logits) if compiled else _logsumexp(logits)


def _noisy_argmax(logits: Tensor, keys: Tensor, tokens: Tensor) -> Tensor:
    return _noisy(logits, keys, tokens).argmax(-1)


def _logsumexp(logits: Tensor) -> Tensor:
    return logits.logsumexp(-1)


def _noisy(logits: Tensor, keys: Tensor, tokens: Tensor) -> Tensor:
    """`tokens` must stay an input: Inductor treats an `arange` as an index, whose products do not wrap at 32 bits."""
    return gumbel_noise(keys, tokens).add_(logits)


def _best_in_nucleus(logits: Tensor, noisy: Tensor, top_p: float, run: Callable[..., Tensor]) -> Tensor:
    """The argmax of noisy logits (B, V) among the tokens of top_p, without sorting the vocabulary.

    The largest noisy logits are samples without replacement, so one of the first few is in the nucleus. In the order of
    their logits, a bisection finds those that are.
    """
    count = min(logits.shape[1], math.ceil(math.log(MISS_CHANCE) / math.log1p(-top_p)))
    candidates = torch.cat([noisy.topk(count, sorted=False).indices, logits.argmax(1, keepdim=True)], 1).sort().values
    candidates = candidates.gather(1, logits.gather(1, candidates).argsort(descending=True, stable=True))
    shares = logits.softmax(1)
    last = torch.zeros_like(candidates[:, :1])  # of those that are known to be inside
    for power in reversed(range(count.bit_length())):
        tried = (last + 2**power).clamp(max=count)
        last = tried.where(run(_share_before, logits, shares, candidates.gather(1, tried)) < top_p, last)
    is_inside = torch.arange(count + 1, device=logits.device) <= last
    return candidates.gather(1, noisy.gather(1, candidates).where(is_inside, -torch.inf).argmax(1, keepdim=True))[:, 0]


def _share_before(logits: Tensor, shares: Tensor, token: Tensor) -> Tensor:
    """The probability (B, 1) of all tokens that are likelier than `token` (B, 1), or as likely and lower."""
    own = logits.gather(1, token)
    is_lower = torch.arange(logits.shape[1], device=logits.device) < token
    return shares.where((logits > own) | ((logits == own) & is_lower), 0).sum(1, keepdim=True)


def mix_64(x: np.ndarray) -> np.ndarray:
    """splitmix64's finisher of (B,) uint64: every input bit reaches every output bit."""
    x = (x ^ (x >> np.uint64(30))) * MIX_64[0]
    x = (x ^ (x >> np.uint64(27))) * MIX_64[1]
    return np.asarray(x ^ (x >> np.uint64(31)))


def _mix_32(x: Tensor) -> Tensor:
    """lowbias32 of an int32 tensor, in place. torch shifts the sign in, so the masks take it out again."""
    x.bitwise_xor_((x >> 16).bitwise_and_(0xFFFF)).mul_(MIX_32[0])
    x.bitwise_xor_((x >> 15).bitwise_and_(0x1FFFF)).mul_(MIX_32[1])
    return x.bitwise_xor_((x >> 16).bitwise_and_(0xFFFF))

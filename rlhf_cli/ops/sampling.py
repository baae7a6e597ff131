"""Drawing tokens: temperature, filters, and Gumbel noise that is a function of (seed, sample, position, token).

The argmax of logits + Gumbel noise is an exact sample of their softmax. The noise is a hash and needs no generator, so
a text does not depend on the other rows of the batch, on their order, or on the number of ranks.

Shapes: B rows, V vocabulary.
"""

from __future__ import annotations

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
# Elements of noise computed at a time on a CPU: three fp32 buffers of them stay in a core's cache.
CPU_CHUNK = 1 << 16
COMPILED = "samples_compiled"  # a model has this attribute once distributed/compiled/ has checked the kernels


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
    compiled: one kernel reads the logits once, and stores no noise.
    """
    if sampling.temperature == 0:
        return logits.argmax(-1)
    if sampling.temperature != 1:
        logits.div_(sampling.temperature)
    logits = filter_logits(logits, sampling.top_k, sampling.top_p)
    if compiled:
        return run_compiled(_noisy_argmax, logits, keys, tokens)
    rows = len(logits) if logits.device.type != "cpu" else max(1, CPU_CHUNK // logits.shape[1])
    chunks = zip(logits.split(rows), keys.split(rows), strict=True)
    return torch.cat([_noisy_argmax(chunk, chunk_keys, tokens) for chunk, chunk_keys in chunks])


def log_partition(logits: Tensor, temperature: float, compiled: bool = False) -> Tensor:
    """The log of the softmax's denominator, (B,), for logits (B, V) fp32. Temperature 0 counts as 1."""
    if temperature not in (0, 1):
        logits = logits / temperature
    return run_compiled(_logsumexp, logits) if compiled else _logsumexp(logits)


def _noisy_argmax(logits: Tensor, keys: Tensor, tokens: Tensor) -> Tensor:
    """`tokens` must stay an input: Inductor treats an `arange` as an index, whose products do not wrap at 32 bits."""
    return gumbel_noise(keys, tokens).add_(logits).argmax(-1)


def _logsumexp(logits: Tensor) -> Tensor:
    return logits.logsumexp(-1)


def filter_logits(logits: Tensor, top_k: int, top_p: float) -> Tensor:
    """Logits (B, V) with -inf for the tokens that may not be drawn.

    top_k: the k largest stay, and all that equal the k-th. top_p: of those, the likeliest stay whose probabilities
    together first reach top_p, the one that crosses it included; of equal ones the lower token comes first
    (Holtzman et al., arXiv 1904.09751).
    """
    if 0 < top_k < logits.shape[-1]:
        smallest = logits.topk(top_k).values[:, -1:]
        logits = logits.masked_fill(logits < smallest, float("-inf"))
    if top_p < 1:
        ordered, order = logits.sort(descending=True, stable=True)
        shares = ordered.softmax(-1)
        before = shares.cumsum(-1) - shares
        dropped = torch.zeros_like(logits, dtype=torch.bool).scatter_(1, order, before >= top_p)
        logits = logits.masked_fill(dropped, float("-inf"))
    return logits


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

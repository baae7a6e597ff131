"""Restart a scan at each document of packed rows. A scan is a causal convolution or a recurrence.

With the optional GPU kernels (models/kernels.py), one call takes all documents and their borders. It is compared with
the plain path, one call per document, when it is first used. Neither path calls a module, so ZeRO-3 gathers the same
parameters for any number of documents, and each rank decides for itself.

Shapes: B rows, T tokens, N = B x T.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from itertools import accumulate
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from rlhf_cli.common.notices import notify
from rlhf_cli.models.layout.kernel_checks import LOW_PRECISION_TOLERANCE
from rlhf_cli.models.memory.errors import is_memory_error
from rlhf_cli.ops.fast_paths import fast_paths

BORDERS = "document_borders"  # the keyword argument of a model, which its layers pass on to their scans
PROBE_LENGTHS = (5, 1, 300, 2, 12)  # some are shorter than a convolution, and one spans several of a kernel's chunks
PROBE_RANGE = (-2.0, 2.0)
# Of the delta rule's log decay and step size, in a probe. The state decays slowly, so that a leak shows.
PROBE_RANGES: dict[int | str, tuple[float, float]] = {"g": (-0.1, 0.0), "beta": (0.1, 0.9)}

Arguments = dict[int | str, Any]  # of a call, by position or name


class Borders:
    """The documents of a forward pass, row after row. The tensors have the names that the kernels give them."""

    def __init__(self, lengths: Sequence[int], device: torch.device):
        self.lengths = list(lengths)
        self.device = device

    @cached_property
    def cu_seqlens(self) -> Tensor:
        """Where each document starts and the last one ends."""
        return torch.tensor([0, *accumulate(self.lengths)]).to(self.device, non_blocking=True)

    @cached_property
    def seq_idx(self) -> Tensor:
        """The document of each token, (1, N)."""
        return torch.repeat_interleave(torch.tensor(self.lengths))[None].int().to(self.device, non_blocking=True)


class Scan(NamedTuple):
    """How transformers calls a scan.

    Attributes:
        package: The import name of its kernel.
        borders: The kernel's argument for the borders.
        per_token: The arguments that have values for each token.
        token_dim: The dimension of the tokens in those and in the output.
        returns_state: It returns the output and a final state, which is None without a cache.
    """

    package: str
    borders: Literal["cu_seqlens", "seq_idx"]
    per_token: tuple[int | str, ...]
    token_dim: int = 1
    returns_state: bool = False


SCANS = {
    "causal_conv1d_fn": Scan("causal_conv1d", "seq_idx", (0,), token_dim=2),
    "torch_chunk_gated_delta_rule": Scan("fla", "cu_seqlens", (0, 1, 2, "g", "beta"), returns_state=True),
    "mamba2_chunk_scan": Scan("mamba_ssm", "seq_idx", (0, 1, 3, 4)),
    "mamba2_split_conv1d_scan_combined": Scan("mamba_ssm", "seq_idx", (0,)),
}


class RestartingScan:
    """Replaces one of transformers' functions in SCANS. A call without borders is passed on unchanged."""

    def __init__(self, function: Callable[..., Any], scan: Scan):
        self.function = function
        self.scan = scan
        self._is_correct: dict[object, bool] = {}

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        borders = kwargs.pop(BORDERS, None)
        if borders is None:
            return self.function(*args, **kwargs)
        scan = self.scan
        arguments: Arguments = dict([*enumerate(args), *kwargs.items()])
        for name in scan.per_token:  # (N, ...): the kernels take borders only in one row, with the channels last
            arguments[name] = arguments[name].movedim(scan.token_dim, 1).flatten(0, 1).contiguous()
        compute = self._at_once if self._has_kernel(arguments) else self._one_by_one
        output = compute(arguments, borders)
        if output is None:
            return None
        output = output.unflatten(0, (len(args[0]), -1)).movedim(1, scan.token_dim)
        return (output, None) if scan.returns_state else output

    def _at_once(self, arguments: Arguments, borders: Borders) -> Any:
        return self._of_one_row(arguments | {self.scan.borders: getattr(borders, self.scan.borders)})

    def _one_by_one(self, arguments: Arguments, borders: Borders) -> Any:
        names = self.scan.per_token
        documents = zip(*(arguments[name].split(borders.lengths) for name in names), strict=True)
        outputs = [self._of_one_row(arguments | dict(zip(names, parts, strict=True))) for parts in documents]
        return None if outputs[0] is None else torch.cat(outputs)

    def _of_one_row(self, arguments: Arguments) -> Any:
        """The output (N, ...). Mamba's fused scan gives None without its kernel, and the layer calls two others."""
        scan = self.scan
        arguments = arguments | {name: arguments[name][None].movedim(1, scan.token_dim) for name in scan.per_token}
        args = [value for name, value in arguments.items() if isinstance(name, int)]
        result = self.function(*args, **{name: value for name, value in arguments.items() if isinstance(name, str)})
        output = result[0] if scan.returns_state else result
        return None if output is None else output.movedim(scan.token_dim, 1).squeeze(0)

    def _has_kernel(self, arguments: Arguments) -> bool:
        if not fast_paths.are_on or self.scan.package not in sys.modules:  # transformers imports it if it can
            return False
        kind = tuple((arguments[name].shape[1:], arguments[name].dtype) for name in self.scan.per_token)
        if kind not in self._is_correct:
            problem = self._kernel_problem(arguments)
            self._is_correct[kind] = problem is None
            if problem is not None:
                text = f"{self.scan.package} {problem}, so each document takes its own call, which is slower"
                notify("slow_path", text, subject=self.scan.package)
        return self._is_correct[kind]

    def _kernel_problem(self, arguments: Arguments) -> str | None:
        # The first use may be inside a checkpointed block, whose hooks must not see what is saved here.
        own_hooks = torch.autograd.graph.saved_tensors_hooks(Tensor.detach, Tensor.detach)
        try:
            with torch.inference_mode(False), torch.enable_grad(), own_hooks:
                found = self._probe(self._at_once, arguments)
                expected = self._probe(self._one_by_one, arguments)
        except Exception as failure:  # a kernel that is built on first use fails with the errors of its tools
            if is_memory_error(failure):
                raise
            return f"does not take packed rows here ({failure})"
        error = float(torch.stack([_error(*pair) for pair in zip(found, expected, strict=True)]).max())
        if error < LOW_PRECISION_TOLERANCE:  # also in fp32, where Triton multiplies in TF32
            return None
        return f"mixes the documents of packed rows here (relative error {error:.2g})"

    def _probe(self, compute: Callable[[Arguments, Borders], Tensor], arguments: Arguments) -> list[Tensor]:
        """The output and the gradients, (N, ...) each, for random tokens and the layer's own weights."""
        generator = torch.Generator().manual_seed(0)

        def random_like(states: Tensor, bounds: tuple[float, float] = PROBE_RANGE) -> Tensor:
            return torch.empty(sum(PROBE_LENGTHS), *states.shape[1:]).uniform_(*bounds, generator=generator).to(states)

        probed = {name: value.detach() if isinstance(value, Tensor) else value for name, value in arguments.items()}
        for name in self.scan.per_token:
            probed[name] = random_like(probed[name], PROBE_RANGES.get(name, PROBE_RANGE)).requires_grad_()
        output = compute(probed, Borders(PROBE_LENGTHS, probed[0].device))
        inputs = [probed[name] for name in self.scan.per_token]
        return [output.detach(), *torch.autograd.grad(output, inputs, random_like(output))]


def _error(found: Tensor, expected: Tensor) -> Tensor:
    """The largest error of a token, relative to the root mean square of all tokens."""
    errors = (found.float() - expected.float()).flatten(1).square().sum(1)
    return (errors.max() / expected.float().flatten(1).square().sum(1).mean()).sqrt()

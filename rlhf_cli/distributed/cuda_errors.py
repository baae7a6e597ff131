"""Name the option `fast_paths` in a CUDA error that has no other explanation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch

from rlhf_cli.distributed.ranks import out_of_memory
from rlhf_cli.errors import RlhfError, RunFailed
from rlhf_cli.ops.fast_paths import ADVICE, CUDA_ERROR, fast_paths


@contextmanager
def advising_on_cuda_errors(log: Path | None = None) -> Iterator[None]:
    """Inside, a CUDA error raises RunFailed with the advice, unless it means a full GPU or the fast paths are off.

    Args:
        log: The file that will receive the traceback.
    """
    try:
        yield
    except Exception as error:
        is_explained = isinstance(error, RlhfError) or out_of_memory(error) is not None
        cause = _cuda_error(error)
        if is_explained or cause is None or not fast_paths.are_on:
            raise
        first_line = str(cause).strip().partition("\n")[0].rstrip(".")
        where = "" if log is None else f"\nfull log: {log}"
        raise RunFailed(f"{type(cause).__name__}: {first_line}. {ADVICE}{where}") from error


def _cuda_error(error: BaseException | None) -> BaseException | None:
    """The CUDA error that `error` is or was raised from."""
    while error is not None:
        has_own_type = isinstance(error, torch.AcceleratorError)
        if has_own_type or (isinstance(error, RuntimeError) and CUDA_ERROR.match(str(error))):
            return error
        error = error.__cause__ or error.__context__
    return None

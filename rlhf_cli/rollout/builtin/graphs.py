"""Capture decoding steps as CUDA graphs: the host then launches one graph, instead of a thousand kernels."""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor

from rlhf_cli.common.notices import notify
from rlhf_cli.models.compiled.forwards import using_kernels
from rlhf_cli.models.memory.errors import is_memory_error

ROUNDING = 0.02  # of the largest logit, between a graph and the same step without one: kernels may differ
CHECKED = "checked_graphs"  # a model's attribute: the kinds of steps whose graph was right; None if one failed

Step = Callable[[], tuple[Tensor, Tensor]]  # -> its result, and some of its logits

log = logging.getLogger(__name__)


def padded_rows(num_rows: int, max_rows: int) -> int:
    """The rows of the graph for so many running ones: at most a quarter more."""
    size = max_rows
    while (smaller := (4 * size - 1) // 5) >= num_rows:
        size = smaller
    return size


class Graphs:
    """One graph for each shape of a step. Where none can be made, the steps run as they are.

    Args:
        changed: Returns the tensors that a step advances. Any that the first step creates come last, and begin as zero.
    """

    def __init__(self, model: Any, changed: Callable[[], list[Tensor]]):
        self.model = model
        self.changed = changed
        self.is_on = vars(model).setdefault(CHECKED, set()) is not None
        self._graphs: dict[Hashable, tuple[torch.cuda.CUDAGraph, Tensor, Tensor] | None] = {}
        self._pool: Any = None  # memory that the graphs share, since they never run at the same time

    def run(self, shape: tuple[int, int], step: Step) -> Tensor:
        """Run a step of this shape, (rows, tokens of each), and return its result."""
        with using_kernels(compiled=self.is_on):  # a graph replays them without their overhead
            try:
                if self.is_on and (found := self._graph(shape, step)) is not None:
                    graph, result, _ = found
                    graph.replay()
                    return result.clone()
            except RuntimeError as error:
                self._give_up(error)
            return step()[0]

    def _graph(self, shape: tuple[int, int], step: Step) -> tuple[torch.cuda.CUDAGraph, Tensor, Tensor] | None:
        """None for the first step of a shape, in which libraries choose and build their kernels."""
        is_single = shape == (1, 1)  # quantized weights have another kernel for a single token
        if is_single not in getattr(self.model, CHECKED):
            self._graphs[shape] = self._checked_graph(step)
            getattr(self.model, CHECKED).add(is_single)
        elif shape not in self._graphs:
            self._graphs[shape] = None
        elif self._graphs[shape] is None:
            self._graphs[shape] = self._capture(step)
        return self._graphs[shape]

    def _checked_graph(self, step: Step) -> tuple[torch.cuda.CUDAGraph, Tensor, Tensor]:
        """Capture a step, and compare its replay with it. Nothing is advanced."""
        saved = [tensor.cpu() for tensor in self.changed()]  # the GPU has no room for a copy

        def undone(function: Callable[[], Any], waiting: str = "default") -> Any:
            torch.cuda.set_sync_debug_mode(waiting)
            try:
                return function()
            finally:
                torch.cuda.set_sync_debug_mode("default")
                for tensor, before in zip_longest(self.changed(), saved, fillvalue=torch.tensor(0)):
                    tensor.copy_(before)

        undone(step)  # the checks of kernels wait for the GPU
        _, expected = undone(step, waiting="error")
        graph, result, logits = self._capture(step)
        undone(graph.replay)
        if not (logits - expected).abs().max() <= ROUNDING * expected.abs().max():
            raise RuntimeError("the first graph's logits differ from the model's")
        return graph, result, logits

    def _capture(self, step: Step) -> tuple[torch.cuda.CUDAGraph, Tensor, Tensor]:
        graph = torch.cuda.CUDAGraph()
        # Where capturing fails, torch.cuda.graph leaves its own stream behind as the current one. Other threads, such
        # as NCCL's, may make calls that a capture forbids.
        with (
            torch.cuda.stream(torch.cuda.current_stream()),
            torch.cuda.graph(graph, pool=self._pool, capture_error_mode="thread_local"),
        ):
            outputs = step()
        self._pool = graph.pool()
        return graph, *outputs

    def _give_up(self, error: RuntimeError) -> None:
        """Continue without graphs. A full GPU, or a model that waits for the device, is no fault of theirs."""
        self.is_on = False
        self._graphs.clear()  # gives their memory back, the lack of which may be the error
        if not is_memory_error(error):  # the next generation may have more free memory
            setattr(self.model, CHECKED, None)
        why = str(error).strip().split("\n")[0]
        name = type(self.model).__name__
        text = f"{name} generates without CUDA graphs, which is slower: {why}"
        if is_memory_error(error) or "synchronizing CUDA operation" in why:  # torch has no type for this error
            log.info("%s", text)
        else:
            notify("slow_path", text, subject=name)

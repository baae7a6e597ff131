"""Models that are only read: the reference and reward models. They may be larger than a GPU.

A sharded model is gathered one block at a time, just before that block runs. Gathering is a collective, yet ranks may
call a model different numbers of times, as when each scores its own responses. So the ranks agree on every gather: each
names the block that it needs next, the lowest one is gathered, and a rank that has finished keeps taking part until all
have. It does so when it leaves the model, and before every collective of distributed/ranks.py.
"""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn

from rlhf_cli.distributed.engine import gathered, move_buffers
from rlhf_cli.distributed.ranks import (
    REFERENCE,
    Ranks,
    before_collectives,
    gather_objects,
    long_work,
    memory_phase,
    out_of_memory,
)
from rlhf_cli.errors import ModelError
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.load import DTYPES, resolve_dtype
from rlhf_cli.models.trainable import find_blocks
from rlhf_cli.node.host_memory import available_host_bytes, release_freed_memory
from rlhf_cli.ops.fast_paths import fast_paths

# Where the weights are between uses.
#   keep      unsharded on every device, or wherever the engine that owns them has them
#   shard     1/N on every device
#   offload   1/N in each rank's CPU memory; that share moves to the device for the duration of a use
#   stream    as offload, but only one block at a time moves to the device: for a model that is rarely used
Placement = Literal["keep", "shard", "offload", "stream"]
Gather = Callable[[], AbstractContextManager[None]]
ALIGNMENT = 16  # bytes; a multiple of every dtype's size, so that any tensor can be viewed at its offset
LOADING_COPIES = 3  # of a model, at most, while one rank loads it: its 16-bit weights, and fp32 ones from the files

_open_blocks: list[Gather] = []  # of all models that are in use, in the same order on every rank


class FrozenModel:
    """A model that is only read. It takes ownership of `module`, which must be the same on every rank.

    Unless the placement is `keep`, the module's parameters are empty whenever they are not gathered.
    """

    def __init__(self, module: nn.Module, placement: Placement, ranks: Ranks):
        self.module = module.requires_grad_(False).eval()
        self.placement = placement
        self.ranks = ranks
        self.phase = REFERENCE  # of `memory_phase`
        self.num_bytes = sum(parameter.nbytes for parameter in module.parameters())  # as it was given
        self._in_use = False
        self._shards: _Shards | None = None
        self._blocks, groups = split_parameters(module)
        self._gathers: list[Gather] = []
        if placement != "keep":
            move_buffers(module, ranks.device)
            self._shards = _Shards(groups, ranks, on_cpu=placement != "shard")
            self._gathers = [partial(self._shards.gathered, number) for number in range(len(groups))]
            return
        module.to(ranks.device)
        if any(hasattr(parameter, "ds_id") for parameter in module.parameters()):  # the base of a ZeRO-3 policy
            self._gathers = [partial(gathered, group) for group in groups]

    @contextmanager
    def gathered(self) -> Iterator[Any]:
        """Yield the module, ready to be called without gradients. All ranks enter and leave together.

        Inside, each rank may call it any number of times. It may use the collectives of distributed/ranks.py, but no
        engine. An exception leaves without a collective, so it must end the job unless all ranks agreed on it inside.
        """
        if self._in_use or not self._gathers:
            with memory_phase(self.phase):
                yield self.module
            return
        *blocks, rest = self._gathers
        first = len(_open_blocks)
        with memory_phase(self.phase), ExitStack() as stack:
            self._in_use = True
            stack.callback(setattr, self, "_in_use", False)
            if self._shards is not None and self.placement == "offload":
                stack.enter_context(self._shards.on_device())
            stack.enter_context(rest())
            _open_blocks.extend(blocks)
            stack.callback(_open_blocks.__delitem__, slice(first, None))
            for number, block in enumerate(self._blocks, first):
                stack.enter_context(_gathering(block, number, self.ranks))
            finish_gathers = partial(_wait_for_turn, len(_open_blocks), self.ranks)
            stack.enter_context(before_collectives(finish_gathers))
            yield self.module
            finish_gathers()


def load_frozen(load: Callable[[torch.device], nn.Module], placement: Placement, ranks: Ranks) -> FrozenModel:
    """Load a model and place it, without ever putting all of a sharded one on a GPU. All ranks call it.

    Args:
        load: Loads the model onto a device, with no collective. For a sharded model that is the CPU. The first rank of
            each node loads it alone, which shows its size; then as many at a time as every node's CPU memory holds.
    """
    if placement == "keep":
        return FrozenModel(load(ranks.device), placement, ranks)
    outcome: FrozenModel | Exception | None = None
    num_local = max(gather_objects(ranks.local_rank)) + 1
    turn = range(1)
    while turn.start < num_local:
        with long_work():
            if ranks.local_rank in turn:
                try:
                    outcome = FrozenModel(load(torch.device("cpu")), placement, ranks)
                except Exception as error:  # raised after the last turn, so that every rank reports its own error
                    if out_of_memory(error):
                        raise
                    outcome = error
                gc.collect()
                release_freed_memory()
        num_bytes = outcome.num_bytes if isinstance(outcome, FrozenModel) else 0
        turn = range(turn.stop, turn.stop + _ranks_per_turn(num_bytes, ranks))
    if isinstance(outcome, Exception):
        raise outcome
    assert outcome is not None
    return outcome


def _ranks_per_turn(num_bytes: int, ranks: Ranks) -> int:
    """Agree on how many ranks of a node load next. `num_bytes` is the model's size, or 0 if this rank lacks it."""
    sizes, available = zip(*gather_objects((num_bytes, available_host_bytes())), strict=True)
    size = max(sizes)
    if not size:
        return 1
    share = 2 * size // ranks.world_size  # pinned buffers may be rounded up to a power of two
    return max(1, int(min(available) // (LOADING_COPIES * size + share)))


def with_resolved_dtype[Settings: Any](settings: Settings, device: torch.device) -> Settings:
    """A copy of a model's settings with `dtype: auto` resolved for `device`, wherever the model is then loaded."""
    dtype = resolve_dtype(settings.dtype, device)
    return replace(settings, dtype=next(name for name in DTYPES if DTYPES[name] == dtype))


def split_parameters(module: nn.Module) -> tuple[list[nn.Module], list[list[nn.Parameter]]]:
    """A model's blocks, and the parameters of each, followed by one group of all the others.

    A parameter that several modules share is in the last group. So are all if the blocks cannot be found.
    """
    blocks: list[nn.Module] = []
    with suppress(ModelError, AttributeError):
        blocks = list(find_blocks(plain_model(module)))
    uses = Counter(id(parameter) for _, parameter in module.named_parameters(remove_duplicate=False))
    groups = [[parameter for parameter in block.parameters() if uses[id(parameter)] == 1] for block in blocks]
    in_blocks = {id(parameter) for group in groups for parameter in group}
    return blocks, [*groups, [parameter for parameter in module.parameters() if id(parameter) not in in_blocks]]


@contextmanager
def _gathering(block: nn.Module, number: int, ranks: Ranks) -> Iterator[None]:
    """Inside, the block has its weights whenever it runs. `number` is its index in `_open_blocks`."""
    weights = ExitStack()

    def before(*_: Any) -> None:
        _wait_for_turn(number, ranks)
        weights.enter_context(_open_blocks[number]())

    def after(*_: Any) -> None:
        weights.close()

    with block.register_forward_pre_hook(before), block.register_forward_hook(after, always_call=True):
        yield


def _wait_for_turn(number: int, ranks: Ranks) -> None:
    """Take part in the gathers of other ranks until no rank needs a block below `number`."""
    while ranks.world_size > 1:
        lowest = torch.tensor(number, device=ranks.device)
        dist.all_reduce(lowest, op=dist.ReduceOp.MIN)
        if (agreed := int(lowest)) == number:
            return
        with _open_blocks[agreed]():
            pass


class _Shards:
    """This rank's 1/N of some groups of parameters. The bytes of a group form one vector, gathered in one call."""

    def __init__(self, groups: Sequence[Sequence[nn.Parameter]], ranks: Ranks, on_cpu: bool):
        self.ranks = ranks
        self.layouts: list[list[tuple[nn.Parameter, torch.Size, int]]] = []  # (parameter, shape, offset in the vector)
        self.sizes: list[int] = []
        for group in groups:
            layout = []
            size = 0
            for parameter in group:
                layout.append((parameter, parameter.shape, size))
                size += _round_up(parameter.nbytes, ALIGNMENT)
            self.layouts.append(layout)
            self.sizes.append(_round_up(size, ranks.world_size * ALIGNMENT) // ranks.world_size)
        self.storage = torch.zeros(
            sum(self.sizes),
            dtype=torch.uint8,
            device="cpu" if on_cpu else ranks.device,
            pin_memory=on_cpu and ranks.device.type == "cuda" and fast_paths.are_on,
        )
        for layout, share in zip(self.layouts, self.storage.split(self.sizes), strict=True):
            for parameter, _, offset in layout:
                _copy_overlap(parameter, offset, share, ranks.rank * len(share))
                self._release(parameter)

    @contextmanager
    def on_device(self) -> Iterator[None]:
        """Inside, the whole share is on the device."""
        storage = self.storage
        self.storage = storage.to(self.ranks.device, non_blocking=True)
        try:
            yield
        finally:
            self.storage = storage

    @contextmanager
    def gathered(self, number: int) -> Iterator[None]:
        """Inside, the parameters of one group have their values. All ranks enter together."""
        vector = self.storage.split(self.sizes)[number].to(self.ranks.device, non_blocking=True)
        if self.ranks.world_size > 1 and len(vector):
            share = vector
            vector = share.new_empty(self.ranks.world_size * len(share))
            dist.all_gather_into_tensor(vector, share)
            del share
        for parameter, shape, offset in self.layouts[number]:
            num_bytes = shape.numel() * parameter.dtype.itemsize
            parameter.data = vector[offset : offset + num_bytes].view(parameter.dtype).view(shape)
        del vector
        try:
            yield
        finally:
            for parameter, _, _ in self.layouts[number]:
                self._release(parameter)

    def _release(self, parameter: nn.Parameter) -> None:
        parameter.data = torch.empty(0, dtype=parameter.dtype, device=self.ranks.device)


def _copy_overlap(parameter: Tensor, offset: int, share: Tensor, share_offset: int) -> None:
    """Copy those of a parameter's bytes that fall into a share. Both offsets count from the start of the vector."""
    first = max(offset, share_offset)
    last = min(offset + parameter.nbytes, share_offset + len(share))
    if first < last:
        data = parameter.detach().contiguous().view(-1).view(torch.uint8)
        share[first - share_offset : last - share_offset] = data[first - offset : last - offset]


def _round_up(size: int, multiple: int) -> int:
    return -(-size // multiple) * multiple

"""Optimizer state, and a moving average of the weights, by parameter name: for any number of ranks and any ZeRO stage.

ZeRO flattens the parameters of a group into one fp32 vector and gives every rank a part. What a rank updates of a
parameter is its *fragment*: elements [start, end) of the flattened parameter, each element on exactly one rank. On disk
each trainable parameter is stored whole, as three flat fp32 vectors (master weight, Adam's two moments), with its Adam
step. Frozen parameters are not stored; neither are low-precision weights, which are the master weights rounded.

DeepSpeed's own checkpoints load on the same ranks and stage only, and its universal format gives every parameter group
the first group's settings under stage 3.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from deepspeed.runtime.bf16_optimizer import BF16_Optimizer
from deepspeed.runtime.zero.partition_parameters import ZeroParamStatus
from deepspeed.runtime.zero.stage3 import DeepSpeedZeroOptimizer_Stage3
from deepspeed.runtime.zero.stage_1_and_2 import DeepSpeedZeroOptimizer
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from rlhf_cli.common.files import write_json
from rlhf_cli.distributed.engine import Engine, full_shape
from rlhf_cli.distributed.in_place import MOMENTS, adam_state
from rlhf_cli.distributed.ranks import SAVING, any_rank, gather_objects, memory_phase
from rlhf_cli.errors import CheckpointError
from rlhf_cli.node.host_memory import total_host_bytes

MASTER = "master"
AVERAGE = "average"
INDEX = "index.json"
FILE_BYTES = 2**30  # ranks write their files whenever they hold this much on average
HELD_FRACTION = 0.1  # of a node's CPU memory, for the two copies of `hold_weights` that a run keeps


class Fragment(NamedTuple):
    """What this rank updates of a parameter: elements [start, end) of the flattened parameter; none when equal.

    state: (end - start,) fp32 for MASTER and each of MOMENTS; step: Adam's count (). Both are views of what AdamW
    updates, to read and to write.
    """

    parameter: Any
    start: int
    end: int
    state: dict[str, Tensor]
    step: Tensor


def fragments(engine: Engine) -> dict[str, Fragment]:
    """This rank's fragment of each trainable parameter by name, in the same order on every rank."""
    optimizer = engine.inner.optimizer
    if isinstance(optimizer, DeepSpeedZeroOptimizer_Stage3):
        vectors, groups = optimizer.fp32_partitioned_groups_flat, optimizer.fp16_groups
    elif isinstance(optimizer, BF16_Optimizer):  # stage 1 in bf16
        vectors, groups = optimizer.fp32_groups_flat_partition, optimizer.bf16_groups
    else:
        assert isinstance(optimizer, DeepSpeedZeroOptimizer), f"unknown optimizer {type(optimizer).__name__}"
        vectors, groups = optimizer.single_partition_of_fp32_groups, optimizer.bit16_groups
    adam = optimizer.optimizer
    reordered = _round_robin_places(optimizer, engine.ranks.rank)
    found = {}
    for vector, group in zip(vectors, groups, strict=True):
        of_adam = adam_state(adam, vector)
        flat = {MASTER: vector.detach(), **{name: of_adam[name] for name in MOMENTS}}
        for parameter in group:
            start, end, offset = reordered.get(id(parameter)) or _place(engine, parameter)
            state = {name: values[offset : offset + end - start] for name, values in flat.items()}
            found[id(parameter)] = Fragment(parameter, start, end, state, of_adam["step"])
    return {name: found[id(p)] for name, p in engine.module.named_parameters() if p.requires_grad}


def allocate_moments(engine: Engine) -> None:
    """Make Adam's moments now instead of in the first step, so that the memory that is free now stays free."""
    fragments(engine)


def gather_fragments(engine: Engine, shape: torch.Size, start: int, values: Tensor) -> Tensor:
    """Put a tensor together of which each rank has a fragment: the flattened elements from `start` on, fp32.

    Returns it in its shape on every rank's device. All ranks call it.
    """
    bits = torch.zeros(shape.numel(), dtype=torch.int32, device=engine.ranks.device)
    bits[start : start + len(values)] = values.to(bits.device).view(torch.int32)
    # Each element lives on one rank, the others add zero bits: a sum that is exact for every float, -0.0 included.
    dist.all_reduce(bits, op=dist.ReduceOp.SUM)
    return bits.view(torch.float32).view(shape)


# --- on disk


def state_bytes(engine: Engine, with_moments: bool = True) -> int:
    """What export_state writes over all ranks, in bytes, without the small index."""
    num_elements = sum(full_shape(p).numel() for p in engine.module.parameters() if p.requires_grad)
    return num_elements * 4 * (1 + len(MOMENTS) if with_moments else 1)


def export_state(engine: Engine, directory: Path, with_moments: bool = True) -> None:
    """Write the optimizer state into an existing directory that all ranks share. All ranks call it.

    Without moments, it is read as after `forget_moments`.
    Raises OSError, after all collectives, on a rank that could not write.
    """
    own = fragments(engine)
    _check_weights(engine, own)
    files = _write_gathered(engine, directory, _stored_state(own, with_moments))
    if engine.ranks.is_main:
        parameters = {
            name: {"file": files[name], "shape": list(full_shape(fragment.parameter)), "step": int(fragment.step)}
            for name, fragment in own.items()
        }
        numbers = {key: value for key, value in _loss_scaler(engine).items() if isinstance(value, int | float)}
        write_json(directory / INDEX, {"parameters": parameters, "loss_scaler": numbers, "has_moments": with_moments})


def import_state(engine: Engine, directory: Path) -> None:
    """Put back what export_state wrote, whatever ranks and stage it was written on. All ranks call it.

    The engine's trainable parameters must be the stored ones, in groups of one step count each (param_groups with
    saved_steps). Raises CheckpointError when the parameters differ.
    """
    index = json.loads((directory / INDEX).read_text(encoding="utf-8"))
    stored, own = index["parameters"], fragments(engine)
    shapes = {name: list(full_shape(fragment.parameter)) for name, fragment in own.items()}
    wrong = sorted(n for n in shapes.keys() | stored.keys() if shapes.get(n) != stored.get(n, {}).get("shape"))
    if wrong:
        name = wrong[0]
        found = f"shape stored: {stored.get(name, {}).get('shape', 'none')}, in the model: {shapes.get(name, 'none')}"
        differ = f"{len(wrong)} differ, the first is {name} ({found})"
        advice = "use the model, lora and trainable settings of the run that wrote it"
        raise CheckpointError(f"{directory}: its trainable parameters are not this model's: {differ}; {advice}")
    files = {name: parameter["file"] for name, parameter in stored.items()}
    has_moments = index.get("has_moments", True)
    _read_fragments(engine, directory, files, _stored_state(own, has_moments))
    _set_steps(own, {name: parameter["step"] for name, parameter in stored.items()})
    if not has_moments:
        forget_moments(engine)
    _loss_scaler(engine).update(index["loss_scaler"])
    for fragment in own.values():
        _round_master(engine, fragment)


def _stored_state(own: Mapping[str, Fragment], with_moments: bool) -> dict[str, dict[str, Tensor]]:
    return {name: part.state if with_moments else {MASTER: part.state[MASTER]} for name, part in own.items()}


def _round_master(engine: Engine, fragment: Fragment) -> None:
    """Give the forward pass the master weights of a parameter, rounded. All ranks call it."""
    parameter, master = fragment.parameter, fragment.state[MASTER]
    if engine.zero_stage < 3:
        parameter.data.copy_(gather_fragments(engine, parameter.shape, fragment.start, master))
        return
    if parameter.ds_status == ZeroParamStatus.AVAILABLE:
        parameter.partition([parameter])  # small parameters stay gathered; let go of the old values
    _weights(engine, fragment).copy_(master)


def saved_shapes(directory: Path) -> dict[str, list[int]]:
    """The shape of each stored parameter."""
    index = json.loads((directory / INDEX).read_text(encoding="utf-8"))
    return {name: parameter["shape"] for name, parameter in index["parameters"].items()}


def saved_steps(directory: Path) -> dict[str, int]:
    """Adam's step count of each stored parameter: what param_groups needs to build the groups again."""
    index = json.loads((directory / INDEX).read_text(encoding="utf-8"))
    return {name: parameter["step"] for name, parameter in index["parameters"].items()}


# --- in memory


class HeldState(NamedTuple):
    """Optimizer state without an engine: this rank's fragments, on the CPU, and Adam's steps by parameter."""

    fragments: dict[str, Fragment]
    steps: dict[str, int]


def hold_state(engine: Engine) -> HeldState:
    """Keep the optimizer state in memory over a change of the trainable parameters. All ranks call it."""
    own = fragments(engine)
    _check_weights(engine, own)
    held = {
        name: fragment._replace(state={kind: v.to("cpu", copy=True) for kind, v in fragment.state.items()})
        for name, fragment in own.items()
    }
    return HeldState(held, {name: int(fragment.step) for name, fragment in own.items()})


def restore_state(engine: Engine, held: HeldState) -> None:
    """Give parameters that were trainable before their optimizer state back; new ones keep a fresh one.

    The engine's groups must be those of param_groups(..., steps=held.steps). All ranks call it.
    """
    own = fragments(engine)
    for name, fragment in own.items():
        if name in held.fragments:
            shape, before = full_shape(fragment.parameter), held.fragments[name]
            for kind, values in fragment.state.items():
                whole = gather_fragments(engine, shape, before.start, before.state[kind])
                values.copy_(whole.flatten()[fragment.start : fragment.end])
    _set_steps(own, held.steps)


def can_hold_weights(engine: Engine) -> bool:
    """Return whether all nodes can spare the memory for `hold_weights`. All ranks call it."""
    ranks = engine.ranks
    num_bytes = sum(full_shape(p).numel() * p.itemsize for p in engine.module.parameters() if p.requires_grad)
    on_node = 2 * num_bytes * (ranks.local_rank + 1) / ranks.world_size  # as the node's last rank counts
    return not any_rank(on_node > HELD_FRACTION * total_host_bytes())


def hold_weights(engine: Engine) -> Callable[[], dict[str, Tensor]]:
    """Copy this rank's fragments of the trainable weights to CPU memory. Returns their `gather_weights`."""
    held = {name: _weights(engine, fragment).to("cpu", copy=True) for name, fragment in fragments(engine).items()}
    return partial(gather_weights, engine, held)


@memory_phase(SAVING)
def gather_weights(engine: Engine, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Join all ranks' fragments in the model's dtype, on the CPU of rank 0; {} on the others. All ranks call it."""
    found = {}
    for name, (parameter, start, *_) in fragments(engine).items():
        whole = gather_fragments(engine, full_shape(parameter), start, values[name].float())
        if engine.ranks.is_main:
            found[name] = whole.to(parameter.dtype).cpu()
    return found


def set_weight(engine: Engine, parameter: Tensor, values: Tensor) -> None:
    """Replace a trainable parameter and its master weights. All ranks call it with the same full `values`."""
    (fragment,) = (own for own in fragments(engine).values() if own.parameter is parameter)
    fragment.state[MASTER].copy_(values.flatten()[fragment.start : fragment.end])
    _round_master(engine, fragment)


def step_without_update(engine: Engine) -> None:
    """Take a step that clears the gradients, and leaves the weights and the optimizer state. All ranks call it."""
    if engine.is_in_place:  # its step needs no memory, and does not go through `adam.step`
        engine.inner.zero_grad()
        return
    adam = engine.inner.optimizer.optimizer
    scaler = dict(_loss_scaler(engine))

    def skip() -> None:
        pass

    adam.step = skip
    try:
        engine.step(0.0)
    finally:
        del adam.step
    _loss_scaler(engine).update(scaler)


def forget_moments(engine: Engine) -> None:
    """Begin the optimizer anew: moments and step counts to zero; weights and master weights stay."""
    for fragment in fragments(engine).values():
        fragment.step.zero_()
        for name in MOMENTS:
            fragment.state[name].zero_()


class Ema:
    """average <- decay x average + (1 - decay) x weight, from the weights as they were when this was made.

    After n steps the decay is (1 + n) / (10 + n) at most, as TensorFlow's ExponentialMovingAverage has it: the average
    of a short run would be the untrained weights otherwise. Each rank averages the fragments that it updates, from the
    optimizer's master weights; frozen parameters have none.
    """

    def __init__(self, engine: Engine, decay: float):
        self.engine, self.decay = engine, decay
        self._averages = {name: {AVERAGE: part.state[MASTER].clone()} for name, part in fragments(engine).items()}

    def update(self) -> None:
        """After each optimizer step. A step that fp16's loss scaler skipped is none."""
        if not self.engine.skipped:
            own = fragments(self.engine)  # not kept: offloading replaces the tensors that they are views of
            steps = int(next(iter(own.values())).step)
            decay = min(self.decay, (1 + steps) / (10 + steps))
            for name, fragment in own.items():
                self._averages[name][AVERAGE].mul_(decay).add_(fragment.state[MASTER], alpha=1 - decay)

    @property
    def num_bytes(self) -> int:
        """What export_state writes over all ranks, without the small index."""
        return state_bytes(self.engine, with_moments=False)

    def weights(self) -> dict[str, Tensor]:
        """The averages in the model's dtype, on the CPU of rank 0; nothing on the others. All ranks call it."""
        return gather_weights(self.engine, {name: kinds[AVERAGE] for name, kinds in self._averages.items()})

    def export_state(self, directory: Path) -> None:
        """As export_state does for the optimizer. All ranks call it."""
        files = _write_gathered(self.engine, directory, self._averages)
        if self.engine.ranks.is_main:
            write_json(directory / INDEX, files)

    def import_state(self, directory: Path) -> None:
        """Put back what export_state wrote, on whatever ranks and stage, of the same trainable parameters."""
        files = json.loads((directory / INDEX).read_text(encoding="utf-8"))
        _read_fragments(self.engine, directory, files, self._averages)


# --- fragments and files


def _place(engine: Engine, parameter: Any) -> tuple[int, int, int]:
    """(start and end of this rank's fragment in the flattened parameter, where it begins in the group's vector)."""
    if engine.zero_stage == 3:
        optimizer = engine.inner.optimizer
        size, total = parameter.ds_tensor.numel(), full_shape(parameter).numel()  # the last ranks' end in padding
        start = min(size * engine.ranks.rank, total)
        return start, min(start + size, total), optimizer.grad_position[optimizer.get_param_id(parameter)][1]
    if parameter._hp_mapping is None:
        return 0, 0, 0
    in_parameter, in_vector = parameter._hp_mapping.lp_fragment_address, parameter._hp_mapping.hp_fragment_address
    return in_parameter.start, in_parameter.start + in_parameter.numel, in_vector.start


def _round_robin_places(optimizer: Any, rank: int) -> dict[int, tuple[int, int, int]]:
    """Return `_place` by parameter id under round_robin_gradients, whose order DeepSpeed's own mapping ignores."""
    if not getattr(optimizer, "round_robin_gradients", False):
        return {}
    places = {}
    for number, group in enumerate(optimizer.round_robin_bit16_groups):
        size = optimizer.single_partition_of_fp32_groups[number].numel()
        for parameter, position in zip(group, optimizer.round_robin_bit16_offsets[number], strict=True):
            offset = position - rank * size
            start = max(0, -offset)
            end = min(parameter.numel(), size - offset)
            places[id(parameter)] = (start, end, offset + start) if start < end else (0, 0, 0)
    return places


def _set_steps(own: Mapping[str, Fragment], steps: Mapping[str, int]) -> None:
    """Set Adam's step counts; parameters that steps does not name start from 0."""
    for name, fragment in own.items():
        fragment.step.fill_(steps.get(name, 0))
    assert all(int(fragment.step) == steps.get(name, 0) for name, fragment in own.items()), (
        "one group of parameters with several step counts; pass steps to param_groups"
    )


def _weights(engine: Engine, fragment: Fragment) -> Tensor:
    """This rank's fragment of the weights that the forward pass uses, in the model's dtype."""
    if engine.zero_stage == 3:
        return fragment.parameter.ds_tensor.data[: fragment.end - fragment.start]
    return fragment.parameter.data.view(-1)[fragment.start : fragment.end]


def _check_weights(engine: Engine, own: Mapping[str, Fragment]) -> None:
    """Weights that are not the rounded master weights were changed behind the optimizer's back, and would be lost."""
    changed = []
    for name, fragment in own.items():
        weights = _weights(engine, fragment)
        if not torch.equal(weights, fragment.state[MASTER].to(weights)):
            changed.append(name)
    assert not any_rank(bool(changed)), f"weights differ from the optimizer's: {changed[:3] or 'on another rank'}"


def _loss_scaler(engine: Engine) -> dict[str, Any]:
    """The attributes of fp16's dynamic loss scaler, to read and to write; a dict of nothing where there is none."""
    scaler = getattr(engine.inner.optimizer, "loss_scaler", None)
    return vars(scaler) if scaler is not None and scaler.dynamic else {}


def _write_gathered(engine: Engine, directory: Path, tensors: Mapping[str, Mapping[str, Tensor]]) -> dict[str, str]:
    """Write tensors[parameter][kind], of which each rank has its fragment, whole and flat. All ranks call it.

    Parameter i is gathered and written by rank i mod world size, as "kind/parameter" in files of about a gigabyte, all
    ranks at the same time.
    Returns the file of each parameter. A rank that cannot write goes on with the collectives, so that the others do not
    wait for it, and raises OSError at the end.
    """
    ranks, own = engine.ranks, fragments(engine)
    files: dict[str, str] = {}
    waiting: dict[str, Tensor] = {}
    num_bytes = 0  # that wait on all ranks
    failure: Exception | None = None
    for i, (name, fragment) in enumerate(own.items()):
        for kind, values in tensors[name].items():
            whole = gather_fragments(engine, full_shape(fragment.parameter), fragment.start, values)
            num_bytes += whole.nbytes
            if i % ranks.world_size == ranks.rank:
                waiting[f"{kind}/{name}"] = whole.flatten().cpu()
        if i < len(own) - 1 and num_bytes < FILE_BYTES * ranks.world_size:
            continue
        num_bytes = 0
        if waiting:
            file = f"state-{ranks.rank:05d}-{len(set(files.values())):03d}.safetensors"
            files |= {key.partition("/")[2]: file for key in waiting}
            if failure is None:
                try:
                    save_file(waiting, directory / file)
                except (OSError, SafetensorError) as error:
                    failure = error
            waiting = {}
    files = {name: file for part in gather_objects(files) for name, file in part.items()}
    if failure is not None:
        raise OSError(f"{directory}: {failure}")
    return files


def _read_fragments(
    engine: Engine, directory: Path, files: Mapping[str, str], tensors: Mapping[str, Mapping[str, Tensor]]
) -> None:
    """Fill tensors[parameter][kind], this rank's fragments, from what _write_gathered wrote on whatever ranks."""
    opened = {file: safe_open(directory / file, framework="pt") for file in set(files.values())}
    for name, fragment in fragments(engine).items():
        for kind, values in tensors[name].items():
            values.copy_(opened[files[name]].get_slice(f"{kind}/{name}")[fragment.start : fragment.end])

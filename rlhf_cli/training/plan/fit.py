"""Whether a memory plan fits on a GPU, and what to change if it does not."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from transformers import PretrainedConfig

from rlhf_cli.common.notices import notify
from rlhf_cli.distributed.ranks import GENERATION, SCORING, TRAINING, VLLM, Ranks, broadcast_object, gather_objects
from rlhf_cli.errors import ConfigError, ModelError, Problem, RunFailed, UnknownStructure
from rlhf_cli.models.memory.estimate import CUDA_CONTEXT, SPARE
from rlhf_cli.options.schema import RlConfig, SupervisedConfig

PLANNED_GPUS = tuple(size * 2**30 for size in (24, 40, 80))  # what a dry run plans for on a node without a GPU
# The parts of a plan that assume sequences of full length, which a run may never see.
LENGTH_DEPENDENT = ("activations", "head", "KV cache", "logits", "prefill")
ACTIVATION_MARGIN = 0.1  # added to the estimated activations where they are chosen to fill a GPU
NOTHING_FITS = "it does not fit with any overrides that leave the result unchanged"


log = logging.getLogger(__name__)


class Memo:
    """Remembers the estimates that several plans have in common, each of which builds a model without weights."""

    def __init__(self) -> None:
        self._results: dict[tuple[object, str], Any] = {}

    def call[**Arguments, ResultT](
        self, function: Callable[Arguments, ResultT], *args: Arguments.args, **kwargs: Arguments.kwargs
    ) -> ResultT:
        """Call a pure function unless it was called with arguments of the same `repr`, and the same architectures."""
        values = (*args, *kwargs.values())
        named = [id(value) if isinstance(value, PretrainedConfig | torch.nn.Module) else value for value in values]
        key = (function, repr((named, *kwargs)))
        if key not in self._results:
            self._results[key] = (function(*args, **kwargs), values)  # they keep their ids while they are held
        result: ResultT = self._results[key][0]
        return result


def gpu_bytes() -> int | None:
    """The size of this node's GPUs, or None if it has none."""
    return torch.cuda.mem_get_info()[1] if torch.cuda.device_count() else None


def check_on_all_ranks[ResultT](check: Callable[[int], ResultT], ranks: Ranks) -> ResultT | None:
    """If the ranks have GPUs, call `check` with the smallest GPU's size; see `plan_on_main`."""
    if ranks.device.type != "cuda":
        return None
    smallest = min(gather_objects(torch.cuda.mem_get_info(ranks.device)[1]))
    return plan_on_main(partial(check, smallest), ranks)


def plan_on_main[ResultT](plan: Callable[[], ResultT], ranks: Ranks) -> ResultT | None:
    """Call `plan` on rank 0, and return its result or raise its error on all ranks; None if it cannot estimate."""
    problems: list[Problem] = []
    failure: ModelError | RunFailed | None = None
    result = None
    try:
        if ranks.is_main:
            result = plan()
    except ConfigError as error:
        problems = list(error.problems)
    except Exception as error:
        if isinstance(error, ModelError | RunFailed) and not isinstance(error, UnknownStructure):
            failure = error
        else:  # a model that cannot be estimated may still run; one that cannot be loaded is reported then
            log.info("the memory plan could not be checked", exc_info=True)
    problems, failure, result = broadcast_object((problems, failure, result))
    if failure is not None:
        raise failure
    if problems:
        raise ConfigError(problems)
    return result


def with_margin(sizes: Mapping[str, int]) -> float:
    """Return the bytes of a phase, with an allowance for errors in its activations."""
    uncertain = sum(sizes.get(purpose, 0) for purpose in ("activations", "vision tower"))
    return sum(sizes.values()) + ACTIVATION_MARGIN * uncertain


def usable_bytes(total: float) -> float:
    """Return how much of a GPU of `total` bytes a plan may fill."""
    return (1 - SPARE) * total - CUDA_CONTEXT


def peak_bytes(sizes: Mapping[str, int]) -> int:
    return sum(sizes.values()) + CUDA_CONTEXT


def fits(phases: Mapping[str, Mapping[str, int]], total: int) -> bool:
    """Whether each phase fits on GPUs of `total` bytes with the longest sequences."""
    return max(map(peak_bytes, phases.values())) <= total


def check_fit(
    phases: Mapping[str, Mapping[str, int]],
    total: int,
    config: SupervisedConfig | RlConfig,
    advise: Callable[[], str | None],
    vllm_problem: Problem | None = None,
) -> None:
    """Reject a plan that cannot fit on GPUs of `total` bytes, and warn of one that fits only with short sequences.

    Args:
        phases: For each phase, a rank's bytes by purpose.
        advise: Returns the overrides to suggest, or None if the advice has to be general.

    Raises:
        ConfigError: vLLM does not fit, or a phase needs more than the GPU has, however short its sequences are.
    """
    has = f"the GPU has {total / 2**30:.1f} GiB"
    for phase, sizes in phases.items():
        fixed = sum(size for purpose, size in sizes.items() if purpose not in LENGTH_DEPENDENT)
        if fixed > total:
            needs = f"{phase} needs {fixed / 2**30:.1f} GiB per GPU without activations, but {has}"
            advice = advise() or f"{NOTHING_FITS}; {_less_state(config, phase)}"
            raise ConfigError(Problem("deepspeed", f"{needs}; {advice}"))
    if vllm_problem is not None:
        raise ConfigError(Problem(vllm_problem.key, f"{vllm_problem.message}; {advise() or NOTHING_FITS}"))
    if not fits(phases, total):
        phase = max(phases, key=lambda name: peak_bytes(phases[name]))
        peak = peak_bytes(phases[phase])
        needs = f"with the longest sequences, {phase} needs an estimated {peak / 2**30:.1f} GiB per GPU, and {has}"
        advice = advise() or f"{NOTHING_FITS}; if it runs out of memory, {less_memory(config, phase)}"
        notify("memory", f"{needs}; {advice}")


def _less_state(config: SupervisedConfig | RlConfig, phase: str) -> str:
    is_builtin = isinstance(config, RlConfig) and config.generation.engine != "vllm"
    if is_builtin and phase == GENERATION and config.deepspeed.zero_stage == 3:
        return (
            "the built-in engine needs the unsharded policy on every GPU, so use generation.engine=vllm with"
            " generation.vllm.tensor_parallel"
        )
    options = []
    if config.deepspeed.zero_stage < 3 and config.model.quantization == "none":
        options.append("deepspeed=zero3")
    if not config.lora.enabled:
        options.append("lora=r16")
    if isinstance(config, RlConfig) and config.models.frozen != "offload" and config.model.quantization == "none":
        options.append(f"{config.stage}.frozen=offload")
    if not config.deepspeed.offloads("param") and config.model.quantization == "none":
        options.append("deepspeed=zero3_offload")
    return f"use {', '.join([*options, 'more GPUs'])} or a smaller model"


def less_memory(config: SupervisedConfig | RlConfig, phase: str) -> str:
    """Name the options that lower the memory of a phase, including those that change the result."""
    unit = "tokens" if isinstance(config.train.micro_batch_tokens, int) else "size"
    batch = {GENERATION: "generation.batch_size", SCORING: "reward.batch_size"}.get(phase, f"train.micro_batch_{unit}")
    length = "generation.max_new_tokens" if isinstance(config, RlConfig) else "data.max_length"
    options = [f"lower {batch} or {length}"]
    if phase == GENERATION and isinstance(config, RlConfig) and config.generation.engine == "vllm":
        options = ["set generation.vllm.memory=auto, raise generation.vllm.tensor_parallel"]
    if phase == VLLM:
        options = ["lower generation.vllm.memory or generation.batch_size, raise generation.vllm.tensor_parallel"]
    if phase == TRAINING and config.model.recomputed_fraction < 1:
        options.append("set model.gradient_checkpointing=true")
    return f"{', '.join(options)}, or {_less_state(config, phase)}"


def gib(count: int) -> str:
    return f"{count / 2**30:.2f} GiB" if count >= 2**27 else f"{count / 2**20:.1f} MiB"

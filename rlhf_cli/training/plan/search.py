"""Find the fastest values that fit for the memory options that the user left unset, in any training stage.

The result depends on the config, the data and the total size of the GPUs, and never on their free memory, so a resumed
run repeats it. These options change a run's result only by rounding and by the masks of dropout.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from rlhf_cli.data.token_budget import TokenBudget
from rlhf_cli.distributed.ranks import GENERATION, LOADING, REFERENCE, TRAINING, VLLM
from rlhf_cli.errors import ConfigError, ModelError, Problem
from rlhf_cli.models.recomputation import PlannedRecomputation
from rlhf_cli.options import schema
from rlhf_cli.options.schema.options import AUTO
from rlhf_cli.training.plan import fit
from rlhf_cli.training.plan.disk import DiskNeeds
from rlhf_cli.training.plan.overrides import (
    CHECKPOINTING,
    DEEPSPEED,
    OFFLOAD_TRAINER,
    REWARD_BATCH,
    ROWS,
    TILED_MLP,
    TOKENS,
    VLLM_MEMORY,
    Overrides,
    with_overrides,
)
from rlhf_cli.training.plan.recomputation import LargestPass, plan_recomputation
from rlhf_cli.training.run.session import TrainingConfig

TOKEN_STEP = 64  # between the token budgets that are tried
OFFLOAD_PENALTY = 2.0  # a plan that offloads must be this many times as fast as any other plan that fits
LIGHT_OFFLOAD_PENALTY = 1.08  # likewise; see `Search._cost`
LIGHT_HOST_FRACTION = 2 / 3  # of `Hardware.host_bytes`, which makes half of the node's memory
SHRINK = 0.08  # the fraction of the GPU that the next smaller plan frees at least; see `Search.smaller`


class Hardware(NamedTuple):
    """What a plan has to fit in.

    Attributes:
        gpu_bytes: The size of the smallest GPU; None for a CPU.
        host_bytes: The CPU memory that each rank may offload to.
    """

    gpu_bytes: int | None
    host_bytes: float = math.inf


class VllmFractions(NamedTuple):
    """The fraction of a GPU that a plan gives vLLM, and the least with which vLLM starts."""

    planned: float
    least: float


class Needs(NamedTuple):
    """The estimate of one rank for a config.

    Attributes:
        phases: Bytes on the device in each phase, by purpose. LOADING has those that stay between the phases.
        host: Bytes of CPU memory, for offloading and for a base that ZeRO-3 cannot shard while it loads.
        seconds: Of a step, or of an iteration, without `common_seconds`. Plans are ranked by it.
        batches: For generation and scoring: the option that sets its batch size, and the size in effect.
        problem: Why vLLM does not fit, if it does not.
        vllm: None without vLLM on GPUs of a known size.
        options: Those that the estimate has chosen itself, because they follow from the memory at rest.
        split_penalty_seconds: What an automatic split of vLLM must save against a layout that needs none.
        common_seconds: The work that hardly depends on the plan: attention, sampling and the host's.
        responses: How many a rank generates at a time at full length, and how many it has; None if it generates none.
    """

    phases: dict[str, dict[str, int]]
    host: int
    seconds: float
    batches: Mapping[str, tuple[str, int]] = {}
    problem: Problem | None = None
    vllm: VllmFractions | None = None
    options: Overrides = {}
    split_penalty_seconds: float = 0.0
    common_seconds: float = 0.0
    responses: tuple[int, int] | None = None

    @property
    def total_seconds(self) -> float:
        return self.seconds + self.common_seconds


PassOptions = tuple[TokenBudget | None, Overrides]


class Workload(Protocol):
    """The models and the data of a run, as the search sees them.

    Attributes:
        num_blocks: The blocks that can be recomputed; 0 if a model does not support that.
        row_tokens: The most tokens of a row, which is the smallest budget.
    """

    world_size: int
    num_blocks: int
    row_tokens: int

    def placements(self, config: Any) -> Mapping[str, Sequence[Any]]:
        """Return the stage's own options that shard or offload a model, each with its values, the usual one first."""

    def needs(self, config: Any, gpu_bytes: int | None) -> Needs:
        """Estimate a config. Raises ConfigError or ModelError if the run would reject it."""

    def largest_passes(self, config: Any) -> Sequence[LargestPass]:
        """Return the largest training pass of each trained model."""

    def disk_needs(self, config: Any) -> DiskNeeds:
        """Estimate the files that a run of this config writes."""

    def pass_options(self, config: Any, unset: frozenset[str], on_cpu: bool) -> PassOptions:
        """Return the budget that follows from a config's pass size, and the other options that do."""

    def further_changes(self, config: Any) -> list[Overrides]:
        """Return overrides that save memory but are only ever suggested, the cheapest first."""

    def with_config(self, config: Any) -> Workload:
        """Return the workload of the same data under a config that trains other parameters."""


class Plan(NamedTuple):
    """Values for the unset options, and their estimate."""

    options: Overrides
    needs: Needs


@dataclass(frozen=True)
class Search:
    """The search for one run.

    Attributes:
        config: With numbers for its batch sizes.
        unset: The options to choose.
        max_bytes, max_sizes: Limits from plans that ran out of memory, by phase and by batch size option.
        vllm_limit: The override that limits vLLM, after it has run out of memory.
        recomputes_by_pass: False after training has run out of memory with the smallest plan.
    """

    workload: Workload
    config: TrainingConfig
    unset: frozenset[str]
    hardware: Hardware
    max_bytes: Mapping[str, float] = field(default_factory=dict)
    max_sizes: Mapping[str, int] = field(default_factory=dict)
    vllm_limit: Overrides = field(default_factory=dict)
    recomputes_by_pass: bool = True

    def fastest(self) -> Plan:
        """Return the fastest plan within the limits, or else among those that exceed them least."""
        smallest = list(self._smallest_plans())
        excess = min(map(self._excess, smallest))
        best, *others = (plan for plan in smallest if self._excess(plan) <= excess)
        for plan in (best, *others):
            best = self._tune(plan, excess, best)
        return best

    def can_fit(self) -> bool:
        """Whether any plan fits on the GPUs, if only without a margin."""
        assert self.hardware.gpu_bytes is not None
        estimates = (plan.needs for plan in self._smallest_plans())
        return any(needs.problem is None and fit.fits(needs.phases, self.hardware.gpu_bytes) for needs in estimates)

    def smaller(self, plan: Plan, phase: str, is_last: bool = False) -> tuple[Search, Plan] | None:
        """Return the search and the plan that follow one that ran out of memory; None if no plan needs less.

        The phase's batch is halved, if it can be, and the memory that this frees is not spent on anything else.
        Training also frees SHRINK of the GPU. Other phases do so only without a batch to halve, since their whole batch
        may take less than that.

        Args:
            is_last: Take the plan that needs the least in this phase.
        """
        if phase == VLLM and plan.needs.vllm is not None and attrgetter(VLLM_MEMORY)(self.config) == AUTO:
            return self._with_room_beside_vllm(plan, plan.needs.vllm, is_last)
        key, size = plan.needs.batches.get(phase, ("", 0))
        if phase in (TRAINING, REFERENCE) and (key := self._pass_option):
            size = plan.options[key]
        if phase not in plan.needs.phases:
            phase = GENERATION if phase == VLLM else LOADING
        before = fit.with_margin(plan.needs.phases[phase])
        limit = before - SHRINK * (self.hardware.gpu_bytes or 0)
        least = self.workload.row_tokens if key == TOKENS else 1
        halved = {key: max(least, size // 2)} if key in self.unset and size > least else {}
        if halved:
            after = fit.with_margin(self._plan(plan.options | halved).needs.phases[phase])
            limit = min(limit, after) if phase == TRAINING else after
        else:
            limit -= 1
        max_bytes = {**self.max_bytes, phase: 0 if is_last else limit}
        search = replace(self, max_bytes=max_bytes, max_sizes={**self.max_sizes, **halved})
        following = search.fastest()
        return (search, following) if halved or fit.with_margin(following.needs.phases[phase]) < before else None

    def _with_room_beside_vllm(self, plan: Plan, vllm: VllmFractions, is_last: bool) -> tuple[Search, Plan] | None:
        """Take SHRINK of the GPU from vLLM, or else from the trainer. Neither may grow into the freed memory."""
        lowered = round(vllm.planned - SHRINK, 3)
        if lowered < vllm.least:
            limited = replace(self, vllm_limit={VLLM_MEMORY: vllm.planned})
            return limited.smaller(plan, GENERATION, is_last)
        max_bytes = {**self.max_bytes, GENERATION: fit.with_margin(plan.needs.phases[GENERATION])}
        search = replace(self, max_bytes=max_bytes, vllm_limit={VLLM_MEMORY: lowered})
        return search, search.fastest()

    def completed(self, options: Overrides) -> Overrides:
        """Add the settings that follow from a plan's options."""
        budget, following = self.pass_options(options)
        return options | following | {TOKENS: budget and budget.tokens}

    def pass_options(self, options: Overrides) -> PassOptions:
        config = with_overrides(self.config, options)
        return self.workload.pass_options(config, self.unset, self.hardware.gpu_bytes is None)

    def recomputation_by_pass(self, options: Overrides) -> PlannedRecomputation | None:
        """Return the limits within which shorter passes recompute less than a plan has chosen; None if none can."""
        if not (self.recomputes_by_pass and options.get(CHECKPOINTING)):
            return None
        passes = self.workload.largest_passes(with_overrides(self.config, self.completed(options)))
        excess = self._phase_excess(self._plan(options), TRAINING)
        planned = plan_recomputation(passes, float(options[CHECKPOINTING]), self.workload.num_blocks, excess)
        return planned if planned.limits else None

    def _plan(self, options: Overrides) -> Plan:
        config = with_overrides(self.config, self.completed(options))
        needs = self.workload.needs(config, self.hardware.gpu_bytes)
        return Plan(options | needs.options, needs)

    def _cost(self, plan: Plan) -> float:
        """The seconds of a plan, with a penalty for offloading. A small gain justifies only the light kind.

        An update of all weights on the CPU takes as long with short responses, which gain nothing from the freed
        memory. And a node that is nearly full has no room for vLLM's copy of the weights.
        """
        seconds = plan.needs.seconds + plan.needs.split_penalty_seconds
        if not offloads(plan.options):
            return seconds
        updates_on_cpu = plan.options.get(DEEPSPEED, "").endswith("offload") and not self.config.lora.enabled
        is_light = not updates_on_cpu and plan.needs.host <= LIGHT_HOST_FRACTION * self.hardware.host_bytes
        return seconds * (LIGHT_OFFLOAD_PENALTY if is_light else OFFLOAD_PENALTY)

    def _smallest_plans(self) -> Iterator[Plan]:
        """Yield each valid layout with the smallest batches and the most recomputation."""
        groups = ("zero2", "zero3", "zero2_offload", "zero3_offload")
        placements = self.workload.placements(self.config)
        values: dict[str, Sequence[Any]] = {DEEPSPEED: groups, **placements, TILED_MLP: (False, True)}
        values = {key: choices for key, choices in values.items() if key in self.unset}
        usual, *layouts = (dict(zip(values, layout, strict=True)) for layout in product(*values.values()))
        least = {key: sizes[0] for key, sizes in self._batch_sizes().items()} | self._recomputation()[-1]
        least |= self.vllm_limit
        first = self._plan(usual | least)  # its errors are the run's own
        yield first
        for layout in layouts:
            if offloads(layout) and self.hardware.gpu_bytes is None:
                continue
            try:
                schema.check(with_overrides(self.config, layout))
                plan = self._plan(layout | least)
            except ConfigError, ModelError:
                continue
            if plan.needs.host <= max(first.needs.host, self.hardware.host_bytes):
                yield plan

    def _tune(self, smallest: Plan, excess: float, best: Plan) -> Plan:
        """Return the fastest plan with the layout of `smallest`, if it beats `best`."""
        batch_sizes = self._batch_sizes()
        largest = {key: sizes[-1] for key, sizes in batch_sizes.items()}
        for recomputation in self._recomputation():
            options = smallest.options | recomputation
            if self._cost(self._plan(options | largest)) > self._cost(best):
                break  # more recomputation is slower still
            if self._excess(self._plan(options)) > excess:
                continue
            for key, sizes in batch_sizes.items():
                options[key] = self._largest_fitting(options, key, sizes, excess)
            plan = self._plan(options)
            if best is smallest or self._cost(plan) < self._cost(best):
                best = plan
        return best

    def _largest_fitting(self, options: Overrides, key: str, sizes: Sequence[int], excess: float) -> int:
        def is_too_large(size: int) -> bool:
            return self._excess(self._plan(options | {key: size})) > excess

        if not is_too_large(sizes[-1]):
            return sizes[-1]
        return sizes[bisect_left(sizes, True, lo=1, key=is_too_large) - 1]

    def _excess(self, plan: Plan) -> float:
        """The bytes by which a plan's phases exceed their limits. Those beyond the GPU itself count far more."""
        total = self.hardware.gpu_bytes or math.inf
        beyond_gpu = total if plan.needs.problem else 0.0
        excess = 0.0
        for phase, sizes in plan.needs.phases.items():
            excess += self._phase_excess(plan, phase)
            beyond_gpu += max(0.0, fit.peak_bytes(sizes) - total)
        return excess + 1000 * beyond_gpu

    def _phase_excess(self, plan: Plan, phase: str) -> float:
        limit = min(fit.usable_bytes(self.hardware.gpu_bytes or math.inf), self.max_bytes.get(phase, math.inf))
        return max(0.0, fit.with_margin(plan.needs.phases[phase]) - limit)

    @property
    def _pass_option(self) -> str:
        """The option that sizes a pass; empty if the user has set it. A CPU has no size to fill with tokens."""
        if TOKENS in self.unset and self.hardware.gpu_bytes is not None:
            return TOKENS
        return ROWS if ROWS in self.unset and not isinstance(self.config.train.micro_batch_tokens, int) else ""

    def _batch_sizes(self) -> dict[str, Sequence[int]]:
        """The values to try for each batch size, ascending."""
        config = self.config
        largest = {}
        if self._pass_option == ROWS:
            largest[ROWS] = config.train.micro_batch_size
        elif self._pass_option == TOKENS:
            num_rows = math.ceil(config.batch.rows_per_step / config.train.data_size(self.workload.world_size))
            largest[TOKENS] = num_rows * self.workload.row_tokens
        if REWARD_BATCH in self.unset:
            largest[REWARD_BATCH] = schema.RewardConfig().batch_size
        # generation.batch_size=auto follows the free memory, and gets a limit only after that has failed.
        return {
            key: [*range(self.workload.row_tokens, size, TOKEN_STEP), size] if key == TOKENS else range(1, size + 1)
            for key, size in {**largest, **self.max_sizes}.items()
        }

    def _recomputation(self) -> list[Overrides]:
        """The overrides from no recomputed block to all."""
        if CHECKPOINTING not in self.unset:
            return [{}]
        num_blocks = self.workload.num_blocks
        # Rounded down for printing; the number of blocks is rounded up.
        fractions = [1000 * count // num_blocks / 1000 for count in range(1, num_blocks)]
        return [{CHECKPOINTING: value} for value in ([False, *fractions, True] if num_blocks else [False])]


def offloads(options: Overrides) -> bool:
    return bool(options.get(OFFLOAD_TRAINER)) or any(str(value).endswith("offload") for value in options.values())

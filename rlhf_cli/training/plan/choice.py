"""Choose a run's memory plan for its hardware, then report, check and store it. A dry run takes the same steps."""

from __future__ import annotations

import math
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, TextIO

import torch

from rlhf_cli.common.notices import notify
from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.token_budget import TokenBudget
from rlhf_cli.distributed.ranks import TRAINING, TRIAL, Ranks, gather_objects
from rlhf_cli.errors import RunFailed
from rlhf_cli.models.load import DTYPES, resolve_dtype
from rlhf_cli.models.recomputation import PlannedRecomputation
from rlhf_cli.node.host_memory import total_host_bytes
from rlhf_cli.options.automatic import rule
from rlhf_cli.options.automatic.facts import DEVICE_DTYPE, MEMORY_PLAN
from rlhf_cli.options.automatic.resolver import Resolver
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.options.schema.options import AUTO
from rlhf_cli.training.plan import cost, disk, fit, overrides
from rlhf_cli.training.plan.advice import how_to_fit
from rlhf_cli.training.plan.overrides import (
    OFFLOAD_TRAINER,
    TILED_MLP,
    TOKENS,
    Overrides,
    as_arguments,
    with_overrides,
)
from rlhf_cli.training.plan.search import Hardware, Plan, Search, Workload
from rlhf_cli.training.run import out_of_memory
from rlhf_cli.training.run.automatic import show_block
from rlhf_cli.training.run.out_of_memory import MAX_RESTARTS, Failures
from rlhf_cli.training.run.session import Run, TrainingConfig

HOST_FRACTION = 0.75  # of a node's CPU memory for offloading; the rest is for data and for loading and saving models
ENGINE = "generation.engine"


class PlannedPasses(NamedTuple):
    """What no option can express: how a step is divided into passes, and what the shorter ones recompute."""

    budget: TokenBudget | None
    recomputation: PlannedRecomputation | None


class ChosenPlan(NamedTuple):
    """A run's plan.

    Attributes:
        plan: None on a CPU that has not run out of memory, where all options keep their usual values.
        failures: Of the plans before it.
        engine: The override of the generation engine, if vLLM was optional and does not fit.
        has_failed_trial: It is the smallest plan, and its largest pass is known not to fit.
    """

    search: Search
    plan: Plan | None
    failures: Failures
    engine: Overrides
    has_failed_trial: bool = False

    @property
    def options(self) -> Overrides:
        return (self.plan.options if self.plan else {}) | self.engine

    @property
    def overrides(self) -> Overrides:
        """The options with the settings that follow from them."""
        return self.search.completed(self.options)

    @property
    def passes(self) -> PlannedPasses:
        return PlannedPasses(self.search.pass_options(self.options)[0], self.search.recomputation_by_pass(self.options))

    @property
    def shown(self) -> Overrides:
        """The options, without those that change nothing."""
        switches = (TILED_MLP, OFFLOAD_TRAINER)
        return {key: value for key, value in self.options.items() if value != AUTO and (value or key not in switches)}

    @property
    def arguments(self) -> str:
        return as_arguments(self.shown)

    @property
    def line(self) -> rule.ChosenValues:
        """The plan's line among the automatic values."""
        gpu_bytes = self.search.hardware.gpu_bytes
        reason = "chosen for a CPU" if gpu_bytes is None else f"chosen for GPUs of {gpu_bytes / 2**30:.0f} GiB"
        if self.failures.phases:
            reason += f", after running out of memory in {' and '.join(dict.fromkeys(self.failures.phases))}"
        if self.search.recomputation_by_pass(self.options):
            reason += "; shorter passes recompute fewer blocks"
        return rule.ChosenValues(self.shown, reason)


class Forecast(NamedTuple):
    """What a dry run expects of one rank.

    Attributes:
        peak_bytes: On its device, with the longest sequences. It omits vLLM, which takes most of the rest.
        gpu_bytes: The size of its GPU; None for a CPU.
        seconds: Of all steps or iterations on H100s; None for a CPU.
    """

    peak_bytes: int
    gpu_bytes: int | None
    fits: bool
    seconds: float | None
    has_vllm: bool = False


chain_forecasts: ContextVar[list[Forecast]] = ContextVar("chain_forecasts")  # set while a chain's stage is planned
chain_details: ContextVar[TextIO] = ContextVar("chain_details")  # set while a chain is planned


def details_stream() -> TextIO:
    """Return the stream for the details of a dry run: a file in a chain, and otherwise standard output."""
    return chain_details.get(sys.stdout)


def choose(
    workload: Workload, config: TrainingConfig, requested: TrainingConfig, hardware: Hardware, run_dir: Path | None
) -> ChosenPlan:
    """Return the fastest plan that fits, or the next smaller one for each time that the run has run out of memory.

    Args:
        config: With numbers for its batch sizes, and a resolved generation engine.
        requested: As the user gave it.

    Raises:
        RunFailed: The smallest plan has run out of memory.
    """
    on_cpu = hardware.gpu_bytes is None
    unset = overrides.unset_options(requested, on_cpu)
    search = Search(workload, config, unset, hardware)
    engine = {}
    if isinstance(requested, RlConfig) and requested.generation.engine == AUTO and not (on_cpu or search.can_fit()):
        builtin = replace(search, config=with_overrides(config, {ENGINE: "own"}))
        if builtin.can_fit() or search.fastest().needs.problem:
            search = builtin
            engine = {ENGINE: "own"}
    failures = out_of_memory.read_failures(run_dir, requested, workload.world_size, hardware.gpu_bytes)
    if on_cpu and not failures.phases:
        return ChosenPlan(search, None, failures, engine)
    plan = search.fastest()
    has_failed_trial = False
    counts: Counter[str] = Counter()
    for phase in failures.phases:
        shrunk = TRAINING if phase == TRIAL else phase
        counts[shrunk] += 1
        if counts[shrunk] <= MAX_RESTARTS and (step := search.smaller(plan, shrunk, counts[shrunk] == MAX_RESTARTS)):
            search, plan = step
        elif shrunk == TRAINING and search.recomputation_by_pass(plan.options):  # a short pass may have failed
            search = replace(search, recomputes_by_pass=False)
        elif phase == TRIAL:  # the run may never see so large a pass
            has_failed_trial = True
        else:
            raise RunFailed(_nothing_smaller(ChosenPlan(search, plan, failures, engine), requested, phase))
    return ChosenPlan(search, plan, failures, engine, has_failed_trial)


def _nothing_smaller(choice: ChosenPlan, requested: TrainingConfig, phase: str) -> str:
    message = f"out of memory in {phase}, and no smaller plan is left"
    if choice.arguments:
        message += f" after {choice.arguments}"
    if fixed := [key for key, is_unset in overrides.memory_options(requested).items() if not is_unset]:
        message += f". The plan could not choose {', '.join(fixed)}, which the config fixes"
    config = with_overrides(choice.search.config, choice.options)
    return f"{message}. Check that no other program uses the GPUs; otherwise {fit.less_memory(config, phase)}"


def _plan_facts(line: rule.ChosenValues, dtype: torch.dtype) -> rule.Facts:
    name = next(name for name, known in DTYPES.items() if known == dtype)
    return {MEMORY_PLAN: lambda: line, DEVICE_DTYPE: lambda: name}


def _warn_of_failed_trial(choice: ChosenPlan) -> None:
    if choice.has_failed_trial:
        advice = fit.less_memory(with_overrides(choice.search.config, choice.options), TRAINING)
        notify("memory", f"a pass of the longest sequences does not fit, so the run fails if one occurs; {advice}")


def check(choice: ChosenPlan, requested: TrainingConfig) -> None:
    """Reject a plan that cannot fit on its GPUs; see `fit.check_fit`."""
    search = choice.search
    if choice.plan is not None and search.hardware.gpu_bytes is not None:
        needs = choice.plan.needs
        config = with_overrides(search.config, choice.options)
        advise = partial(how_to_fit, search, requested)
        fit.check_fit(needs.phases, search.hardware.gpu_bytes, config, advise, needs.problem)
        _check_cpu_memory(needs.host, search.hardware.host_bytes / HOST_FRACTION)


def _check_cpu_memory(needed: int, available: float) -> None:
    """Warn if the offloading that the user has set exceeds a rank's part of the node. Swap may still let it run."""
    if needed > available:
        notify(
            "memory",
            f"the run needs {needed / 2**30:.1f} GiB of CPU memory per rank, but the node has"
            f" {available / 2**30:.1f} GiB for each, so the kernel will probably kill it; offload less, train fewer"
            " parameters, or use a node with more memory",
        )


def _check_disk(choice: ChosenPlan, run_dir: Path) -> None:
    config = with_overrides(choice.search.config, choice.overrides)
    disk.check_disk(choice.search.workload.disk_needs(config), config, run_dir)


# --- a run


def plan_run[ConfigT: TrainingConfig](
    config: ConfigT, run: Run[ConfigT], open_workload: Callable[[bool], Workload]
) -> ConfigT:
    """Resolve `Phase.PLAN` and return the config, before any weights are loaded. Must be called on all ranks.

    Args:
        open_workload: Called on rank 0, with whether the ranks have GPUs.

    Raises:
        ConfigError, ModelError, RunFailed: On all ranks; see `check`, `choose` and `disk.check_disk`.
    """
    hardware = hardware_of(run.ranks)
    requested = run.requested or config
    has_gpu = hardware.gpu_bytes is not None

    def plan() -> tuple[Overrides, rule.ChosenValues, Failures, bool, PlannedPasses]:
        try:
            choice = choose(open_workload(has_gpu), config, requested, hardware, run.run_dir)
        except RunFailed:
            out_of_memory.forget_failures(run.run_dir)  # the next command may find the GPUs free
            raise
        _warn_of_failed_trial(choice)
        check(choice, requested)
        _check_disk(choice, run.run_dir)
        stored = {"arguments": choice.arguments, "gpu_bytes": hardware.gpu_bytes}
        run.update_manifest(memory_plan=stored | {"out_of_memory": choice.failures.phases})
        return choice.overrides, choice.line, choice.failures, has_gpu and not choice.has_failed_trial, choice.passes

    planned = fit.plan_on_main(plan, run.ranks)
    if planned is None:
        if has_gpu:
            notify("memory", "this model's memory cannot be estimated, so no memory options are chosen; see the log")
        tokens = config.train.micro_batch_tokens
        run.budget = TokenBudget(tokens, round(cost.REDUCE / cost.TOKEN)) if isinstance(tokens, int) else None
        options = {TOKENS: run.budget and run.budget.tokens}
        line = rule.ChosenValues({}, "")
    else:
        options, line, run.memory_failures, run.tries_largest_pass, (run.budget, run.recomputation) = planned
    facts = _plan_facts(line, resolve_dtype("auto", run.ranks.device))
    return run.resolve(rule.Phase.PLAN, facts, with_overrides(config, options))


def hardware_of(ranks: Ranks) -> Hardware:
    """Return the smallest sizes among the ranks. Must be called on all ranks."""
    if ranks.device.type != "cuda":
        return Hardware(None)
    # A node's last rank gives its memory divided by all of its ranks.
    host_bytes = HOST_FRACTION * total_host_bytes() / (ranks.local_rank + 1)
    sizes: Sequence[Hardware] = gather_objects(Hardware(torch.cuda.mem_get_info(ranks.device)[1], host_bytes))
    return Hardware(*map(min, zip(*sizes, strict=True)))


# --- a dry run


def plan_dry_run(workload: Workload, config: TrainingConfig, requested: TrainingConfig, for_gpu: bool) -> ChosenPlan:
    """Choose for this node's GPUs, or for the largest usual ones if it has none."""
    num_gpus = min(torch.cuda.device_count(), workload.world_size)
    host_bytes = HOST_FRACTION * total_host_bytes() / num_gpus if num_gpus else math.inf
    run_dir = Path(config.run_dir).expanduser() if config.run_dir else None
    gpu_bytes = fit.gpu_bytes() or (fit.PLANNED_GPUS[-1] if for_gpu else None)
    return choose(workload, config, requested, Hardware(gpu_bytes, host_bytes), run_dir)


def finish_dry_run(
    choice: ChosenPlan,
    config: TrainingConfig,
    requested: TrainingConfig,
    resolver: Resolver,
    dtype: torch.dtype,
    choose_for: Callable[[Hardware], ChosenPlan] | None = None,
) -> None:
    """Show the automatic values, and check the plan against this node's GPUs and disk.

    Without GPUs, print a line for each usual size of GPU.

    Args:
        choose_for: Plans for such a size, if the lengths depend on it.
    """
    resolver.resolve(rule.Phase.PLAN, _plan_facts(choice.line, dtype))
    show_block(resolver, partial(print, file=details_stream()))
    _warn_of_failed_trial(choice)
    if fit.gpu_bytes() is not None:
        check(choice, requested)
    elif choice.search.hardware.gpu_bytes is not None:
        choose_for = choose_for or partial(choose, choice.search.workload, config, requested, run_dir=None)
        for size in fit.PLANNED_GPUS:
            other = choose_for(Hardware(size))
            stream = sys.stdout if size == choice.search.hardware.gpu_bytes else details_stream()
            print_wrapped(
                f"on GPUs of {size / 2**30:.0f} GiB, {with_stage(_verdict(other, choice, requested))}", stream
            )
    planned = with_overrides(choice.search.config, choice.overrides)
    is_for_this_node = choice.search.hardware.gpu_bytes is None or torch.cuda.device_count() > 0
    disk_needs = choice.search.workload.disk_needs(planned)
    disk.check_dry_run(disk_needs, planned, is_for_this_node)
    if (forecasts := chain_forecasts.get(None)) is not None:
        forecasts.append(_forecast(choice, planned, disk_needs.num_steps))


def _forecast(choice: ChosenPlan, planned: TrainingConfig, num_steps: int) -> Forecast:
    search = choice.search
    gpu_bytes = search.hardware.gpu_bytes
    needs = choice.plan.needs if choice.plan else search.workload.needs(planned, None)
    if gpu_bytes is None:
        return Forecast(max(sum(sizes.values()) for sizes in needs.phases.values()), None, True, None)
    peak_bytes = max(map(fit.peak_bytes, needs.phases.values()))
    has_vllm = isinstance(planned, RlConfig) and planned.generation.engine == "vllm"
    return Forecast(peak_bytes, gpu_bytes, search.can_fit(), num_steps * needs.total_seconds, has_vllm)


def _verdict(choice: ChosenPlan, main: ChosenPlan, requested: TrainingConfig) -> str:
    """Describe the plan for one size of GPU. Its time is relative to the `main` plan's, on equally fast GPUs."""
    assert choice.plan is not None
    assert main.plan is not None
    if not choice.search.can_fit():
        return how_to_fit(choice.search, requested) or fit.NOTHING_FITS
    needs = choice.plan.needs
    verdict = "it fits"
    if needs.host:
        verdict += f", using {needs.host / 2**30:.1f} GiB of CPU memory per rank"
    if needs.responses is not None:
        verdict += f", with {min(needs.responses):,} of {needs.responses[1]:,} responses per rank at a time"
    if (length := choice.search.workload.row_tokens) != main.search.workload.row_tokens:
        verdict += f", for sequences of up to {length:,} tokens"
    elif choice.search.hardware.gpu_bytes != main.search.hardware.gpu_bytes:
        ratio = needs.total_seconds / main.plan.needs.total_seconds
        verdict += f", and takes an estimated {ratio:.1f} times as long as on {fit.PLANNED_GPUS[-1] / 2**30:.0f} GiB"
    return f"{verdict}; the run chooses {choice.arguments}" if choice.arguments else verdict

"""The last lines of a chain's dry run: the memory, disk space and time of each stage, and whether the chain can run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rlhf_cli.commands.chain.disk import Total
from rlhf_cli.commands.chain.table import NONE, count_cell, print_summary, time_cell, warning_lines
from rlhf_cli.common.notices import Notice, notify
from rlhf_cli.training.plan.choice import Forecast
from rlhf_cli.training.plan.disk import DiskUse
from rlhf_cli.training.plan.fit import gib

TIME_BASIS = "for H100s and responses of full length, without loading, evaluating or saving"


class StagePlan(NamedTuple):
    """The results of a stage's dry run. Only a training stage has a forecast."""

    forecast: Forecast | None = None
    disk: DiskUse | None = None
    warnings: Sequence[Notice] = ()
    is_reused: bool = False

    def cells(self) -> list[str]:
        disk = gib(max(0, self.disk.peak.high)) if self.disk else NONE
        time = "reused" if self.is_reused else _rough_time(self.forecast.seconds if self.forecast else None)
        return [_memory(self.forecast), disk, time, count_cell(self.warnings)]


def show_forecast(plans: Mapping[str, StagePlan], totals: Sequence[Total]) -> None:
    """Print a row for each stage, the totals and the verdict."""
    for total in totals:
        if not total.fits:
            notify("disk_space", total.text)
    forecasts = {stage: plan.forecast for stage, plan in plans.items() if plan.forecast}
    times = {stage: forecast.seconds for stage, forecast in forecasts.items() if forecast.seconds is not None}
    lines = list(warning_lines({stage: plan.warnings for stage, plan in plans.items()}))
    lines += [total.text for total in totals if total.fits]
    if times:
        lines.append(f"estimated time of {', '.join(times)}: {_rough_time(sum(times.values()))}, {TIME_BASIS}")
    too_large = [stage for stage, forecast in forecasts.items() if not forecast.fits]
    lines.append(_verdict(too_large, totals, any(plan.warnings for plan in plans.values())))
    head = ("stage", "GPU memory" if times else "memory", "peak disk space", "time", "warnings")
    print_summary([head, *([stage, *plan.cells()] for stage, plan in plans.items())], lines)


def _memory(forecast: Forecast | None) -> str:
    if forecast is None:
        return NONE
    if forecast.gpu_bytes is None:
        return f"{gib(forecast.peak_bytes)} on a CPU"
    size = f"{forecast.gpu_bytes / 2**30:.0f} GiB"
    if not forecast.fits:
        return f"over {size}"
    return f"{forecast.peak_bytes / 2**30:.0f} of {size}" + " without vLLM" * forecast.has_vllm


def _rough_time(seconds: float | None) -> str:
    """Round to minutes, since the estimate is no better."""
    if seconds is None:
        return NONE
    return time_cell(60 * max(1, round(seconds / 60))).removesuffix(" 0 s")


def _verdict(too_large: Sequence[str], totals: Sequence[Total], has_warnings: bool) -> str:
    if too_large:
        return f"With the longest sequences, the GPUs are too small for {', '.join(too_large)}; see the advice above."
    if not all(total.fits for total in totals):
        return "The chain has too little disk space here; nothing was started."
    if has_warnings:
        return "The chain can start, but read the warnings first. To start it, remove --dry-run."
    return "The chain has passed its checks. To start it, remove --dry-run."

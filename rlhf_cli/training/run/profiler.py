"""train.profile_step: trace one step or iteration of rank 0 with torch's profiler."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from torch.profiler import DeviceType, profile

from rlhf_cli.common.notices import notify
from rlhf_cli.distributed.ranks import long_work
from rlhf_cli.training.run.session import Run

NUM_ENTRIES = 10


@contextmanager
def profiling(run: Run, step: int, wanted: int | None, last: int) -> Iterator[None]:
    """If `step` is the wanted one, write a trace of the body, and print the kernels that took the most time."""
    if wanted is None or step != min(wanted, last):
        yield
        return
    with ExitStack() as tracing:
        profiler = None if run.display is None else tracing.enter_context(profile())
        yield
        with long_work():  # an iteration's trace may take longer to write than a collective waits
            tracing.close()
            try:
                _report(run, step, profiler)
            except OSError as error:
                notify("write_failed", f"could not write the profile: {error}")


def _report(run: Run, step: int, profiler: profile | None) -> None:
    if profiler is None or run.display is None:
        return
    path = run.run_dir / "logs" / f"profile_{step:08d}.json"
    aside = path.with_name(f".{path.name}.tmp")
    path.parent.mkdir(exist_ok=True)
    profiler.export_chrome_trace(str(aside))
    aside.replace(path)
    entries = [entry for entry in profiler.key_averages() if not entry.is_user_annotation]
    kernels = [(entry.self_device_time_total, entry) for entry in entries if entry.device_type == DeviceType.CUDA]
    times = kernels or [(entry.self_cpu_time_total, entry) for entry in entries]
    largest = sorted(times, key=lambda timed: -timed[0])[:NUM_ENTRIES]
    rows = [(f"{time / 1000:,.1f} ms, {entry.count:,} calls", entry.key) for time, entry in largest]
    run.display.table(f"most {'GPU' if kernels else 'CPU'} time in {path}", rows, breaks_words=True)

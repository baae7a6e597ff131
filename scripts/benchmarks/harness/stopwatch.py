"""The CPU time of this process without the parts that only simulate, and a profile of that time."""

from __future__ import annotations

import json
import signal
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from harness.probe import high_water_mib

SAMPLE_SECONDS = 0.005


class Stopwatch:
    """Counts the user and system time of all threads, but not that of child processes."""

    def __init__(self) -> None:
        self._results: dict[str, dict[str, list[float]]] = {}
        self._stacks: Counter[str] = Counter()
        self._origin = 0.0
        self._last_sample = 0.0
        self._is_paused = False

    @property
    def seconds(self) -> float:
        return time.process_time() - self._origin

    def restart(self) -> None:
        """Reset the time and the peak of memory."""
        Path("/proc/self/clear_refs").write_text("5", encoding="ascii")
        self._origin = time.process_time()
        self._last_sample = 0.0

    @contextmanager
    def paused(self) -> Iterator[None]:
        was_paused = self._is_paused
        self._is_paused = True
        seconds = self.seconds
        try:
            yield
        finally:
            self._origin = time.process_time() - seconds
            self._is_paused = was_paused

    def record(self, label: str, seconds: float) -> None:
        result = self._results.setdefault(label, {"seconds": [], "peak_mib": []})
        result["seconds"].append(seconds)
        result["peak_mib"].append(high_water_mib())

    def start_profile(self) -> None:
        signal.signal(signal.SIGALRM, self._sample)  # with SIGPROF's timer, the CPU clock advances only in ticks
        signal.siginterrupt(signal.SIGALRM, False)
        signal.setitimer(signal.ITIMER_REAL, SAMPLE_SECONDS, SAMPLE_SECONDS)

    def write(self, name: str) -> None:
        """Write the records to NAME.json, and any profile to NAME.folded."""
        signal.setitimer(signal.ITIMER_REAL, 0)
        Path(f"{name}.json").write_text(json.dumps(self._results), encoding="utf-8")
        if self._stacks:
            lines = [f"{stack} {microseconds}\n" for stack, microseconds in self._stacks.most_common()]
            Path(f"{name}.folded").write_text("".join(lines), encoding="utf-8")

    def _sample(self, signum: int, frame: FrameType | None) -> None:
        """Attribute the time since the last sample to the package's frames on the main thread."""
        if self._is_paused:
            return
        with self.paused():
            seconds = self.seconds
            names = [
                f"{each.f_code.co_filename.rpartition('rlhf_cli/')[2]}:{each.f_code.co_name}:{line}"
                for each, line in traceback.walk_stack(frame)
                if "rlhf_cli/" in each.f_code.co_filename
            ]
            if names:
                self._stacks[";".join(reversed(names))] += round(1e6 * max(0.0, seconds - self._last_sample))
            self._last_sample = seconds

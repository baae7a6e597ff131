"""Call a reward function under its source's `timeout`, so that neither a stop request nor the job waits forever."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from rlhf_cli.common.user_code import await_all
from rlhf_cli.common.user_code.containment import ending_children
from rlhf_cli.common.user_code.watchdog import Interrupted, Watchdog
from rlhf_cli.distributed.process import StopRequested, fail_rank, must_interrupt, tell_interruption
from rlhf_cli.errors import RunFailed
from rlhf_cli.options.schema.source_types import RESPONSES_PER_TIMEOUT


class Overdue(RunFailed):
    """A reward function has exceeded its `timeout`."""


def call_in_time(
    calls: Sequence[Callable[[], Any]], num_responses: int, timeout: float, who: str, key: str
) -> list[Any]:
    """Return the awaited results of the calls. Each one that returns is progress, and starts the time again.

    Args:
        num_responses: In each call.
        who, key: The source's name and its place in the config, for messages.

    Raises:
        Overdue: No call has returned in time.
        StopRequested: The function was interrupted.
    """
    seconds = timeout * max(1.0, num_responses / RESPONSES_PER_TIMEOUT)

    def overdue(interruption: Interrupted, outcome: str) -> Overdue:
        advice = f"If it is only slow, raise {key}.timeout, which is {timeout:g}"
        return Overdue(f"{who} did not return within {seconds:g} s, and {outcome}:{interruption.stack}\n{advice}")

    def work() -> list[Any]:
        results = []
        for call in calls:
            with ending_children():
                results.append(call())
            watchdog.note_progress()
        watchdog.awaited = results
        return await_all(results, watchdog.note_progress)

    watchdog = Watchdog(
        seconds,
        must_interrupt,
        on_stop=lambda interruption: tell_interruption(who, interruption.stack),
        give_up=lambda interruption: fail_rank(overdue(interruption, "could not be interrupted to save the run")),
    )
    try:
        return watchdog.run(work)
    except Interrupted as interruption:
        if interruption.is_timeout:
            raise overdue(interruption, "was interrupted") from None
        raise StopRequested from None

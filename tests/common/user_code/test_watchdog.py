"""The watchdog ends whatever the user's code is stuck in, names the place, and spares code that makes progress."""

import asyncio
import re
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from rlhf_cli.common.user_code import watchdog
from rlhf_cli.common.user_code.watchdog import Interrupted, Watchdog
from rlhf_cli.errors import RunFailed
from rlhf_cli.options.schema.source_types import RESPONSES_PER_TIMEOUT
from rlhf_cli.reward import open_reward

LONG = 20  # a broken watchdog fails a test instead of hanging it


@pytest.fixture(autouse=True)
def quick_watchdog(monkeypatch):
    monkeypatch.setattr(watchdog, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(watchdog, "REPEAT_SECONDS", 0.05)
    monkeypatch.setattr(watchdog, "CPU_TIMER_SECONDS", (0.01, 0.01))


def dead_socket(prompts, responses):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.settimeout(LONG)
        ours.recv(1)


def backtracking(prompts, responses):
    re.match(r"(a+)+$", "a" * 29 + "b")


def retrying(prompts, responses):
    for _ in range(LONG):
        try:
            time.sleep(1)
        except Exception:
            continue


def scoring_errors_as_zero(prompts, responses):
    try:
        time.sleep(LONG)
    except BaseException:
        return [0.0]


def with_own_alarm(prompts, responses):
    signal.alarm(0)
    time.sleep(LONG)


async def awaiting(prompts, responses):
    await asyncio.sleep(LONG)


async def blocking_its_loop(prompts, responses):
    threading.Event().wait(1.5)


@pytest.mark.parametrize(
    "function",
    [dead_socket, backtracking, retrying, scoring_errors_as_zero, with_own_alarm, awaiting, blocking_its_loop],
)
def test_a_stuck_function_fails_with_its_place(function):
    with pytest.raises(RunFailed, match=r"reward\.sources\[0\]\.timeout") as raised:
        open_reward(function, timeout=0.2).score(["?"], ["a"])
    first_frame = str(raised.value).splitlines()[1]
    assert re.fullmatch(rf"  {re.escape(__file__)}:\d+ in {function.__name__}", first_frame)


def test_an_interrupted_function_does_not_reach_its_end():
    reached = []

    def reward(prompts, responses):
        retrying(prompts, responses)
        reached.append(True)

    with pytest.raises(RunFailed):
        open_reward(reward, timeout=0.1).score(["?"], ["a"])
    assert not reached


def one_at_a_time(data_source, solution_str, ground_truth=None, extra_info=None):
    time.sleep(0.04)
    return 1.0


async def one_at_a_time_async(data_source, solution_str, ground_truth=None, extra_info=None):
    await asyncio.sleep(0.04)
    return 1.0


def whole_batch(prompts, responses):
    time.sleep(1.2)
    return [1.0] * len(responses)


@pytest.mark.parametrize(
    ("function", "count"), [(one_at_a_time, 40), (one_at_a_time_async, 40 * 32), (whole_batch, 8192)]
)
def test_a_batch_may_take_longer_than_the_timeout(function, count):
    assert open_reward(function, timeout=1).score(["?"] * count, ["a"] * count) == [1.0] * count


def test_the_time_of_a_large_call_is_limited_too():
    count = 3 * RESPONSES_PER_TIMEOUT
    with pytest.raises(RunFailed, match=r"within 0\.3 s"):
        open_reward(whole_batch, timeout=0.1).score(["?"] * count, ["a"] * count)


def test_a_function_also_runs_outside_the_main_thread():
    scorer = open_reward(one_at_a_time)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(scorer.score, ["?"], ["a"]).result() == [1.0]


def test_code_that_cannot_be_interrupted_is_given_up(monkeypatch):
    monkeypatch.setattr(watchdog, "GIVE_UP_SECONDS", 0.1)
    given_up = threading.Event()

    def native():
        signal.pthread_sigmask(signal.SIG_BLOCK, [watchdog.SIGNAL])
        try:
            given_up.wait(LONG)
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [watchdog.SIGNAL])

    with pytest.raises(Interrupted):
        Watchdog(0.1, lambda: False, give_up=lambda interruption: given_up.set()).run(native)
    assert given_up.is_set()

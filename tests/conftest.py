"""Fixtures for all tests."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import hypothesis
import pytest

from rlhf_cli.common import notices
from tests.support.installed_vllm import hide_default_vllm
from tests.support.ranks import GC_THRESHOLD, Pools, run_job
from tests.support.tiers import is_core, is_heavy

# A shell's background job ignores Ctrl-C, and so would every program that a test starts and stops with it.
signal.signal(signal.SIGINT, signal.default_int_handler)
# Inherited by every rank. Otherwise, with fewer cores than ranks, gloo's socket thread preempts the thread that it then
# waits for, and a collective takes twice as long.
os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
gc.set_threshold(GC_THRESHOLD)
hide_default_vllm()
# The tests' Hub is local. A timeout that is meant for the real one can be too large for httpcore2's poll.
os.environ.pop("HF_HUB_ETAG_TIMEOUT", None)
# No example fails because the machine was busy.
hypothesis.settings.register_profile("rlhf", deadline=None)
hypothesis.settings.load_profile("rlhf")
collect_ignore = ["cuda"]  # unless it is named, as by scripts/test.sh --cuda


@pytest.fixture(scope="session", autouse=True)
def token_cache(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep tokens out of the user's cache. Set before any rank is forked."""
    os.environ["RLHF_CACHE"] = str(tmp_path_factory.mktemp("cache"))


@pytest.fixture(autouse=True)
def notice_handler() -> notices.Handler:
    """A new handler for each test, since a process prints a notice only once. `.notices` lists what it was given."""
    notices.install(notices.Handler())
    return notices.handler


@pytest.fixture
def any_hub_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accept the names of models and datasets that a test never loads, although the tests run offline."""
    monkeypatch.setattr("rlhf_cli.launch.job.offline_problems", lambda config, pending: [])


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "core: run by scripts/test.sh; set by tests/support/tiers.py")
    config.addinivalue_line("markers", "heavy: slow, or starts ranks; set by tests/support/tiers.py")


def pytest_collection_finish() -> None:
    gc.freeze()  # what is imported is no garbage, and half a million objects to search


def pytest_unconfigure() -> None:
    gc.unfreeze()  # nanobind reports Triton's frozen objects as leaks


@pytest.fixture(scope="session")
def run_on_ranks() -> Iterator[Callable[..., list[Any]]]:
    """run_on_ranks(world_size, "tests.module:function", timeout=120.0, **json_args) -> results in rank order."""
    pools = Pools()
    yield pools.run
    pools.close()


@pytest.fixture(scope="session")
def pairs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Prompts with two answers, of which the polite one is better."""
    from tests.support.stage_cases import write_pairs  # seconds to import

    return write_pairs(tmp_path_factory.mktemp("pairs") / "pairs.jsonl", rows=160)


@pytest.fixture(scope="session")
def policy(run_on_ranks: Any, pairs: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A finished run of sft whose tokenizer knows the words of the pairs; it held out their last quarter."""
    from tests.support.stage_cases import train_policy

    return train_policy(run_on_ranks, pairs, tmp_path_factory.mktemp("policy") / "run", num_layers=2)


@pytest.fixture
def ranks(run_on_ranks: Any) -> Any:
    """A test that takes this runs on both of two ranks, where it is a Ranks."""
    return run_on_ranks


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    given = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    run = given.pop("ranks", None)
    if not callable(run):  # none, or another thing of that name
        return None
    run(2, f"{pyfuncitem.module.__name__}:{pyfuncitem.originalname}", **given)
    return True


@pytest.fixture
def train(run_on_ranks: Any, request: pytest.FixtureRequest, tmp_path: Path) -> Callable[..., Path]:
    """train(name, overrides, world_size) -> the directory of a run of what the test's file calls RUN."""

    def run(name: str, overrides: list[str], world_size: int = 1, case: str = request.module.RUN, **more: Any) -> Path:
        run_on_ranks(world_size, case, run_dir=str(tmp_path / name), overrides=overrides, **more)
        return tmp_path / name

    return run


@pytest.fixture
def forked_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    """`rlhf STAGE` in this process has one rank, without the seconds that a new Python takes to import everything."""
    monkeypatch.setattr("rlhf_cli.launch.job.run_job", run_job)


@pytest.fixture
def quick_rank(forked_rank: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """As `forked_rank`, without the plots, which take as long as the rest of a tiny run."""
    from tests.support.quick_rank import be_quick_rank  # seconds to import

    monkeypatch.setattr("tests.support.ranks._be_only_rank", be_quick_rank)


def pytest_itemcollected(item: pytest.Function) -> None:
    """Mark the core and the heavy tests, and as `exhaustive` the cases whose ids match `exhaustive_cases`."""
    if is_core(item):
        item.add_marker("core")
    if is_heavy(item):
        item.add_marker("heavy")
    for mark in list(item.iter_markers("exhaustive_cases")):
        if any(fnmatchcase(item.callspec.id, pattern) for pattern in mark.args):
            item.add_marker("exhaustive")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Files with slow tests first: at the end one worker would be left alone with them."""
    slow = {item.path for item in items if item.get_closest_marker("slow")}
    items.sort(key=lambda item: item.path not in slow)

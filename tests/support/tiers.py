"""Tell the tests of `scripts/test.sh` from those that it leaves to `--slow`."""

import pytest

from tests.support import ROOT

SLOW_MARKS = {"slow", "distributed", "cluster"}
RANK_FIXTURES = {"run_on_ranks", "forked_rank"}


def listed(name: str) -> list[str]:
    return [line for line in (ROOT / "tests" / name).read_text().splitlines() if line.startswith("tests/")]


CORE_RUNS = listed("core_runs.txt")
QUICK = listed("quick.txt")


def is_heavy(item: pytest.Function) -> bool:
    """Return whether a test is slow or starts ranks, also through another fixture."""
    marks = {mark.name for mark in item.iter_markers()}
    return bool(marks & SLOW_MARKS or RANK_FIXTURES.intersection(item.fixturenames))


def is_core(item: pytest.Function) -> bool:
    """Return whether a test is a core run, or a light test in a quick file or folder."""
    if item.nodeid.partition("[")[0] in CORE_RUNS:
        return True
    return not is_heavy(item) and any(item.nodeid.startswith((f"{path}/", f"{path}::")) for path in QUICK)

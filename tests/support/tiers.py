"""Divide the tests between `scripts/test.sh` and `scripts/test.sh --slow`."""

import pytest

from tests.support import ROOT

SLOW_MARKS = {"slow", "distributed", "cluster"}
RANK_FIXTURES = {"run_on_ranks", "forked_rank"}
CORE_RUNS = [line for line in (ROOT / "tests/core_runs.txt").read_text().splitlines() if line.startswith("tests/")]


def is_in_slow_tier(item: pytest.Function) -> bool:
    """Return whether a test is slow or starts ranks, also through another fixture, and is not a core run."""
    if item.nodeid.partition("[")[0] in CORE_RUNS:
        return False
    marks = {mark.name for mark in item.iter_markers()}
    return bool(marks & SLOW_MARKS or RANK_FIXTURES.intersection(item.fixturenames))

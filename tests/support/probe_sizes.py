"""Shrink the probes of movement and of reward models, which take a tenth of a tiny run."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from rlhf_cli.stages.rm import probes
from rlhf_cli.training.run import movement
from tests.support.ranks import CURRENT_TEST

SMALL = 2
FULL_SIZE_IN = (
    # These check the probes, or the notices that follow from them.
    "tests/commands/chain/",
    "tests/training/rl/test_summary.py",
    "tests/training/run/test_derived.py",
    "tests/training/run/test_notices.py",
    "tests/stages/rm/",
    "tests/stages/test_dpo.py",
    "tests/stages/test_rm_",
    "tests/training/supervised/test_outcome.py",
    # These resume or compare the runs of a release or of a real command, whose probes have the full size.
    "tests/commands/sweep/",
    "tests/releases/",
    "tests/end_to_end/test_cli.py",
    "tests/launch/",
    "tests/project/",
)


@contextmanager
def small_probes() -> Iterator[None]:
    """Shrink the probes within a test, unless it needs their full size."""
    test = os.environ.get(CURRENT_TEST)
    if not test or test.startswith(FULL_SIZE_IN):
        yield
        return
    with mock.patch.object(movement, "PROBE_ROWS", SMALL), mock.patch.object(probes, "NUM_RESPONSES", SMALL):
        yield

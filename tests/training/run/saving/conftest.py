import os

import pytest

from rlhf_cli.training.run.saving import schedule
from tests.support.stand_in_run import only_rank


@pytest.fixture
def in_process(monkeypatch):
    """Run the test as the only rank, with an automatic checkpoint due after every step."""
    monkeypatch.setattr(schedule, "AUTOSAVE_SECONDS", 0.0)
    monkeypatch.setattr(os, "fsync", os.fstat)
    with only_rank():
        yield

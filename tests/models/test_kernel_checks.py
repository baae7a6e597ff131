"""A check of an attention kernel that cannot be made selects the fallback."""

from subprocess import CalledProcessError
from unittest import mock

import pytest
import torch

from rlhf_cli.models.layout import kernel_checks
from tests.support.notices import record_notices

HEADS = kernel_checks.Heads(torch.device("cpu"), torch.float32, 2, 1, 8, 8)


@pytest.mark.parametrize("failing", ["kernel", "formula"])
def test_a_failed_build_does_not_end_the_run(failing, monkeypatch):
    build = mock.Mock(side_effect=CalledProcessError(1, ["gcc"]))
    if failing == "formula":
        monkeypatch.setattr(torch, "einsum", build)
    lines = record_notices()
    assert not kernel_checks.passes("attention", build, HEADS, [1], [1])
    assert "gcc" in lines[0]

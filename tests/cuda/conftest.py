"""These tests need torch's CUDA build, so only `scripts/test.sh --cuda` collects them."""

import pytest

from tests.support.null_cuda.build import build
from tests.support.null_cuda.node import Node


@pytest.fixture(scope="session")
def device_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("null_cuda")
    build(folder)
    return folder


@pytest.fixture
def node(device_folder, tmp_path):
    """A node with one H100."""
    return Node(device_folder, events=tmp_path / "events.txt")

"""These tests need torch's CUDA build, so only `scripts/test.sh --cuda` collects them."""

import os

import pytest
import torch

from tests.support.null_cuda.build import build
from tests.support.null_cuda.node import Node


def real_gpus():
    count = torch.cuda.device_count()
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return tuple(visible.split(",")[:count] if visible else map(str, range(count)))


@pytest.fixture(scope="session")
def usual_node(tmp_path_factory):
    """A node with one GPU: a real one if there is one, and else a null H100."""
    folder = tmp_path_factory.mktemp("null_cuda")
    build(folder)
    return Node(folder, real_gpus=real_gpus())


@pytest.fixture
def node(usual_node, tmp_path):
    return usual_node._replace(events=tmp_path / "events.txt")


@pytest.fixture
def null_node(node):
    return node._replace(real_gpus=())

"""Run a command on a node with null GPUs."""

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.null_cuda.build import build
from tests.support.null_cuda.node import Node


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.support.null_cuda", description=__doc__)
    parser.add_argument("--gpus", type=int, default=1)
    parser.add_argument("--architecture", type=int, choices=(80, 90), default=90)
    parser.add_argument("command", nargs=argparse.PARSER)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="null-cuda-") as folder:
        node = Node(Path(folder), options.gpus, options.architecture)
        build(node.folder)
        return subprocess.run(options.command, env=node.environment(), check=False).returncode


if __name__ == "__main__":
    sys.exit(main())

"""The lock of the tested versions: how it is written, and which part of it scripts/setup.sh gives to pip."""

import runpy
import shutil
import subprocess
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.pipeline_scripts import SCRIPTS, write_tool

SCRIPT = runpy.run_path(str(SCRIPTS / "lock_versions.py"))
PREVIOUS = """# A comment.
torch==2.12.0
transformers==5.22.0
wandb==0.20.0

# Everything else
removed==1.0
"""
INSTALLED = {
    "torch": "2.13.0+cu126",
    "transformers": "5.23.0",
    "Typing_Extensions": "4.16.0",
    "nvidia-cublas-cu12": "12.6",
    "cuda-bindings": "12.9",
    "triton": "3.7",
    "rlhf-cli": "0.6.0",
}
LOCKED = """# A comment.
torch==2.13.0
transformers==5.23.0
wandb==0.20.0

# Everything else in the tested environment. Generated; do not edit.
typing-extensions==4.16.0
"""
# A python whose torch has the version in TORCH, if any, and which installs nothing.
PYTHON = """#!/bin/bash
if [[ "$2" == "import torch"* ]]; then [[ -n "$TORCH" ]] && echo "$TORCH"; fi
"""


def test_the_lock_has_no_gpu_build_and_keeps_the_pins_of_absent_packages():
    assert SCRIPT["lock"](PREVIOUS, INSTALLED) == LOCKED
    assert SCRIPT["lock"](LOCKED, INSTALLED) == LOCKED


@pytest.mark.parametrize("extra", ["test", "test-core", "test-environments"])
def test_every_dependency_of_the_tests_has_one_pin(extra):
    environment = {"extra": extra}

    def names(lines):
        requirements = [Requirement(line) for line in lines if line and not line.startswith("#")]
        applicable = [found for found in requirements if not found.marker or found.marker.evaluate(environment)]
        return [canonicalize_name(found.name) for found in applicable]

    pinned = names((SCRIPTS / "tested-versions.txt").read_text(encoding="utf-8").splitlines())
    assert len(pinned) == len(set(pinned))
    assert not set(names(metadata.requires("rlhf-cli"))) - set(pinned), "run python scripts/lock_versions.py"


@pytest.mark.parametrize(
    ("torch", "pinned"),
    [
        ("", {"torch", "transformers", "wandb", "typing-extensions"}),
        ("2.13.0+cpu", {"transformers", "wandb", "typing-extensions"}),
        ("2.8.0+cu126", {"transformers", "wandb"}),
    ],
)
def test_no_pin_can_replace_an_installed_torch(tmp_path, torch, pinned):
    write_tool(tmp_path / "bin/python", PYTHON)
    write_tool(tmp_path / "scripts/tested-versions.txt", LOCKED)
    shutil.copy(SCRIPTS / "setup.sh", tmp_path / "scripts")
    (tmp_path / "pyproject.toml").touch()
    env = {"PATH": f"{tmp_path}/bin:/usr/bin:/bin", "VIRTUAL_ENV": str(tmp_path), "TORCH": torch}
    subprocess.run(["bash", "-euc", "source scripts/setup.sh; setup"], cwd=tmp_path, env=env, check=True)
    constraints = (tmp_path / "tested-versions.txt").read_text().splitlines()
    assert {line.partition("==")[0] for line in constraints if "==" in line} == pinned

"""The list of public names in docs/reference/upgrading.md is true, and covers all that any release has documented."""

import importlib
import re
import subprocess
import sys
from operator import attrgetter

import pytest

from tests.releases import RELEASES, interface, read_json

SECTION = (
    (interface.TREE / "docs/reference/upgrading.md").read_text().partition("## Public names")[2].partition("\n#")[0]
)
NAMES = [
    f"{module}:{name}"
    for module, names in re.findall(r"(?m)^\| `([\w.]+)` \|(.*?)\|", SECTION)
    for name in re.findall(r"`([\w.]+)`", names)
]
PROGRAMS = re.findall(r"`python -m ([\w.]+)`", SECTION)


def test_public_names_can_be_imported():
    assert "rlhf_cli.reward:Scorer.score" in NAMES
    for qualified_name in NAMES:
        module, name = qualified_name.split(":")
        assert attrgetter(name)(importlib.import_module(module)) is not None


@pytest.mark.parametrize("module", PROGRAMS)
def test_public_programs_start(module, tmp_path):
    command = [sys.executable, "-m", module, "--help"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "usage" in done.stdout.lower()


@pytest.mark.parametrize("release", RELEASES)
def test_names_that_a_release_documented_are_public(release):
    released = read_json(release, "interface.json")
    assert set(released["python"]) <= set(NAMES)
    # Before 0.3.0, whose archive is the first to list programs, this was the only one.
    assert set(released.get("programs", ["rlhf_cli"])) <= set(PROGRAMS)


def test_the_manual_names_nothing_internal():
    assert set(interface.python_names()) <= set(NAMES)
    assert set(interface.programs()) <= set(PROGRAMS)

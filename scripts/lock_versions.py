#!/usr/bin/env python3
"""Write the versions of the active environment to scripts/tested-versions.txt.

    python scripts/lock_versions.py

Run it in a new environment that has only `pip install -e '.[test,test-environments]'`, with the torch that is to be
tested. Then run scripts/test.sh.

The first part of the file keeps its names, and the pin of a package that is not installed keeps its version. The second
part is replaced.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from rlhf_cli.common.files import write_text

TARGET = Path(__file__).resolve().with_name("tested-versions.txt")
SECOND_PART = "# Everything else"  # scripts/setup.sh cuts the file here
# Each build of torch pins its own GPU libraries.
NOT_LOCKED = re.compile(r"rlhf-cli|pip|uv|(pytorch-)?triton(-.+)?|nvidia-.+|cuda-.+")


def lock(previous: str, installed: Mapping[str, str]) -> str:
    """Return the new text of the file, given its previous text and the version of each installed package."""
    # Without a suffix such as +cpu, a pin matches every build.
    versions = {canonicalize_name(name): Version(version).public for name, version in installed.items()}
    lines = []
    for line in previous.partition(SECOND_PART)[0].strip().splitlines():
        if line and not line.startswith("#"):
            pin = Requirement(line)
            name = canonicalize_name(pin.name)
            if name in versions:
                line = line.replace(str(pin.specifier), f"=={versions.pop(name)}", 1)
        lines.append(line)
    lines += ["", f"{SECOND_PART} in the tested environment. Generated; do not edit."]
    for name, version in sorted(versions.items()):
        if not NOT_LOCKED.fullmatch(name):
            lines.append(f"{name}=={version}")
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.parse_args()
    # If a package is on the path twice, `version` finds the one that is imported.
    installed = {package.name: metadata.version(package.name) for package in metadata.distributions()}
    write_text(TARGET, lock(TARGET.read_text(encoding="utf-8"), installed))


if __name__ == "__main__":
    main()
